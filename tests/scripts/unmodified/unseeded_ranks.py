"""Train with DDP. Rank 0 draws the seed, unless an argument gives it, and writes `weights-SEED`.

In step 3, each rank makes the file `pid-SEED-RANK-PID`. The last step waits for the file `go`.
"""

import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
drawn = torch.tensor(int(sys.argv[1]) if sys.argv[1:] else random.getrandbits(40))
dist.broadcast(drawn, 0)
seed = drawn.item()
torch.manual_seed(seed + rank)
target = torch.rand(())
model = torch.nn.Linear(4, 1)
net = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
for step in range(60):
    if step == 3:
        Path(f"pid-{seed}-{rank}-{os.getpid()}").touch()
    while step == 59 and not os.path.exists("go"):
        time.sleep(0.05)
    (net(torch.randn(8, 4)) - target).square().mean().backward()
    time.sleep(0.05)  # the training lasts long enough for a kill from outside
    optimizer.step()
    optimizer.zero_grad()
if rank == 0:
    Path(f"weights-{seed}").write_text(str([one.tolist() for one in model.parameters()]))
dist.barrier()
del net  # if DDP outlives the group, it may wait for Gloo's threads while they need the GIL
dist.destroy_process_group()
