"""The plain loop of `bench.recovery.twin`. It knows nothing of unbroken, and never ends."""

import os
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

STEP_S = 0.25
"""Each step sleeps this long, which simulates an accelerator."""

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(512, 512), torch.nn.Tanh(), torch.nn.Linear(512, 512))
optimizer = torch.optim.AdamW(model.parameters())
loader = DataLoader(TensorDataset(torch.randn(4096, 512)), 2, shuffle=True)
for _ in range(10**6):
    for (batch,) in loader:
        loss = (model(batch) - batch.roll(1, 1)).square().mean()
        time.sleep(STEP_S)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print(os.getpid(), flush=True)
