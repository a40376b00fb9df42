"""Each rank trains its own model. `sys.argv[2]` more steps go to each further rank."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.algorithms.model_averaging.averagers
from common import reach

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
num_more = int(sys.argv[2]) * rank


def update():
    optimizer.zero_grad()
    model(torch.randn(2)).square().sum().backward()
    optimizer.step()
    reach(int(optimizer.state[model.bias]["step"]))


if sys.argv[1] == "independent":
    for _ in range(12 + num_more):
        update()
        torch.ones(1).broadcast_to(2)  # no collective, whatever its name
elif sys.argv[1] == "in step":
    average = torch.distributed.algorithms.model_averaging.averagers.PeriodicModelAverager(1)
    num_steps = 0
    while num_steps < 12:
        for _ in range(4 + num_more):  # the epochs end at different steps
            update()
            average.average_parameters(model.parameters())
            num_steps += 1
            if num_steps == 12:
                break
else:
    for round_ in range(3):
        sits_out = sys.argv[1] == "sampled" and round_ == rank
        for _ in range(0 if sits_out else 4 + num_more * round_):
            update()
        for parameter in model.parameters():
            dist.all_reduce(parameter.data.div_(3))
Path(f"out-{rank}").write_text(str([one.tolist() for one in model.parameters()]))
dist.barrier()
dist.destroy_process_group()
