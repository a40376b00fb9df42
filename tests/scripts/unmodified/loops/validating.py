"""Validates, logs and saves after each epoch. With `hidden`, the log depends on unseen state."""

import colorsys
import os
import sys
import time

import torch

os.mkdir("out")
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
colorsys.num_validations = 0
for epoch in range(1000):
    for batch in torch.utils.data.DataLoader(torch.randn(12, 4), 2):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    colorsys.num_validations += "hidden" in sys.argv
    score = model.eval()(torch.ones(4)).sum().item() + colorsys.num_validations
    with open("out/log.txt", "a") as log:
        print(f"epoch {epoch}, score {score}, time {time.perf_counter()}", file=log)
    torch.save(model.state_dict(), "last.pt")
