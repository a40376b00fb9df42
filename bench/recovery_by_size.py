"""Measure the time lost to a killed worker with a large state: `unbroken run` against torchrun with `torch.save`.

    python -m bench.recovery_by_size [--layers 6 56 240] [--trials 3]

Each layer adds 12.6 MB of state. Rank 1 of 2 is killed once a save has finished, so no step is recomputed. The time lost runs from the kill
to the end of the next step, minus the duration of a usual step. The memory of the slots is measured just before the kill.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import nn

import unbroken

LAUNCHERS = {"torchrun": ["torch.distributed.run"], "unbroken": ["unbroken", "run"]}
WIDTH = 1024
PHASES = ("recovery", "start")


@dataclass(frozen=True)
class Job:
    """What to train, and when to kill it."""

    layers: int
    steps: int = 5
    save_every: int = 4
    kill_after: int = 4

    @property
    def state_bytes(self) -> int:
        return self.layers * WIDTH * (WIDTH + 1) * 12


@contextmanager
def timed_step(folder: Path, job: Job, completed: int, is_saved: Callable[[], bool]) -> Iterator[None]:
    """Record a step's start and end on rank 0, and kill rank 1 once."""
    is_victim = os.environ["RANK"] == "1" and not (folder / "killed").exists()
    while not (folder / "killed").exists() and completed in (job.save_every, job.kill_after) and not is_saved():
        time.sleep(0.1)
    if is_victim and completed == job.kill_after:
        os.sync()
        time.sleep(1)
        (folder / "killed").write_text(json.dumps([psutil.virtual_memory().shared, time.monotonic()]))
        os.kill(os.getpid(), signal.SIGKILL)
    began = time.monotonic()
    yield
    if os.environ["RANK"] == "0":
        with open(folder / "steps", "a") as file:
            print(json.dumps([began, time.monotonic()]), file=file)


def train_with_torch_save(folder: Path, job: Job, model: nn.Module, optimizer: torch.optim.Optimizer, x: torch.Tensor) -> None:
    """Run a plain DDP loop that resumes from its own checkpoint."""
    torch.distributed.init_process_group("gloo")
    path, start = folder / "checkpoint.pt", 0
    if path.exists():
        weights, moments, start = torch.load(path, mmap=True)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    ddp = nn.parallel.DistributedDataParallel(model)
    for completed in range(start, job.steps):
        with timed_step(folder, job, completed, path.exists):
            ddp(x[:4]).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        if (completed + 1) % job.save_every == 0 and os.environ["RANK"] == "0":
            torch.save((model.state_dict(), optimizer.state_dict(), completed + 1), folder / "new.pt")
            (folder / "new.pt").replace(path)


def train_with_run(folder: Path, job: Job, model: nn.Module, optimizer: torch.optim.Optimizer, x: torch.Tensor) -> None:
    """Do the same work under `Run`."""
    data = unbroken.Batches(torch.utils.data.TensorDataset(x, x), global_batch=8, seed=1)
    run = unbroken.Run(
        folder / "run", model=model, optimizer=optimizer, data=data, lose_at_most=f"{job.save_every} steps", total_steps=job.steps
    )
    for batch in run:
        with timed_step(folder, job, run.completed, lambda: any(commit.step == run.completed for commit in repository(folder).visible())):
            for micro in batch:
                micro.backward(model(micro.x).square().mean())
            run.step()


def repository(folder: Path) -> Any:
    """Open the run. The imports are local so that torchrun's workers do not pay for them."""
    from unbroken.store.repository import Repository
    from unbroken.store.tiers.disk import DiskTier

    return Repository.open(DiskTier(str(folder / "run")))


def run_job(arm: str, job: Job) -> tuple[list[list[float]], dict[str, float]]:
    """Run one job. Returns each step's start and end in seconds after the kill, and other measurements."""
    from unbroken.cli.demo.story import read_accounts
    from unbroken.core.limits import LINGER_S

    env = os.environ | {"OMP_NUM_THREADS": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    launcher = [sys.executable, "-m", *LAUNCHERS[arm], "--standalone", "--nproc-per-node=2", "--max-restarts=2"]
    shared_before, found = psutil.virtual_memory().shared, {}
    with tempfile.TemporaryDirectory() as folder:
        command = [*launcher, __file__, "--worker", arm, folder, *map(str, astuple(job))]
        subprocess.run(command, env=env, stdout=sys.stderr, check=True, timeout=3600)
        shared, killed = json.loads(Path(folder, "killed").read_text())
        steps = [[at - killed for at in json.loads(line)] for line in Path(folder, "steps").read_text().splitlines()]
        if arm == "unbroken":
            events = read_accounts(repository(Path(folder)))[1].events
            found = {f"{name}_at_s": at - killed for event in events if event.name in PHASES for name, at in event.at.items()}
            found["memory_over_state"] = (shared - shared_before) / job.state_bytes
            time.sleep(LINGER_S + 1)  # the agent frees its slots, which must not disturb the next job
    return steps, found


def trial(arm: str, job: Job) -> dict[str, float]:
    """Return what one failure cost, and when each phase of the recovery ended."""
    steps, found = run_job(arm, job)
    usual = statistics.median(end - began for began, end in steps[1:] if end < 0)
    began, end = next(step for step in steps if step[0] > 0)
    return found | {"step_at_s": began, "first_step_s": end - began, "usual_step_s": usual, "lost_s": end - usual}


def measure(job: Job, num_trials: int) -> dict[str, Any]:
    """Alternate the launchers and take medians."""
    trials = [{arm: trial(arm, job) for arm in LAUNCHERS} for _ in range(num_trials)]
    medians = {arm: {key: round(statistics.median(one[arm][key] for one in trials), 3) for key in trials[0][arm]} for arm in LAUNCHERS}
    ratios = [round(one["torchrun"]["lost_s"] / one["unbroken"]["lost_s"], 2) for one in trials]
    return {"state_bytes": job.state_bytes, **medians, "torchrun_over_unbroken": {"median": statistics.median(ratios), "all": ratios}}


def main() -> None:
    """Print the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=int, nargs="+", default=[56])
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--worker", nargs="+", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        arm, folder, job = *args.worker[:2], Job(*map(int, args.worker[2:]))
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(job.layers)))
        train = train_with_run if arm == "unbroken" else train_with_torch_save
        train(Path(folder), job, model, torch.optim.AdamW(model.parameters(), lr=1e-4), torch.randn(256, WIDTH))
    else:
        print(json.dumps([measure(Job(layers), args.trials) for layers in args.layers], indent=1))


if __name__ == "__main__":
    main()
