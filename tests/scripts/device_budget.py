"""A loop on the stand-in that knows nothing of unbroken, and whose own device memory is constant.

Rank 1 dies once.

In each step, rank 0 prints what others have done on its device since the last: their collectives,
and the peak of their tensors.
"""

import json
import os
import signal
import time

import torch
import torch.distributed as dist
from torch import nn

STEPS, KILLED_IN = 12, 9


def report(step, own_bytes):
    import standin.collectives

    log = standin.collectives.log
    foreign = [entry for entry in log if entry[0] != id(dist.group.WORLD)]
    line = {
        "step": step,
        "pid": os.getpid(),
        "collectives": foreign,
        "peak_bytes": torch.standin.max_memory_allocated() - own_bytes,
    }
    log.clear()
    torch.standin.reset_peak_memory_stats()
    if dist.get_rank() == 0:
        print("budget", json.dumps(line), flush=True)
    if (step, dist.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (KILLED_IN, 1, "0"):
        while os.access("hold", os.F_OK):
            time.sleep(0.1)
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.5)


def main():
    torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("standin_gloo")
    torch.manual_seed(0)
    model = nn.Linear(4, 4, bias=False).to("standin")
    # Each is larger than the budget, so no whole copy of one goes unnoticed.
    model.transposed = nn.Parameter(torch.ones(4100, 4100, device="standin").t())
    model.frozen = nn.Parameter(torch.ones(4100, 4100, device="standin"), requires_grad=False)
    optimizer = torch.optim.SGD([model.weight, model.transposed], lr=0.1)
    own_bytes = torch.standin.memory_allocated()
    for step in range(1, STEPS + 1):
        report(step, own_bytes)
        model(torch.randn(2, 4).to("standin")).sum().backward()
        dist.all_reduce(model.weight.grad)
        optimizer.step()
        optimizer.zero_grad()


if __name__ == "__main__":
    main()
