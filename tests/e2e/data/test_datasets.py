"""examples/train_shards.py, with Hugging Face's real library: killed, and ended on another number
of ranks, no row is lost or doubled.
"""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest

import unbroken
from tests.rigs.launch import run_job
from tests.rigs.paths import ROOT
from tests.scripts import recorded_rows

pytestmark = pytest.mark.long

SCRIPT = ROOT / "examples" / "train_shards.py"
STEPS, UNITS, ROWS = 24, 4, 192
POINTS = ("step.forward", "step.backward", "step.reduce", "step.applied")


def launch(folder: Path, ranks: int, faults: list[dict[str, Any]]) -> None:
    """The example as it stands, under the launcher; all but the last fault are kills."""
    flags = ["--json", "--preload", "torch,torch._dynamo,unbroken.training.run_loop.run,datasets"]
    job = run_job(
        *flags,
        "-m",
        "tests.scripts.recorded_rows",
        SCRIPT,
        folder,
        ranks=ranks,
        faults=faults,
        code=143,
        env={"HF_HUB_OFFLINE": "1"},
    )
    assert job.outcome["restarts"] == len(faults) - 1


def rows_of(folder: Path) -> dict[tuple[int, int], list[int]]:
    """Of each unit the rows it had, the same ones however often it was computed."""
    found: dict[tuple[int, int], list[int]] = {}
    for line in Path(f"{folder}.rows").read_text().splitlines():
        step, unit, rows = json.loads(line)
        assert found.setdefault((step, unit), rows) == rows
    return found


def test_I8_I13_a_stream_killed_at_random_points_gives_each_row_once_per_pass_and_the_same_bits(
    tmp_path: Path,
) -> None:
    whole, hit = tmp_path / "whole", tmp_path / "hit"
    chance = random.Random(4)
    faults = [
        {
            "at": chance.choice(POINTS),
            "step": step,
            "rank": chance.randrange(3),
            "generation": generation,
            "action": "kill",
        }
        for generation, step in enumerate(sorted(chance.sample(range(2, 15), 3)))
    ]
    launch(
        hit,
        3,
        [
            *faults,
            {"at": "step.backward", "step": 16, "rank": 1, "generation": 3, "action": "preempt"},
        ],
    )
    for folder in (hit, whole):
        recorded_rows.run(str(SCRIPT), str(folder))
    certificate = unbroken.open(hit).certify(whole)
    assert (certificate.grade, certificate.world_sizes) == ("exact", [3, 3, 3, 3, 1]), (
        certificate.problems
    )
    rows = rows_of(hit)
    assert rows == rows_of(whole) and len(rows) == STEPS * UNITS
    used = [row for unit in sorted(rows) for row in rows[unit]]
    assert sorted(used[:ROWS]) == sorted(used[ROWS:]) == list(range(ROWS))
    assert used[:ROWS] != used[ROWS:]
