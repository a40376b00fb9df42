"""Train a WGAN with two optimizers, which `run.update()` combines into one step.

    python examples/train_gan.py runs/gan
    unbroken run --nproc-per-node 3 examples/train_gan.py runs/gan

The critic is updated at every step, with a gradient penalty, and the generator at every second
step.
"""

import os
import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

import unbroken


def ring(num: int) -> TensorDataset:
    """Points [num, 2] on a noisy circle."""
    rng = torch.Generator().manual_seed(1)
    angle = torch.rand(num, generator=rng) * 2 * torch.pi
    return TensorDataset(
        torch.stack([angle.cos(), angle.sin()], dim=1) + 0.02 * torch.randn(num, 2, generator=rng)
    )


def penalty(critic: nn.Module, real: torch.Tensor, fake: torch.Tensor) -> torch.Tensor:
    """Return the gradient penalty at points between real and generated ones."""
    between = torch.lerp(fake, real, torch.rand(len(real), 1)).requires_grad_()
    (slope,) = torch.autograd.grad(critic(between).sum(), between, create_graph=True)
    return (slope.norm(dim=1) - 1).square().mean()


torch.manual_seed(0)
generator = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 2))
critic = nn.Sequential(
    nn.Linear(2, 64), nn.LeakyReLU(0.2), nn.Linear(64, 64), nn.LeakyReLU(0.2), nn.Linear(64, 1)
)
optimizers = {
    name: torch.optim.Adam(m.parameters(), lr=1e-3, betas=(0.5, 0.9))
    for name, m in (("generator", generator), ("critic", critic))
}

run = unbroken.Run(
    sys.argv[1],
    model={"generator": generator, "critic": critic},
    optimizer=optimizers,
    data=unbroken.Batches(ring(4096), global_batch=64, seed=7),
    lose_at_most="5 steps",
    total_steps=40,
    units=4,
)
is_main = os.environ.get("RANK", "0") == "0"
for batch in run:
    with run.update() as update:
        for micro in batch:
            fake = generator(torch.randn(len(micro.x), 8)).detach()
            micro.backward(
                critic(fake).mean() - critic(micro.x).mean() + 10 * penalty(critic, micro.x, fake)
            )
        update.reduce()  # .grad: the gradient of the whole step, on every rank
        optimizers["critic"].step()
        if batch.step % 2 == 0:
            for micro in batch:  # the same units again, with other random numbers
                micro.backward(-critic(generator(torch.randn(len(micro.x), 8))).mean())
            update.reduce()
            nn.utils.clip_grad_norm_(generator.parameters(), 1.0)
            optimizers["generator"].step()
    if is_main and run.completed % 10 == 0:
        print(f"step {run.completed} loss {run.loss:.4f}", flush=True)

if is_main:
    radius = generator.eval()(torch.randn(1024, 8)).norm(dim=1).mean()
    print(f"mean radius of generated points {radius:.2f} (real points: 1.00)")
