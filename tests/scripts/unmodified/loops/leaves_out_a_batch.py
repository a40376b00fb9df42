"""A DDP loop in which rank 1 leaves out a batch after "out of memory", if the file `fault` exists.

It removes that file, so the fault passes.
"""

import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(120, 5)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=4, sampler=sampler)
for epoch in range(3):
    sampler.set_epoch(epoch)
    for index, batch in enumerate(loader):
        try:
            if (dist.get_rank(), epoch, index) == (1, 1, 2) and os.path.exists("fault"):
                os.system("rm fault")
                raise torch.OutOfMemoryError("CUDA out of memory")
            loss = (model(batch[:, :4]) - batch[:, 4:]).square().mean()
        except torch.OutOfMemoryError:
            continue
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    dist.barrier()
if dist.get_rank() == 0:
    Path("weights").write_text(str([parameter.tolist() for parameter in model.parameters()]))
dist.destroy_process_group()
