"""Three replicas that share the staging resume exactly, with slots in memory or on disk."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import pytest

from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.journals import events
from tests.rigs.ranks import run_ranks, start_ranks
from tests.rigs.tiny_run import commits, end_agent

pytestmark = pytest.mark.long


SCRIPT = ["-m", "tests.scripts.teacher_run"]


@pytest.mark.checkpoints_only
@pytest.mark.parametrize("free_bytes", [(), ("1000",)], ids=["memory", "disk"])
def test_I13_a_frozen_tensor_that_changes_resumes_exactly(
    tmp_path: Path, free_bytes: tuple[str, ...]
) -> None:
    run_ranks([*SCRIPT, str(tmp_path / "whole")], 1)
    kill = {"at": "capture.copied", "step": 4, "rank": 1, "generation": 0, "action": "kill"}
    env = {"UNBROKEN_FAULTS": json.dumps([kill]), "UNBROKEN_KEEPER_PID": str(os.getpid())}
    try:
        for _ in range(2):
            logs = [
                rank.communicate(timeout=120)[1]
                for rank in start_ranks([*SCRIPT, str(tmp_path / "run"), *free_bytes], 3, env)
            ]
    finally:
        end_agent(tmp_path / "run")
    assert "Resumed from step 3 (memory snapshot)" in logs[0]
    assert ("0 of 2 stay in memory" in logs[0]) == bool(free_bytes)
    assert commits(tmp_path / "run")[-1].state_root == commits(tmp_path / "whole")[-1].state_root


@pytest.mark.timeout(900)
@pytest.mark.parametrize("rescue", ["true", "false"], ids=["trailing", "blocking"])
def test_I18_a_write_to_frozen_weights_that_are_checked_in_slices_resumes_exactly(tmp_path, rescue):
    ranks = ["torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=3"]
    command = [*ranks, UNMODIFIED / "large_teacher.py"]
    env = {
        "KILLED_AFTER": "12",
        "UNBROKEN_SNAPSHOT_EVERY": "1 steps",
        "UNBROKEN_LOSE_AT_MOST": "1h",
        "UNBROKEN_RESCUE": rescue,
    }
    plain = Job(tmp_path / "plain", command).finish()
    job = Job(tmp_path, command, attach=["--loops"], env=env).finish()
    assert plain.output.strip() in job.output
    (resumed,) = re.findall(r"Resumed from step (\d+) \(memory snapshot", job.errors)
    assert int(resumed) > 8, "the snapshot has both writes"
    assert not events(job.run, "corruption")
