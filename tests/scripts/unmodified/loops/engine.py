"""The part of `epoch_loop.py` that is a module of its own."""

import torch
from common import reach


class Meter:
    def __init__(self):
        self.total, self.count = 0.0, 0

    def update(self, value):
        self.total += value
        self.count += 1


class Prefetcher:
    """Fetches one batch ahead, and draws random numbers for it."""

    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        ahead = None
        for batch in self.loader:
            batch.add_(0.01 * torch.randn(8))
            if ahead is not None:
                yield ahead
            ahead = batch
        yield ahead


def train_one_epoch(epoch, model, loader, optimizer, framework, average):
    model.train()
    losses = Meter()
    num_updates = epoch * len(loader)
    for index, batch in enumerate(loader):
        loss = (model(batch) - batch.roll(1, 1)).square().mean() * (1 + index / 10)
        if framework is None:
            loss.backward()
        else:
            framework.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        losses.update(loss.item())
        num_updates += 1
        for mean, parameter in (
            zip(average.parameters(), model.parameters(), strict=True) if average else ()
        ):
            mean.data.lerp_(parameter.data, 1 / num_updates)
        reach(num_updates)
    return losses.total / losses.count


@torch.no_grad()
def evaluate(model, loader):
    model.eval()
    return sum(model(batch).square().mean().item() for batch in loader)
