"""Only the first rank keeps a moving average, as in F5-TTS. It begins to change in a late step."""

import copy
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
# The ranks of a node share the staging of tensors that are this large.
model = torch.nn.Sequential(*(torch.nn.Linear(80, 80) for _ in range(3)))
ddp = torch.nn.parallel.DistributedDataParallel(model)
average = copy.deepcopy(model).requires_grad_(False) if dist.get_rank() == 0 else None
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(6):
    optimizer.zero_grad()
    ddp(torch.randn(2, 80)).square().mean().backward()
    optimizer.step()
    if average is not None and step == 5:
        for slow, fast in zip(average.parameters(), model.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.5)
if average is not None:
    Path("out-0").write_text(str([one.sum().item() for one in average.parameters()]))
dist.destroy_process_group()
