"""A loop for `--loops` in which every 50th step is a meeting: `short_steps_on_ranks.py EVENT`.

`slow` makes the steps overdue from step 70 on, where rank 1 also gets SIGTERM. With `save`, rank 0
saves the model there. It also writes a log and a status at every step.
"""

import os
import signal
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from tests.rigs.short_steps import meet_every
from tests.rigs.waiting import wait_until
from unbroken.training.own_loops import step_queue
from unbroken.training.session import checkpointer
from unbroken.training.session.session import _open_sessions

EVENT_STEP = 70

meet_every(pytest.MonkeyPatch(), 50)
checkpointer.OWN_SAVE_GAP_S = 0


def is_idle():
    (session,) = _open_sessions.values()
    session.context.connections.link.poll()
    return not session.checkpointer.snapshots.slots.is_writing()


def slow():
    step_queue.OVERDUE_S = 0
    if rank == 1:
        signal.raise_signal(signal.SIGTERM)


def save():
    wait_until(is_idle, "step 0 is written")
    if rank == 0:
        torch.save(model.state_dict(), "out/partial")
        os.replace("out/partial", "out/last")


dist.init_process_group("gloo")
rank = dist.get_rank()
os.makedirs("out", exist_ok=True)
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 201):
    loss = model(torch.full((2, 64), rank + 1.0)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    with open(f"out/steps-{rank}.log", "a") as log:
        print(step, file=log)
    Path(f"out/status-{rank}.pkl").write_bytes(step.to_bytes(4, "big"))
    if step == EVENT_STEP:
        {"slow": slow, "save": save}[sys.argv[1]]()
dist.destroy_process_group()
