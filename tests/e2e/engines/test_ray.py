"""`follow` and the callbacks in Ray Train's workers: Ray restarts them after a kill, and they end
in the bits of the plain script.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import unbroken
from tests.rigs.hosts import UNSHARE, require
from tests.rigs.warm import CHECKOUT

pytestmark = pytest.mark.long


RAY = Path(sys.prefix) / "ray"


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ["follow", "huggingface", "lightning"])
def test_ray_restarts_a_killed_worker_and_the_job_keeps_its_bits(name, tmp_path):
    if not RAY.exists():
        (pytest.fail if os.environ.get("CI") else pytest.skip)(
            "Ray is not installed: `make test-all` does it"
        )
    require()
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
