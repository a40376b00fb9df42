"""A DDP loop beside 576 MiB of frozen weights, which all ranks sometimes write through `.data`.

Rank 1 is killed once, after the update of the step in KILLED_AFTER, so that no rescue is possible.
"""

import hashlib
import os
import signal
import time

import torch
import torch.distributed as dist
from torch import nn

STEPS, WRITTEN_IN = 14, (5, 8)


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Linear(4, 4)
    frozen = [nn.Parameter(torch.zeros(16 << 20), requires_grad=False) for _ in range(9)]
    model.teacher = nn.ParameterList(frozen)
    optimizer = torch.optim.AdamW([model.weight, model.bias])
    for step in range(1, STEPS + 1):
        time.sleep(1)
        target = sum(one[12345] for one in model.teacher)
        (model(torch.randn(2, 4)) - target).square().sum().backward()
        for one in (model.weight, model.bias):
            dist.all_reduce(one.grad)
        optimizer.step()
        optimizer.zero_grad()
        if step in WRITTEN_IN:
            model.teacher[step].data[12345] += 1
        place = (str(step), os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"])
        if place == (os.environ.get("KILLED_AFTER"), "1", "0"):
            os.kill(os.getpid(), signal.SIGKILL)
    if dist.get_rank() == 0:
        print("weights", hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest())


if __name__ == "__main__":
    main()
