"""One rank of tests/contract/test_device_waits.py.

Prints how often each step of a followed DDP loop waited for the device.
"""

import json
import os
import sys
from itertools import pairwise

import torch
import torch.distributed as dist
from torch import nn

import unbroken
from tests.rigs.device import Waits
from unbroken.training.own_loops import own_data


def waits_per_step(folder, device, accumulation):
    """Count the waits of the whole loop, so those of PyTorch and of the loop's iterators too."""
    torch.manual_seed(0)
    model = nn.Sequential(
        *(layer for _ in range(12) for layer in (nn.Linear(4, 4), nn.BatchNorm1d(4)))
    ).to(device)
    model = nn.parallel.DistributedDataParallel(model, device_ids=[device.index])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = [torch.randn(3, 4) for _ in range(6 * accumulation)]
    run = unbroken.follow(
        folder, model=model, optimizer=optimizer, loader=loader, lose_at_most="1h"
    )
    totals = []
    with Waits() as waits:
        for x in run.batches():
            loss = model(x.to(device, non_blocking=True)).square().mean()
            loss.backward()
            if (run.batch_index + 1) % accumulation == 0:
                optimizer.step()
                optimizer.zero_grad()
            if run.step(loss):
                totals.append(
                    torch.standin.counters()["waits"] if device.type == "standin" else waits.num
                )
    # DDP rebuilds its buckets in step 2.
    return [after - before for before, after in pairwise(totals[1:])]


if __name__ == "__main__":
    torch.accelerator.set_device_index(rank := int(os.environ["RANK"]))
    device = torch.device(torch.accelerator.current_accelerator().type, rank)
    dist.init_process_group(dist.get_default_backend_for_device(device))
    found = {"gathered": waits_per_step(f"{sys.argv[1]}/gathered", device, 1)}
    own_data.MAX_GATHERED_RANKS = 1
    found["added"] = waits_per_step(f"{sys.argv[1]}/added", device, 2)
    print(json.dumps(found), flush=True)
    dist.barrier()
    os._exit(0)
