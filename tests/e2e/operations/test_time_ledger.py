"""The ledger of a real run on three ranks, against the script's own clock readings."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from tests.rigs.launch import run_job
from tests.rigs.paths import SCRIPTS
from tests.rigs.warm import run_python

pytestmark = pytest.mark.long


SCRIPT = (SCRIPTS / "timed_kills.py").read_text()


@pytest.mark.checkpoints_only
@pytest.mark.deadline
def test_the_ledger_agrees_with_a_stopwatch(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    began_s = time.monotonic()
    done = run_job("--nproc-per-node", "3", tmp_path / "train.py", tmp_path / "run", code=None)
    assert done.returncode == 0 and "2 failures cost" in done.stderr, done.stderr
    killed, resumed, killed_again, resumed_again, ended = (
        float(line.split()[1]) for line in done.stdout.splitlines()
    )
    report, status = (
        json.loads(run_python("-m", "unbroken", name, tmp_path / "run", "--json").stdout)
        for name in ("report", "status")
    )

    assert report["productive_s"] + sum(report["lost_s"].values()) == pytest.approx(
        report["wall_s"], rel=0.001
    )
    assert resumed_again - killed < report["wall_s"] < ended - began_s + 0.1
    assert [one["outage_s"] for one in report["incidents"]] == pytest.approx(
        [resumed - killed, resumed_again - killed_again], rel=0.1
    )
    assert [(one["step"], one["resumed_step"]) for one in report["incidents"]] == [(8, 5), (18, 15)]
    assert report["lost_s"]["evaluation"] >= 0.2 and report["lost_s"]["queueing"] == 0
    assert (
        status["state"],
        status["step"],
        status["total_steps"],
        status["tiers"]["disk"]["step"],
    ) == ("stopped", 30, 30, 30)
