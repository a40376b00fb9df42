"""Train one model with DDP, then with `Run`, and write the bytes that node 0 sends in a step of
each: counted_traffic.py FOLDER.
"""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import unbroken

STEPS, WARM_UP = 7, 2


def sent_bytes():
    if not dist.is_initialized():
        return 0
    dist.barrier()
    return int(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())


def per_step(counts):
    return (counts[-1] - counts[WARM_UP]) / (STEPS - 1 - WARM_UP)


def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(1024, 512)
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


def with_ddp():
    model, counts = torch.nn.parallel.DistributedDataParallel(build()[0]), []
    for _ in range(STEPS):
        counts.append(sent_bytes())
        model(torch.ones(1, 1024)).sum().backward()
    return per_step(counts)


def with_run(folder):
    (model, optimizer), counts = build(), []
    data = unbroken.Batches(
        torch.utils.data.TensorDataset(torch.randn(64, 1024), torch.randn(64, 512)),
        global_batch=8,
        seed=0,
    )
    options = {
        "units": 8,
        "total_steps": STEPS,
        "lose_at_most": "100 steps",
        "snapshot_every": "100 steps",
    }
    run = unbroken.Run(folder, model=model, optimizer=optimizer, data=data, **options)
    run.save(wait=True)
    for batch in run:
        counts.append(sent_bytes())
        for micro in batch:
            micro.backward(torch.nn.functional.mse_loss(model(micro.x), micro.y))
        run.step()
    return per_step(counts)


if __name__ == "__main__":
    if "RANK" in os.environ and os.environ["WORLD_SIZE"] != "1":
        dist.init_process_group("gloo")
    found = {"ddp": with_ddp() if dist.is_initialized() else 0, "run": with_run(sys.argv[1])}
    if os.environ.get("RANK", "0") == "0":
        Path(f"{sys.argv[1]}.json").write_text(json.dumps(found))
