"""`follow` and the callbacks in Ray Train's workers: Ray restarts them after a kill, and they end
in the bits of the plain script.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED
from tests.rigs.fake_trainer import open_run
from tests.rigs.forked_ranks import starts
from tests.rigs.hosts import UNSHARE, require
from tests.rigs.private_ray import ATTACH, StandingCluster, ray_job
from tests.rigs.warm import CHECKOUT
from unbroken.store.logs.lease import read_lease

pytestmark = pytest.mark.long


RAY = Path(sys.prefix) / "ray"


@pytest.fixture(autouse=True, scope="module")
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


SCRIPT = ["python", UNMODIFIED / "ray_train_script.py"]
# Ray ends the other workers at once, which may be before their rescue.
EVERY_STEP = {"UNBROKEN_SNAPSHOT_EVERY": "1 steps"}


@pytest.fixture(scope="module")
def plain_output(installed, tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    with ray_job(folder, SCRIPT, is_attached=False, env={}, path=[RAY]) as plain:
        plain.finish()
    return set(os.listdir(folder / "output"))


def hold(folder, *steps):
    (folder / "hold").mkdir()
    for step in steps:
        (folder / "hold" / str(step - 2)).touch()
        (folder / "hold" / str(step)).touch()


def has_no_write_left(job, step):
    status = read_lease(str(job.run)).status
    return (
        (status.get("last_applied") or 0) >= step
        and status["draining"] is None
        and max([0, *(one.step for one in open_run(str(job.run)).visible())]) >= status["base"]
    )


@contextlib.contextmanager
def held_after(job, step):
    """Yield the pid of rank 1.

    On a busy machine, writes may occupy all slots. So they finish before the last two steps.
    """
    job.wait_for((job.folder / "output" / str(step - 2)).exists, f"step {step - 2}")
    job.wait_for(lambda: has_no_write_left(job, step - 3), "the writes have finished")
    (job.folder / "hold" / str(step - 2)).unlink()
    pid = job.folder / "output" / str(step)
    job.wait_for(lambda: pid.exists() and pid.read_text(), f"step {step}")
    yield int(pid.read_text())
    (job.folder / "hold" / str(step)).unlink()


@pytest.mark.timeout(1800)
def test_an_attached_script_outlives_rays_own_restart_and_ours(tmp_path, plain_output):
    steps = (4, 11)
    hold(tmp_path, *steps)
    with ray_job(tmp_path, SCRIPT, is_attached=True, env=EVERY_STEP, path=[RAY]) as job:
        for step in steps:
            with held_after(job, step) as pid:
                os.kill(pid, signal.SIGKILL)
        job.finish()
    for step, (resumed, source) in zip(steps, starts(job.run)[1:], strict=True):
        assert source == "memory" and step - 2 <= resumed <= step
    assert job.outcome["restarts"] == 1 and unbroken.open(job.run).certify().grade == "sequence"
    assert set(os.listdir(tmp_path / "output")) == plain_output


@pytest.mark.timeout(1800)
def test_a_standing_cluster_outlives_a_node_a_worker_and_a_stop(tmp_path, request):
    hold(tmp_path, 4, 8, 12)
    env = {"PYTHONPATH": f"{CHECKOUT}:{RAY}"}
    with StandingCluster(tmp_path, env, Path(sys.executable).parent) as cluster:
        cluster.start(["--num-cpus=0", "--include-dashboard=false"], ["--num-cpus=1"])
        job = cluster.job([*ATTACH, *SCRIPT], **EVERY_STEP)
        with held_after(job, 4):
            cluster.lose(cluster.node_of(0))
        with held_after(job, 8) as pid:
            cluster.node_of(1).processes()[pid].kill()
        with held_after(job, 12):
            psutil.Process(job.process.pid).children()[0].terminate()
            job.finish(143)
        assert job.outcome["restarts"] == 1 and job.outcome["committed"] >= 11
        assert "unbroken: WARNING" not in job.errors and "is kept as" not in job.errors
        cluster.wait_until_clean()
        cluster.job([*ATTACH, *SCRIPT], "again").finish()
    (after_node, source), (after_worker, _), _ = starts(job.run)[1:]
    assert source == "memory" and after_node >= 3 and after_worker >= 7
    assert unbroken.open(job.run).certify().grade == "sequence"
    assert set(os.listdir(tmp_path / "output")) == request.getfixturevalue("plain_output")


@pytest.mark.timeout(900)
def test_the_trials_of_a_search_are_not_attached(tmp_path):
    command = ["python", UNMODIFIED / "ray_tune_script.py"]
    with ray_job(tmp_path, command, is_attached=True, env={}, path=[RAY]) as job:
        assert "attached: False" in job.finish().output
