"""Runs of tests/scripts/torture.py, plain or under the launcher."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.rigs.launch import start_job
from tests.rigs.paths import ROOT
from tests.rigs.ranks import run_ranks
from tests.rigs.warm import WarmProcess

SCRIPT = "tests/scripts/torture.py"

CAMPAIGN = bool(os.environ.get("UNBROKEN_CAMPAIGN"))
KILLED_RUN_STEPS = 8
KILL_PLACES = (
    "step.forward",
    "step.backward",
    "step.reduce",
    "step.optimizer",
    "step.applied",
    "capture.begin",
    "capture.copied",
    "capture.ready",
)


def reference(
    directory: Path, steps: int, *, ranks: int = 1, seed: int = 1, **env: str
) -> dict[str, Any]:
    """An uninterrupted run of plain processes; rank 0's last line of output."""
    out = run_ranks([str(ROOT / SCRIPT), str(directory), str(steps), str(seed)], ranks, env)
    return json.loads(out[0].splitlines()[-1])


def launch(
    directory: Path,
    steps: int,
    *,
    ranks: int,
    seed: int = 1,
    faults: Sequence[Mapping[str, Any]] = (),
    **env: str,
) -> WarmProcess:
    """The same under `unbroken run`, with faults."""
    return start_job(
        ROOT / SCRIPT,
        directory,
        steps,
        seed,
        ranks=ranks,
        faults=faults,
        fault_log=f"{directory}.faults",
        env=env,
    )
