"""Unchanged jobs on a device whose driver frees memory late, and makes links in /dev/char."""

import json
import os
import random
import re
import signal
import subprocess
import sys
import time

import pytest

from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.device_kinds import STANDIN

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.parametrize("kind", STANDIN),
]

KILLS, LATE_S = (10, 60) if os.environ.get("UNBROKEN_CAMPAIGN") else (2, 8)
RANKS = 3


def start(folder, attach, **env):
    (folder / "driver").mkdir(parents=True)
    env |= {
        "STANDIN_DRIVER": str(folder / "driver"),
        "STANDIN_MEMORY_BYTES": str(200 << 20),
        "CUDA_VISIBLE_DEVICES": "0,1,2,3",  # one is a spare
        "UNBROKEN_LOSE_AT_MOST": None,
    }
    script = UNMODIFIED / "full_device.py", 20 + 10 * KILLS
    command = ["torchrun", "--standalone", "--nproc-per-node", RANKS, *script]
    return Job(folder, command, attach=attach, env=env, path=[os.environ["PYTHONPATH"]])


def weights(job):
    return re.findall(r"weights (\w+)", job.finish().output)


def test_kills_end_in_the_plain_bits_and_evict_nothing(kind, tmp_path):
    expected = weights(start(tmp_path / "plain", None))
    job = start(tmp_path / "attached", ["--loops"], STANDIN_FREES_AFTER_S=str(LATE_S))
    dice, killed = random.Random(0), set()

    def steps(rank):
        pids = map(int, re.findall(rf"step of rank {rank} in (\d+)\n", job.output))
        return [pid for pid in pids if pid not in killed]

    for number in range(KILLS):
        # Two failures in a row on one device would set it aside, however soon it is free.
        rank = number % RANKS
        job.wait_for(lambda rank=rank: len(steps(rank)) > 7, "it has trained")
        time.sleep(dice.uniform(0, 0.3))  # so that the kill comes at any moment of a step
        victim = steps(rank)[-1]
        killed.update(*map(steps, range(RANKS)))
        os.kill(victim, signal.SIGKILL)

    assert weights(job) == expected and len(expected) == RANKS
    assert job.outcome["restarts"] == KILLS and "not protected" not in job.errors, job.errors
    assert set(re.findall(r" on devices (\S+)", job.output)) == {"0,1,2,3"}, "no rank has moved"
    assert job.errors.count("to release their devices: GPU-standin-") == KILLS, job.errors


def test_the_self_test_shows_the_late_release(kind, tmp_path):
    env = {
        "STANDIN_DRIVER": str(tmp_path),
        "STANDIN_MEMORY_BYTES": str(200 << 20),
        "STANDIN_FREES_AFTER_S": "4",
    }
    flags = ["--json", "--small", "--job", "full", "--fill", "2", "--ranks", "2", "--steps", "20"]
    command = [sys.executable, "-m", "unbroken", "selftest", *flags]
    done = subprocess.run(command, env=os.environ | env, capture_output=True, check=False)
    result = json.loads(done.stdout)
    os.remove(result["file"])
    (job,) = result["jobs"]
    assert (job["verdict"], job["state_bytes"]) == ("exact", 4 << 20), job["detail"]
    assert job["stages_s"]["release"] > 1
    assert sum(job["stages_s"].values()) == pytest.approx(job["restart_s"])


def test_pinned_memory_delays_the_release(kind, tmp_path):
    program = (
        "import os, time, torch; kept = torch.empty(1 << 20, dtype=torch.uint8, pin_memory=True), "
        "torch.ones(1000, device='standin'); time.sleep(0.5); os._exit(0)"
    )
    env = {"STANDIN_DRIVER": str(tmp_path), "STANDIN_UNPINS_BYTES_PER_S": "1e3"}
    subprocess.run([sys.executable, "-c", program], env=os.environ | env, check=True)
    (account,) = tmp_path.glob("0-*")
    assert int(account.read_text()) >= 4000 and account.stat().st_mtime > time.time() + 900


PRIVATE_DEV = """
mkdir dev && mount -t tmpfs none dev && cd dev && mkdir shm char && ln -s /proc/self/fd fd
for name in null zero urandom; do touch $name && mount --bind /dev/$name $name; done
cd .. && mount --move dev /dev && "$@" && test -L /dev/char/195:255
"""


def test_a_hot_standby_gets_past_the_drivers_links(kind, tmp_path):
    if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.xfail("a private /dev needs root")
    attach = ["--attach", "run", "--loops", "--standby", "hot", "--nproc-per-node", "1"]
    command = [
        sys.executable,
        "-m",
        "unbroken",
        "run",
        *attach,
        UNMODIFIED / "full_device.py",
        "100",
    ]
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-ec", PRIVATE_DEV, "sh", *command],
        cwd=tmp_path,
        env=os.environ | {"STANDIN_LINKS": "/dev/char", "STANDIN_MEMORY_BYTES": str(200 << 20)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "waits before its first large allocation" in done.stderr, done.stderr
