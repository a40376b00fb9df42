"""DDP with a communication hook that has state: `powersgd`, `own` or `local`."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from sitecustomize import reach
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager


def round_with_feedback(residuals, bucket):
    exact = bucket.buffer() + residuals.get(bucket.index(), 0)
    rounded = exact.round(decimals=2)
    residuals[bucket.index()] = exact - rounded
    return dist.all_reduce(rounded, async_op=True).get_future().then(lambda done: done.value()[0])


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
layers = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 16))
model = torch.nn.parallel.DistributedDataParallel(layers)
averager = None
if sys.argv[1] == "powersgd":
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=4)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
elif sys.argv[1] == "own":
    model.register_comm_hook({}, round_with_feedback)
else:
    state = post_localSGD_hook.PostLocalSGDState(None, None, 4, post_local_gradient_allreduce=False)
    model.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
    averager = PeriodicModelAverager(period=3, warmup_steps=4)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for step in range(1, 21):
    model(torch.randn(4, 16)).square().mean().backward()
    reach("step", step)
    optimizer.step()
    if averager is not None:
        averager.average_parameters(model.parameters())
    optimizer.zero_grad()
if dist.get_rank() == 0:
    Path("weights").write_text(str(layers[0].weight.tolist()))
dist.barrier()
dist.destroy_process_group()
