"""The launcher with a run of several ranks. Those of one rank are in tests/sim/test_sessions.py."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.rigs.journals import events
from tests.rigs.launched import TRAINING_SCRIPT, WARM, launched

pytestmark = pytest.mark.long


def test_the_same_step_and_error_three_times_stops_and_names_both(tmp_path: Path) -> None:
    fail = (
        "def fail(step):\n    if step == 13 and RANK == ATTEMPT % 3: raise ValueError('bad "
        "batch')\n"
    )
    with launched(tmp_path, fail + TRAINING_SCRIPT, *WARM, "--nproc-per-node", "3") as job:
        assert job.wait(180) == 5, job.stderr
        outcome = job.outcome()
        assert outcome["restarts"] == 2
        assert [failure["step"] for failure in outcome["failures"]] == [13, 13, 13]
        assert [failure["rank"] for failure in outcome["failures"]] == [0, 1, 2]
        assert "step 13 failed 3 times with the same error" in job.stderr
        assert "ValueError: bad batch" in job.stderr


def test_a_recovery_is_in_the_journal_with_its_moments_and_exit_codes(tmp_path: Path) -> None:
    fail = """
def fail(step):
    if ATTEMPT == 0 and step == 8 and RANK == 2:
        mark("killed"); os.kill(os.getpid(), signal.SIGKILL)
"""
    with launched(tmp_path, fail + TRAINING_SCRIPT, *WARM, "--nproc-per-node", "3") as job:
        assert job.wait(180) == 0, job.stderr
        assert job.outcome()["directory"] == str(tmp_path / "run")
        (killed,) = job.marks("killed")
        (recovery,) = events(tmp_path / "run", "recovery")
        codes, cause = recovery.facts.pop("exit_codes"), recovery.facts.pop("cause")
        assert (cause["rank"], cause["step"], cause["error"]) == (2, 8, "SIGKILL")
        assert recovery.facts == {
            "attempt": 1,
            "rank": 2,
            "signals": {"2": "SIGKILL"},
            "output": "",
        }
        assert codes["2"] == -9 and set(codes.values()) <= {-9, 1}, (
            "others may have said why they end, too, before they were killed"
        )
        assert killed["at"] < recovery.at["detect"] < recovery.at["respawn"]
