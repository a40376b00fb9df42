"""A plain PyTorch loop with five lines changed.

It takes about half a minute: kill it at any time, and start it again.

python examples/train_follow.py runs/spirals [EPOCHS]
unbroken certify runs/spirals
"""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import unbroken  # added

torch.manual_seed(0)
labels, angles = torch.arange(16384) % 2, torch.rand(16384) * 3 * torch.pi
points = torch.stack([angles.cos(), angles.sin()], dim=1) * (angles * (0.5 - labels))[
    :, None
] + 0.2 * torch.randn(16384, 2)
loader = DataLoader(TensorDataset(points, labels), batch_size=64, shuffle=True)
model = nn.Sequential(
    nn.Linear(2, 256), nn.GELU(), nn.Dropout(0.1), nn.Linear(256, 256), nn.GELU(), nn.Linear(256, 2)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=10, gamma=0.5)

# Added.
run = unbroken.follow(
    sys.argv[1],
    model=model,
    optimizer=optimizer,
    scheduler=scheduler,
    loader=loader,
    lose_at_most="1s",
)
for epoch in run.epochs(int(sys.argv[2]) if sys.argv[2:] else 40):  # was: range(...)
    for x, y in run.batches():  # was: loader
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        run.step(loss)  # added
    scheduler.step()
    print(f"epoch {epoch} loss {loss.item():.4f}", flush=True)

print(f"training accuracy {(model.eval()(points).argmax(1) == labels).float().mean():.1%}")
