"""A script under the launcher whose ranks are killed at places that a seed has chosen, for loops of
other libraries.
"""

from __future__ import annotations

import json
import random
from typing import Any

from tests.rigs.launch import run_job

POINTS = ("step.forward", "step.backward", "step.reduce", "step.applied")


def kills(ranks: int, steps: int, seed: int) -> list[dict[str, Any]]:
    """Three places, each in a later generation than the one before."""
    chance = random.Random(seed)
    chosen = sorted(chance.sample(range(2, steps + 1), 3))
    where = [(chance.choice(POINTS), step, chance.randrange(ranks)) for step in chosen]
    return [
        {"at": at, "step": step, "rank": r, "generation": g, "action": "kill"}
        for g, (at, step, r) in enumerate(where)
    ]


def with_a_rescue(faults: list[dict[str, Any]], step: int) -> list[dict[str, Any]]:
    """Replace the first fault by a kill of rank 1 at the beginning of `step`, when its replicas
    hold the step before.
    """
    return [
        {"at": "step.forward", "step": step, "rank": 1, "generation": 0, "action": "kill"},
        *faults[1:],
    ]


def launch(
    ranks: int, faults: list[dict[str, Any]], *script: str, preload: str = "", own_faults: int = 0
) -> None:
    """Run it to its end, struck by all of these faults, and by as many as the script
    gives itself.
    """
    flags = ["--preload", f"torch,unbroken.training.run_loop.run,{preload}"] if preload else []
    out = run_job(
        "--json", *flags, *script, ranks=ranks, faults=faults, env={"HF_HUB_OFFLINE": "1"}
    ).stdout
    outcomes = [line for line in out.splitlines() if line.startswith('{"')]
    assert json.loads(outcomes[-1])["restarts"] == len(faults) + own_faults, (
        f"all of {faults or own_faults} were to strike"
    )
