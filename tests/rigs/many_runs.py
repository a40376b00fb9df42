"""A folder of synthetic runs in every state: live, stalled, dead, stopped, finished and damaged."""

from __future__ import annotations

import math
import random
import time
from pathlib import Path

from tests.rigs.large_job import ECC, write_health
from tests.rigs.timed_run import TimedRun

MARKUP = '<img src=x onerror="alert(1)">[red]\x1b[2J'
STEP_S, OUTAGE_S = 4.0, 70.0


def write_run(
    folder: Path,
    state: str,
    steps: int = 40,
    *,
    seed: int = 0,
    nodes: int = 4,
    node: str = "gpu-0003",
) -> TimedRun:
    """Write a run that ends about now.

    Halfway, a failure on `node` has cost it a tenth of its steps.
    """
    rng, redone = random.Random(seed), steps // 10
    epoch_s = (
        time.time() - (steps + redone) * STEP_S - OUTAGE_S - 10 - (600 if state == "stalled" else 0)
    )
    run = TimedRun(
        folder,
        ranks=8 * nodes,
        total_steps=steps if state == "finished" else 2 * steps,
        epoch_s=epoch_s,
    )
    floor, job = (
        rng.uniform(1.8, 2.6),
        {"scheduler": "slurm", "job_id": str(4700 + seed), "nodes": nodes},
    )

    def loss(step: int) -> float:
        return floor + 4 * math.exp(-((20 * step / steps) ** 0.6)) + rng.gauss(0, 0.03)

    run.start(**job)
    run.train(steps // 2, STEP_S, loss)
    run.start(run.step - redone, after_s=OUTAGE_S, **job)
    run.event(
        "recovery", {"detect": run.monotonic() - 65}, rank=1, node=node, signals={"1": "SIGKILL"}
    )
    run.train(steps - run.step, STEP_S, loss)
    run.commit()
    if state in ("running", "stalled", "failing"):
        run.renew_lease(nodes=nodes)
        write_health(run, nodes, {3: ECC} if state == "failing" else {})
    if state == "stopped":
        run.event("stopped", signal="SIGTERM", cause="time_limit")
    if state in ("stopped", "finished"):
        run.event("closed")
    if state == "damaged":
        (folder / "run.json").write_text("{")
    return run


def write_team(folder: Path, count: int, steps: int) -> list[TimedRun]:
    """Write `count` runs, a fifth of them live, and return those that are running.

    Five need action, and one name has markup.
    """
    rng, live = random.Random(0), []
    special = ["damaged", "dead", "dead", "stalled", "failing", "stopped"]
    for index in range(count):
        state = (
            special[index] if index < len(special) else "running" if index % 5 == 0 else "finished"
        )
        name = (
            MARKUP
            if index == 2
            else f"{rng.choice(['llama-8b', 'qwen-lora', 'moe-sweep'])}/{index:03}"
        )
        node = f"gpu-{min(rng.randrange(64), rng.randrange(64)):04}"
        run = write_run(
            folder / name, state, steps, seed=index, nodes=rng.choice([4, 8, 16]), node=node
        )
        if state in ("running", "failing"):
            live.append(run)
    return live
