"""Compare the step time and gradient memory of ordered reduction and DDP on a communication-bound
model.

    python -m bench.overhead.reduction_vs_ddp [--state-mb 70 706 3000] [--ranks 2] [--rounds 9]

Single-threaded ranks use Gloo over loopback, or one accelerator each with `--device cuda`. The
model is an MLP whose state would have the given size under Adam, so its gradients are a third of
that. SGD and 8 samples per rank keep the computation small. DDP uses gradient_as_bucket_view=True,
its fastest and smallest setting. The arms take turns, and ratios compare adjacent turns on rank 0.
"""

from __future__ import annotations

import argparse
import datetime
import itertools
import json
import os
import platform
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import unbroken
from unbroken.training.run_loop.step.bucket import gradient_buffer_bytes

WIDTH, SAMPLES = 1024, 8
LAYER_BYTES = 4 * WIDTH * (WIDTH + 1)
WARM_UP_STEPS = 3


def parts(depth: int, device: torch.device) -> tuple[nn.Module, torch.optim.Optimizer]:
    """The model and its optimizer."""
    torch.manual_seed(0)
    layers = [module for _ in range(depth) for module in (nn.Linear(WIDTH, WIDTH), nn.ReLU())]
    for layer in layers[::2]:
        # The default would let deep gradients underflow, and denormal arithmetic is slow.
        nn.init.kaiming_uniform_(layer.weight)
    model = nn.Sequential(*layers).to(device)
    return model, torch.optim.SGD(model.parameters(), lr=1e-6)


def data(world_size: int) -> torch.utils.data.TensorDataset:
    """Enough samples that no epoch ends."""
    x = torch.randn(SAMPLES * world_size, WIDTH, generator=torch.Generator().manual_seed(1))
    return torch.utils.data.TensorDataset(x, x)


def ddp(depth: int, device: torch.device, rank: int, world_size: int) -> Iterator[int]:
    """Step a plain DDP loop. Yields the size of its buckets."""
    model, optimizer = parts(depth, device)
    model = DistributedDataParallel(model, gradient_as_bucket_view=True)
    x, y = (t[rank * SAMPLES : (rank + 1) * SAMPLES] for t in data(world_size).tensors)
    while True:
        nn.functional.mse_loss(model(x.to(device)), y.to(device)).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield depth * LAYER_BYTES


def ordered(depth: int, device: torch.device, folder: str, world_size: int) -> Iterator[int]:
    """Step a Run. Yields the size of its buckets and scratch space."""
    model, optimizer = parts(depth, device)
    batches = unbroken.Batches(data(world_size), global_batch=SAMPLES * world_size, seed=0)
    run = unbroken.Run(
        folder,
        model=model,
        optimizer=optimizer,
        data=batches,
        units=world_size,
        lose_at_most="100000 steps",
        total_steps=10**5,
    )
    run.save(wait=True)  # the first checkpoint must not be written during the measurement
    size_bytes = gradient_buffer_bytes(model.parameters(), world_size, world_size)
    for batch in run:
        for micro in batch:
            micro.backward(
                nn.functional.mse_loss(run.model(micro.x.to(device)), micro.y.to(device))
            )
        run.step()
        yield size_bytes


def rank_main(folder: str, state_mb: int, rounds: int, device: torch.device) -> None:
    """Alternate the arms on one rank, and print the result."""
    torch.set_num_threads(1)
    if device.type != "cpu":
        torch.accelerator.set_device_index(int(os.environ["RANK"]))
    dist.init_process_group(
        dist.get_default_backend_for_device(device), timeout=datetime.timedelta(seconds=120)
    )
    rank, world_size = dist.get_rank(), dist.get_world_size()
    depth, steps = max(1, round(state_mb * 1e6 / 3 / LAYER_BYTES)), max(1, 1500 // state_mb)
    arms = {
        "ddp": ddp(depth, device, rank, world_size),
        "ordered": ordered(depth, device, f"{folder}/run", world_size),
    }
    sizes = {name: next(arm) for name, arm in arms.items() for _ in range(WARM_UP_STEPS)}
    times: dict[str, list[float]] = {name: [] for name in arms}
    cpu: dict[str, list[float]] = {name: [] for name in arms}
    for _ in range(rounds):
        for name, arm in arms.items():
            dist.barrier()
            began, used = time.perf_counter(), time.process_time()
            for _ in range(steps):
                next(arm)
            torch.get_device_module(device).synchronize()
            times[name].append((time.perf_counter() - began) / steps)
            cpu[name].append((time.process_time() - used) / steps)
    found = {
        name: {
            "gradient_buffer_bytes": sizes[name],
            "median_step_s": round(statistics.median(values), 4),
            "median_cpu_s": round(statistics.median(cpu[name]), 4),
            "cpu_ratio_to_ddp": _quartiles(
                [a / b for a, b in zip(cpu[name], cpu["ddp"], strict=True)]
            ),
            "ratio_to_ddp": _quartiles([a / b for a, b in zip(values, times["ddp"], strict=True)]),
        }
        for name, values in times.items()
    }
    print(
        json.dumps(
            {"state_mb": state_mb, "world_size": world_size, "steps_per_turn": steps, "arms": found}
        ),
        flush=True,
    )
    dist.barrier()
    os._exit(0)  # without a final checkpoint


def _quartiles(values: list[float]) -> dict[str, float]:
    low, middle, high = statistics.quantiles(values, n=4)
    return {"median": round(middle, 3), "low": round(low, 3), "high": round(high, 3)}


def main() -> None:
    """Measure each size and print one JSON document."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--state-mb", type=int, nargs="+", default=[70, 706, 3000])
    parser.add_argument("--ranks", type=int, nargs="+", default=[2])
    parser.add_argument("--device", default="cpu")
    options = parser.parse_args()
    if "RANK" in os.environ:
        rank_main(
            os.environ["BENCH_FOLDER"],
            options.state_mb[0],
            options.rounds,
            torch.device(options.device),
        )
    results = []
    for world_size, state_mb in itertools.product(options.ranks, options.state_mb):
        with socket.socket() as s:
            s.bind(("127.0.0.1", 0))
            port = s.getsockname()[1]
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            env = os.environ | {
                "WORLD_SIZE": str(world_size),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(port),
            }
            env |= {"OMP_NUM_THREADS": "1", "BENCH_FOLDER": folder}
            command = [
                sys.executable,
                "-W",
                "ignore",
                "-m",
                "bench.overhead.reduction_vs_ddp",
                *sys.argv[1:],
                "--state-mb",
                str(state_mb),
            ]
            ranks = [
                subprocess.Popen(
                    command, env=env | {"RANK": str(r)}, stdout=subprocess.PIPE, text=True
                )
                for r in range(world_size)
            ]
            results.append(json.loads(ranks[0].communicate()[0].splitlines()[-1]))
            for process in ranks[1:]:
                process.communicate()
    machine = {
        "cpus": os.cpu_count(),
        "machine": platform.machine(),
        "python": platform.python_version(),
        "torch": torch.__version__,
    }
    print(
        json.dumps(
            {
                "command": " ".join(["python -m bench.overhead.reduction_vs_ddp", *sys.argv[1:]]),
                "machine": machine,
                "results": results,
            },
            indent=1,
        )
    )


if __name__ == "__main__":
    main()
