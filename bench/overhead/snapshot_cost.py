"""Measure what memory snapshots cost a script that uses `follow`: their stall, and the throughput
with all defaults.

    python -m bench.overhead.snapshot_cost stall [--scale 1] [--rounds 12]
    python -m bench.overhead.snapshot_cost throughput [--scale 1] [--steps 130] [--trials 3]

Two ranks train with AdamW on CPUs. At scale 1, the state is 706 MB in 112 parameters, or 16 MB in
1,000 small ones.

The stall is all the time in `run.step` and at the boundary, on the slower rank. It alternates with
a bare copy of each rank's half of the state. Throughput compares whole launches with torchrun's, in
alternating order. A "simulated accelerator" sleeps for a second in place of the forward and
backward passes, and then applies a real update. Steps on the CPU gain from the allocator thresholds
that unbroken sets, which hides its cost, so `--compute tuned` gives both launches those thresholds.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import unbroken
from unbroken.state.sharded import local

RANKS = 2
WARM_UP_STEPS = 3
TIMEOUT_S = 900
COMPUTE = {
    "cpu": "CPU",
    "tuned": "CPU with equal allocator settings",
    "sleep": "simulated accelerator",
}
TUNED = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str((1 << 31) - 1)}


def build(job: dict[str, Any]) -> tuple[nn.Module, torch.optim.Optimizer, torch.Tensor]:
    """Return a model that has gradients, its optimizer and a batch."""
    torch.manual_seed(0)
    width, depth = (1024, 56) if job["tensors"] == "large" else (52, 500)
    model: nn.Module = nn.Sequential(
        *(nn.Linear(width, width) for _ in range(max(1, round(depth * job["scale"]))))
    )
    model = (
        fully_shard(model)
        if job["parallel"] == "fsdp2"
        else nn.parallel.DistributedDataParallel(model)
    )
    batch = torch.randn(4, width)
    model(batch).square().mean().backward()
    return model, torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True), batch


def timed(work: Callable[[], object]) -> list[float]:
    """Return the wall time and the CPU time of the slower rank."""
    dist.barrier()
    began_s, began_cpu_s = time.perf_counter(), time.thread_time()
    work()
    seconds = torch.tensor([time.perf_counter() - began_s, time.thread_time() - began_cpu_s])
    dist.all_reduce(seconds, dist.ReduceOp.MAX)
    return seconds.tolist()


def time_stalls(job: dict[str, Any], folder: Path) -> dict[str, float]:
    model, optimizer, _ = build(job)
    optimizer.step()
    parameters = list(model.parameters())
    if job["parallel"] == "ddp":
        half = len(parameters) // RANKS
        parameters = parameters[dist.get_rank() * half :][:half]
    share = [
        local(tensor).detach()
        for p in parameters
        for tensor in (p, optimizer.state[p]["exp_avg"], optimizer.state[p]["exp_avg_sq"])
    ]
    copies = [tensor.clone() for tensor in share]

    run = unbroken.follow(
        folder / "run",
        model=model,
        optimizer=optimizer,
        snapshot_every="1 steps",
        lose_at_most="1h",
    )
    steps = iter(run.steps(WARM_UP_STEPS + job["rounds"] + 1))
    next(steps)
    while not unbroken.open(folder / "run").steps():  # the checkpoint of step 0
        time.sleep(0.1)
    rounds = []
    for _ in range(WARM_UP_STEPS + job["rounds"]):
        optimizer.step()
        bare = timed(lambda: torch._foreach_copy_(copies, share))
        optimizer.step()
        rounds.append(timed(lambda: (run.step(0.0), next(steps))) + bare)
    run.step(0.0)
    next(steps, None)

    medians = map(statistics.median, zip(*rounds[WARM_UP_STEPS:], strict=True))
    found = dict(zip(("stall_s", "stall_cpu_s", "copy_s", "copy_cpu_s"), medians, strict=True))
    return found | {
        "copies": found["stall_s"] / found["copy_s"],
        "state_mb": RANKS * sum(tensor.nbytes for tensor in share) / 1e6,
    }


def time_training(job: dict[str, Any], folder: Path) -> dict[str, float]:
    model, optimizer, batch = build(job)
    run = (
        unbroken.follow(folder / "run", model=model, optimizer=optimizer)
        if job["followed"]
        else None
    )
    total, starts_s = WARM_UP_STEPS + job["steps"] + 1, []
    for _ in range(total) if run is None else run.steps(total):
        starts_s.append(time.perf_counter())
        if job["compute"] == "sleep":
            time.sleep(1)
            dist.barrier()  # stands for the reduction of the gradients
        else:
            optimizer.zero_grad()
            model(batch).square().mean().backward()
        optimizer.step()
        if run is not None:
            run.step(0.0)
    return {"step_s": (starts_s[-1] - starts_s[WARM_UP_STEPS]) / job["steps"]}


def work(job: dict[str, Any], folder: Path) -> None:
    dist.init_process_group("gloo")
    found = time_stalls(job, folder) if "rounds" in job else time_training(job, folder)
    if dist.get_rank() == 0:
        (folder / "result.json").write_text(json.dumps(found))
    dist.barrier()
    dist.destroy_process_group()


def launch(**job: Any) -> dict[str, float]:
    """Run one job. The result of a followed one also counts its snapshots."""
    launcher = (
        ["unbroken", "run", "--max-restarts=0"] if job["followed"] else ["torch.distributed.run"]
    )
    flags = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={RANKS}"]
    env = os.environ | {"OMP_NUM_THREADS": "1"} | (TUNED if job.get("compute") == "tuned" else {})
    with tempfile.TemporaryDirectory(prefix="snapshots-") as folder:
        command = [
            sys.executable,
            "-m",
            *launcher,
            *flags,
            "-m",
            "bench.overhead.snapshot_cost",
            "work",
            json.dumps(job),
            folder,
        ]
        subprocess.run(command, env=env, stdout=sys.stderr, timeout=TIMEOUT_S, check=True)
        found: dict[str, float] = json.loads(Path(folder, "result.json").read_text())
        for journal in Path(folder).glob("run/runs/main/journal/*.jsonl"):
            found["snapshots"] = journal.read_text().count('"name":"captured"')
    return found


def throughput(options: argparse.Namespace, parallel: str, compute: str) -> dict[str, Any]:
    job = {
        "tensors": "large",
        "parallel": parallel,
        "scale": options.scale,
        "steps": options.steps,
        "compute": compute,
    }
    trials = []
    for trial in range(options.trials):
        order = (True, False) if trial % 2 else (False, True)
        found = {followed: launch(**job, followed=followed) for followed in order}
        trials.append({"plain_step_s": found[False]["step_s"], **found[True]})
    return {
        "over_plain": statistics.median(one["plain_step_s"] / one["step_s"] for one in trials),
        "trials": trials,
    }


def main() -> None:
    """Print one JSON document."""
    if sys.argv[1:2] == ["work"]:
        work(json.loads(sys.argv[2]), Path(sys.argv[3]))
        return
    parser = argparse.ArgumentParser()
    parser.add_argument("what", choices=("stall", "throughput"))
    parser.add_argument("--parallel", nargs="+", choices=("ddp", "fsdp2"), default=["ddp", "fsdp2"])
    parser.add_argument(
        "--tensors",
        nargs="+",
        choices=("large", "small"),
        default=["large", "small"],
        help="for the stall",
    )
    parser.add_argument(
        "--compute", nargs="+", choices=COMPUTE, default=list(COMPUTE), help="for the throughput"
    )
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the number of layers")
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument(
        "--steps",
        type=int,
        default=130,
        help="the default spans two checkpoints at a second per step",
    )
    parser.add_argument("--trials", type=int, default=3)
    options = parser.parse_args()

    found: dict[str, Any] = {
        "command": " ".join(["python -m bench.overhead.snapshot_cost", *sys.argv[1:]]),
        "cpus": os.cpu_count(),
    }
    for parallel in options.parallel:
        if options.what == "stall":
            for tensors in options.tensors:
                job = {
                    "tensors": tensors,
                    "parallel": parallel,
                    "scale": options.scale,
                    "rounds": options.rounds,
                }
                found[f"{parallel}, {tensors} tensors"] = launch(**job, followed=True)
        else:
            for compute in options.compute:
                found[f"{parallel}, {COMPUTE[compute]}"] = throughput(options, parallel, compute)
    print(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
