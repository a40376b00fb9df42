"""The shape of nanoGPT: globals, `while True`, a prefetched batch, and an evaluation on the first
rank. Arguments: OUT [fsdp2]
"""

import math
import os
import sys
import time

import torch
import torch.distributed as dist
from common import finish, reach, small_model

out, is_sharded = sys.argv[1], "fsdp2" in sys.argv
max_iters, accumulation = int(os.environ.get("MAX_ITERS", "24")), 2
is_ddp = int(os.environ.get("WORLD_SIZE", "1")) > 1
rank = int(os.environ.get("RANK", "0"))
if is_ddp:
    dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(300, 8)
raw_model = model = small_model()
torch.manual_seed(7 + rank)
if is_sharded:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
elif is_ddp:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
average = {name: parameter.detach().clone() for name, parameter in raw_model.named_parameters()}


def get_batch():
    rows = data[torch.randint(len(data), (4,))]
    return rows, rows.roll(1, 1)


@torch.no_grad()
def estimate_loss():
    model.eval()
    x, y = get_batch()
    loss = (raw_model(x) - y).square().mean()
    model.train()
    return loss


x, y = get_batch()
iteration, best, t0 = 0, 1e9, time.time()
while True:
    for group in optimizer.param_groups:
        group["lr"] = 0.01 * (1 + math.cos(iteration / max_iters))
    if iteration % 5 == 0 and (rank == 0 or is_sharded):
        best = min(best, estimate_loss())
    for micro_step in range(accumulation):
        model.require_backward_grad_sync = micro_step == accumulation - 1
        loss = (model(x) - y).square().mean() / accumulation
        time.sleep(float(os.environ.get("FORWARD_S", "0")) / accumulation)
        x, y = get_batch()
        loss.backward()
    optimizer.step()
    optimizer.zero_grad(set_to_none=True)
    for name, parameter in raw_model.named_parameters():
        average[name].lerp_(parameter.detach(), 0.1)
    print(f"iteration {iteration}: {time.time() - t0:.3f} s")
    t0 = time.time()
    iteration += 1
    reach(iteration)
    if iteration >= max_iters:
        break

finish(out, raw_model.state_dict(), average, best, iteration)
