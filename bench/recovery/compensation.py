"""The final loss after 1 and 50 faults under `--compensate reweight` and `extrapolate`, against the
uninterrupted run.

    python -m bench.recovery.compensation

A small GPT learns the standard library's sources, and is scored on text that it has not seen. The
faults are simulated in one process: in each chosen step, the stepper is handed the deal that 4
replicas make after losing one. Everything after that is the code of a live run, whose bits do not
depend on the number of ranks. `replay` is bit-identical to the uninterrupted run.

The control, "other_samples", drops nothing: it trains on as many other samples in place of the lost
ones. No method that does without the lost samples can be expected to come closer to the
uninterrupted run.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import sys
import tempfile
from statistics import fmean, stdev
from typing import Any

import torch

import unbroken
from unbroken.cli.demo.model import ByteGPT
from unbroken.cli.demo.text import ByteWindows, library_text
from unbroken.core.options.policy_options import PolicyOptions
from unbroken.core.order.deal import Deal

REPLICAS, CONTEXT, HELD_OUT = 4, 32, 1024
CONTROL = "other_samples"


def final_loss(seed: int, steps: int, faults: int, compensation: Any) -> float:
    """Train, and return the loss on held-out text."""
    torch.manual_seed(seed)
    model, windows = (
        ByteGPT(width=48, depth=1, context=CONTEXT),
        ByteWindows(library_text(), CONTEXT),
    )
    order = torch.randperm(len(windows), generator=torch.Generator().manual_seed(0)).tolist()
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3, foreach=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda t: min((t + 1) / 20, 0.5 + 0.5 * math.cos(math.pi * t / steps))
    )
    data = unbroken.Batches(
        torch.utils.data.Subset(windows, order[HELD_OUT:]), global_batch=8 * REPLICAS, seed=seed
    )  # type: ignore[arg-type]
    dice = random.Random(seed)
    lost = {step: dice.randrange(REPLICAS) for step in dice.sample(range(2, steps + 1), faults)}
    with tempfile.TemporaryDirectory(prefix="compensation-", ignore_cleanup_errors=True) as folder:
        run: Any = unbroken.Run(
            folder,
            model=model,
            optimizer=optimizer,
            scheduler=scheduler,
            data=data,
            units=REPLICAS,
            total_steps=steps,
        )
        if compensation != CONTROL:
            run._policy.options = PolicyOptions(compensate=compensation)
            run._policy.deal = lambda step, regular: (
                Deal(regular.units, dropped=(lost[step],)) if step in lost else regular
            )
            run._stepper._repeat()
        for batch in run:
            for micro in batch:
                if lost.get(micro.step) == micro.unit:
                    micro.data = torch.utils.data.default_collate(
                        [windows[index] for index in dice.sample(order[HELD_OUT:], len(micro.ids))]
                    )
                micro.backward(model(micro.x, micro.y))
            run.step(clip_grad_norm=1.0)
    with torch.no_grad():
        return float(
            model.eval()(
                *torch.utils.data.default_collate([windows[index] for index in order[:HELD_OUT]])
            )
        )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=500)
    options = parser.parse_args()
    uninterrupted = [final_loss(seed, options.steps, 0, "replay") for seed in range(options.seeds)]
    results: dict[str, Any] = {
        "command": " ".join(["python -m bench.recovery.compensation", *sys.argv[1:]]),
        "simulated_faults": True,
    }
    results |= {
        "uninterrupted": uninterrupted,
        "seed_stdev_percent": 100 * stdev(uninterrupted) / fmean(uninterrupted),
    }
    for compensation in ("reweight", "extrapolate", CONTROL):
        for faults in (1, 50):
            changes = [
                100 * (final_loss(seed, options.steps, faults, compensation) / loss - 1)
                for seed, loss in enumerate(uninterrupted)
            ]
            results[f"{compensation}_{faults}"] = {
                "percent": changes,
                "mean_percent": fmean(changes),
            }
            print(compensation, faults, changes, file=sys.stderr, flush=True)
    print(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
