"""A `Run` that dies twice, and prints when."""

import os
import signal
import sys
import time

import torch

import unbroken

rank, attempt = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])


def mark(name):
    if rank == 0:
        print(name, time.monotonic(), flush=True)


time.sleep(1 if attempt else 0)  # makes an outage long against the jitter of a step
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
data = unbroken.Batches(
    torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randn(64, 1)), global_batch=8
)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = unbroken.Run(
    sys.argv[1], model=model, optimizer=optimizer, data=data, total_steps=30, lose_at_most="5 steps"
)
first = run.completed + 1
for batch in run:
    if (attempt, batch.step, rank) in ((0, 9, 0), (1, 19, 0)):
        mark("killed")
        os.kill(os.getpid(), signal.SIGKILL)
    for micro in batch:
        micro.backward((model(micro.x) - micro.y).square().mean())
    run.step()
    if attempt and batch.step == first:
        mark("resumed")
    if batch.step == 22:
        with run.eval():
            time.sleep(0.2)
mark("ended")
