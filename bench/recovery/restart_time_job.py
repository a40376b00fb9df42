"""The training script of `restart_time.py`: two ranks under `Run`, or under DDP with DCP.

    restart_time_job.py run|dcp FOLDER LAYERS STEPS SAVE_EVERY KILL_AFTER

The ranks stop at gates until the benchmark opens them, so that no timed step competes with a save
or with the start of a process.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import nn

WIDTH = 1024


class Log:
    """Holds the ranks at the gates, and records rank 0's steps."""

    def __init__(self, folder: Path, gates: set[int]) -> None:
        self._folder, self._gates, self._began_s = folder, gates, 0.0

    def begin(self, completed: int) -> None:
        gate = self._folder / f"gate-{completed}-{os.environ['RANK']}"
        if completed in self._gates and not gate.with_suffix(".open").exists():
            gate.write_text(json.dumps([os.getpid(), os.environ["XDG_RUNTIME_DIR"]]))
            while not gate.with_suffix(".open").exists():
                time.sleep(0.05)
        self._began_s = time.monotonic()

    def end(self) -> None:
        if os.environ["RANK"] == "0":
            with open(self._folder / "steps", "a") as file:
                print(json.dumps([self._began_s, time.monotonic()]), file=file)


def train_with_dcp(
    folder: Path,
    log: Log,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    steps: int,
    every: int,
) -> None:
    """Run a plain DDP loop that resumes from its own checkpoint."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    torch.distributed.init_process_group("gloo")
    ddp, latest, start = nn.parallel.DistributedDataParallel(model), folder / "latest", 0
    if latest.exists():
        start, (weights, moments) = int(latest.read_text()), get_state_dict(ddp, optimizer)
        dcp.load({"model": weights, "optimizer": moments}, checkpoint_id=folder / f"step-{start}")
        set_state_dict(ddp, optimizer, model_state_dict=weights, optim_state_dict=moments)
    for completed in range(start, steps):
        log.begin(completed)
        ddp(torch.randn(4, WIDTH)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        log.end()
        if (completed + 1) % every == 0:
            weights, moments = get_state_dict(ddp, optimizer)
            dcp.save(
                {"model": weights, "optimizer": moments},
                checkpoint_id=folder / f"step-{completed + 1}",
            )
            latest.write_text(str(completed + 1))


def train_with_run(
    folder: Path,
    log: Log,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    steps: int,
    every: int,
) -> None:
    """Do the same work under `Run`."""
    import unbroken

    x = torch.randn(256, WIDTH)
    data = unbroken.Batches(torch.utils.data.TensorDataset(x, x), global_batch=8, seed=1)
    options = {"lose_at_most": f"{every} steps", "total_steps": steps, "hang_timeout": "10m"}
    run = unbroken.Run(folder / "run", model=model, optimizer=optimizer, data=data, **options)
    for batch in run:
        log.begin(run.completed)
        for micro in batch:
            micro.backward(model(micro.x).square().mean())
        if run.step():
            log.end()


def main() -> None:
    """Train as the command line says."""
    train, folder = {"run": train_with_run, "dcp": train_with_dcp}[sys.argv[1]], Path(sys.argv[2])
    layers, steps, every, kill_after = map(int, sys.argv[3:])
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    train(
        folder,
        Log(folder, {1, kill_after}),
        model,
        torch.optim.AdamW(model.parameters(), lr=1e-4),
        steps,
        every,
    )


if __name__ == "__main__":
    main()
