"""Count what the ranks of a job read from storage when it resumes.

python -m tests.scripts.requeue FOLDER ddp|hsdp STEPS [WIDTH]

Run it on each rank. It prints the bytes and the log entries read, and the state's size.
"""

import json
import sys
import threading
from collections import Counter, defaultdict
from contextlib import contextmanager

from unbroken.store.tiers.disk import DiskTier


def count_reads(patch, who=lambda tier: 0):
    """Count the bytes that DiskTier reads in this process, by `who(tier)` and the kind of file.

    `patch` is like `setattr`.
    """
    counts, lock, read, reading = (
        defaultdict(Counter),
        threading.Lock(),
        DiskTier.read,
        DiskTier.reading,
    )

    def add(tier, path, size):
        with lock:
            counts[who(tier)]["log" if "/log/" in path else path.partition("/")[0]] += size
        return size

    def counted_read(tier, path, *span):
        data = read(tier, path, *span)
        add(tier, path, len(data))
        return data

    @contextmanager
    def counted_reading(tier, path):
        with reading(tier, path) as read_into:
            yield lambda offset, view: add(tier, path, read_into(offset, view))

    patch(DiskTier, "read", counted_read)
    patch(DiskTier, "reading", counted_reading)
    return counts


def train(folder, kind, steps, width=1024):
    import torch
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    import unbroken

    counts = count_reads(setattr)
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(int(width), int(width)) for _ in range(3)))
    state_bytes = 3 * sum(parameter.nbytes for parameter in model.parameters())
    if kind == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(model)
    else:
        fully_shard(
            model,
            mesh=init_device_mesh(
                "cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("replicate", "shard")
            ),
        )
    optimizer = torch.optim.AdamW(model.parameters())
    run = unbroken.follow(folder, model=model, optimizer=optimizer)
    for step in run.steps(int(steps)):
        optimizer.zero_grad()
        loss = model(torch.full((2, int(width)), float(step + dist.get_rank()))).square().mean()
        loss.backward()
        optimizer.step()
        run.step(loss)
    run.close()
    print(
        json.dumps({"state_bytes": state_bytes, "packs": 0, "manifests": 0, "log": 0, **counts[0]})
    )


if __name__ == "__main__":
    train(*sys.argv[1:])
