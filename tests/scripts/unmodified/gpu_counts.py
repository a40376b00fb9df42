"""Print the emulator's counts for the median step of a loop that never waits for its GPU."""

import builtins
import ctypes
import itertools
import statistics

import torch

builtins.counts = []  # out of a snapshot's reach


def count():
    ctypes.CDLL(None).emulator_counts(found := (ctypes.c_int64 * 4)())
    builtins.counts.append(list(found))


model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 1)).cuda()
optimizer = torch.optim.AdamW(model.parameters())
for _ in range(150):
    count()
    torch.cuda._sleep(20_000_000)
    loss = model(torch.randn(8, 64, device="cuda")).mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
for totals in zip(*builtins.counts, strict=True):
    print(statistics.median_low(after - before for before, after in itertools.pairwise(totals)))
