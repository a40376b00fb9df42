"""Compare a sharded `Run` with a plain FSDP2 loop, alternating in the same processes.

Both accumulate gradients and clip them.

    python -m bench.fsdp2_step --mb 70 706 3000 --rounds 3        one JSON line per size

CPU time is reported beside wall time because it depends little on other load.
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
from collections import defaultdict

WIDTH, BATCH = 512, 16
LAYER_MB = 8 * WIDTH**2 * 12 / 1e6  # weights and AdamW's two moments


def measure(folder: str, megabytes: int, options: argparse.Namespace) -> dict[str, float]:
    """Return the median seconds per step of each loop on this rank."""
    import torch
    import torch.distributed as dist
    from torch import nn
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.utils.data import TensorDataset

    import unbroken

    mesh = init_device_mesh(
        "cpu",
        (options.replicas, options.ranks // options.replicas),
        mesh_dim_names=("replicas", "shards"),
    )

    def build() -> tuple[nn.Module, torch.optim.Optimizer]:
        torch.manual_seed(0)
        model = nn.Sequential()
        for _ in range(max(round(megabytes / LAYER_MB), 1)):
            model.append(
                nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))
            )
            # Vanishing gradients are slow denormals.
            model[-1].register_forward_hook(lambda _, inputs, output: inputs[0] + output)
        for module in (*model, model):
            fully_shard(module, mesh=mesh if options.replicas > 1 else mesh["shards"])
        return model, torch.optim.AdamW(model.parameters(), lr=1e-5)

    (plain, plain_optimizer), (model, optimizer) = build(), build()
    x, units = torch.randn(1024, WIDTH), options.ranks * options.accumulation
    data = unbroken.Batches(TensorDataset(x), global_batch=BATCH * units, seed=1)
    run = unbroken.Run(
        folder,
        model=model,
        optimizer=optimizer,
        data=data,
        units=units,
        lose_at_most="1000 steps",
        grad_norm=options.grad_norm,
    )
    batches = iter(run)

    def plain_step() -> None:
        for number in range(options.accumulation):
            plain.set_requires_all_reduce(number == options.accumulation - 1)  # type: ignore[operator]
            plain(x[:BATCH]).square().mean().backward()
        nn.utils.clip_grad_norm_(plain.parameters(), 1.0)
        plain_optimizer.step()
        plain_optimizer.zero_grad()

    def run_step() -> None:
        for micro in next(batches):
            micro.backward(model(micro.x).square().mean())
        run.step(clip_grad_norm=1.0)

    times: defaultdict[str, list[float]] = defaultdict(list)
    for turn in range(options.rounds + 1):
        for name, step in [("plain", plain_step), ("run", run_step)][:: 1 if turn % 2 else -1]:
            dist.barrier()
            wall_s, cpu_s = time.monotonic(), time.process_time()
            step()
            times[f"{name}_s"].append(time.process_time() - cpu_s)
            times[f"{name}_wall_s"].append(time.monotonic() - wall_s)
    run.close()
    medians = {name: round(statistics.median(values[1:]), 4) for name, values in times.items()}
    return {
        "ranks": options.ranks,
        "units": units,
        "parameters": sum(p.numel() for p in plain.parameters()),
        **medians,
    }


def main() -> None:
    """Start the ranks, or be one."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ranks", type=int, nargs="?", default=4)
    parser.add_argument(
        "--mb", type=int, nargs="+", default=[70], help="sizes of the model and optimizer state"
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--replicas", type=int, default=1)
    parser.add_argument("--accumulation", type=int, default=2, help="units per rank")
    parser.add_argument("--grad-norm", choices=["sharded", "torch"])
    parser.add_argument("--folder", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.folder is None:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            launcher = [
                sys.executable,
                "-m",
                "torch.distributed.run",
                "--standalone",
                f"--nproc-per-node={options.ranks}",
            ]
            command = [*launcher, "-m", "bench.fsdp2_step", *sys.argv[1:], "--folder", folder]
            subprocess.run(
                command, timeout=1800, check=True, env=os.environ | {"OMP_NUM_THREADS": "1"}
            )
        return
    for megabytes in options.mb:
        result = measure(f"{options.folder}/{megabytes}", megabytes, options)
        if os.environ["RANK"] == "0":
            print(json.dumps(result | {"load": os.getloadavg()[0]}), flush=True)


if __name__ == "__main__":
    main()
