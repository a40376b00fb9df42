"""What an attached job takes of its device, from its start through snapshots to a restart.

`pytest -s` prints each step's counts.
"""

import json
import os
import re
from collections import Counter

import pytest

from tests.rigs.attached import Job
from tests.rigs.device_kinds import STANDIN
from tests.rigs.journals import events
from tests.rigs.paths import SCRIPTS
from tests.rigs.standin.collectives import BUFFER_BYTES

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]

BUDGET_BYTES = 64 * 10**6
LAUNCHER = ["torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=3"]
COMMAND = [*LAUNCHER, SCRIPTS / "device_budget.py"]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", STANDIN)
def test_I23_an_attached_job_gets_one_communicator_no_all_to_all_and_at_most_64_mb(kind, tmp_path):
    env = {"UNBROKEN_SNAPSHOT_EVERY": "3 steps", "UNBROKEN_LOSE_AT_MOST": "5 steps"}
    job = Job(
        tmp_path, COMMAND, attach=["--loops"], env=env, path=[os.environ["PYTHONPATH"]]
    ).finish()
    lines = [
        json.loads(line.removeprefix("budget"))
        for line in job.output.splitlines()
        if line.startswith("budget")
    ]
    for line in lines:
        kinds, size_bytes = (
            Counter(kind for _, kind, _ in line["collectives"]),
            sum(size for *_, size in line["collectives"]),
        )
        print(
            f"before step {line['step']}: {dict(kinds)}, {size_bytes} bytes; tensors of up to "
            f"{line['peak_bytes']} bytes"
        )
    print("snapshots:", captured := [event.step for event in events(job.run, "captured")])
    assert len(captured) >= 3 and "Resumed from step" in job.errors

    groups = {(line["pid"], group) for line in lines for group, _, _ in line["collectives"]}
    assert list(Counter(pid for pid, _ in groups).values()) == [1, 1]
    assert {kind for line in lines for _, kind, _ in line["collectives"]} == {"gather", "reduce"}
    announced_bytes = (
        float(re.search(r"up to ([\d.]+) MiB per device", job.errors)[1]) * 2**20 - 2 * BUFFER_BYTES
    )
    assert max(line["peak_bytes"] for line in lines) <= announced_bytes <= BUDGET_BYTES


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", STANDIN)
def test_a_hot_standby_leaves_the_device_to_the_job_until_its_promotion(kind, tmp_path):
    (tmp_path / "hold").touch()
    job = Job(
        tmp_path,
        COMMAND,
        attach=["--loops", "--standby", "hot"],
        env={"UNBROKEN_HANG_TIMEOUT": "10m"},
        path=[os.environ["PYTHONPATH"]],
    )
    job.wait_for(lambda: job.errors.count("a hot standby for") == 3, "the standbys wait")
    standbys = job.standbys()
    (tmp_path / "hold").unlink()
    print(job.finish().errors)
    sizes_mb = re.findall(r"large allocation .* and (\d+) MB on standin", job.errors)
    assert len(sizes_mb) == 3 and max(map(int, sizes_mb)) * 10**6 <= BUDGET_BYTES
    assert int(re.findall(r'"step": 12, "pid": (\d+)', job.output)[0]) in standbys
