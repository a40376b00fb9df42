"""`follow` and the callbacks in Ray Train's workers: Ray restarts them after a kill, and they end
in the bits of the plain script.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED
from tests.rigs.forked_ranks import starts
from tests.rigs.hosts import UNSHARE, require
from tests.rigs.private_ray import ray_job
from tests.rigs.warm import CHECKOUT

pytestmark = pytest.mark.long


RAY = Path(sys.prefix) / "ray"


@pytest.fixture(autouse=True)
def installed():
    if not RAY.exists():
        (pytest.fail if os.environ.get("CI") else pytest.skip)(
            "Ray is not installed: `make test-all` does it"
        )
    require()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ["follow", "huggingface", "lightning"])
def test_ray_restarts_a_killed_worker_and_the_job_keeps_its_bits(name, tmp_path):
    # Without this file Ray asks the metadata servers of three clouds where it runs, even with usage
    # statistics off.
    (tmp_path / "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")
    kill = {"at": "step.backward", "step": 14, "rank": 1, "generation": 0, "action": "kill"}
    with tempfile.TemporaryDirectory() as sockets:  # their paths must be short
        env = os.environ | {
            "HOME": str(tmp_path),
            "PYTHONPATH": os.pathsep.join([CHECKOUT, str(RAY)]),
            "RAY_TMPDIR": sockets,
            "RAY_USAGE_STATS_ENABLED": "0",
            # Use the loopback address, without looking for a route.
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
            "RAY_memory_monitor_refresh_ms": "0",
            "GLOO_SOCKET_IFNAME": "lo",
            "UNBROKEN_FAULTS": json.dumps([kill]),
        }
        # The namespaces have only a loopback interface, and all of Ray's processes end with them.
        inside = [
            "sh",
            "-ec",
            'ip link set lo up; hostname localhost; "$@"',
            "sh",
            sys.executable,
            "tests/scripts/ray_job.py",
            tmp_path,
            name,
        ]
        done = subprocess.run(
            [*UNSHARE, *inside],
            env=env,
            cwd=CHECKOUT,
            capture_output=True,
            text=True,
            timeout=800,
            check=False,
        )
    assert done.returncode == 0, done.stdout + done.stderr
    kept, plain = json.loads((tmp_path / f"{name}.json").read_text())
    certificate = unbroken.open(tmp_path / name).certify()
    assert (kept, certificate.grade, certificate.generations) == (plain, "sequence", 2), certificate
    assert certificate.steps_lost_total <= 3


@pytest.mark.timeout(1800)
@pytest.mark.defaults
def test_an_attached_script_outlives_rays_own_restart_and_ours(tmp_path):
    command = ["python", UNMODIFIED / "ray_train_script.py"]
    folder, steps = tmp_path / "hit", ("4", "11")
    (folder / "hold").mkdir(parents=True)
    for step in steps:
        (folder / "hold" / step).touch()
    # Ray ends the other workers at once, which may be before their rescue.
    env = {"UNBROKEN_SNAPSHOT_EVERY": "1 steps"}
    with ray_job(folder, command, is_attached=True, env=env, path=[RAY]) as job:
        for step in steps:
            pid = folder / "output" / step
            job.wait_for(lambda pid=pid: pid.exists() and pid.read_text(), f"step {step}")
            os.kill(int(pid.read_text()), signal.SIGKILL)
            (folder / "hold" / step).unlink()
        job.finish()
    for step, (resumed, source) in zip(map(int, steps), starts(job.run)[1:], strict=True):
        assert source == "memory" and step - 2 <= resumed <= step
    assert job.outcome["restarts"] == 1 and unbroken.open(job.run).certify().grade == "sequence"
    with ray_job(tmp_path / "plain", command, is_attached=False, env={}, path=[RAY]) as plain:
        plain.finish()
    assert sorted(os.listdir(folder / "output")) == sorted(os.listdir(plain.folder / "output"))
