"""A training that changes few of its weights, for tests of incremental checkpoints."""

from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import unbroken
from tests.rigs.tiny_run import commits


class Net(nn.Module):
    """A backbone that is not trained, an embedding of which few rows are used, and a head."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(4000, 32)
        self.backbone = nn.Linear(32, 1500).requires_grad_(False)
        self.head = nn.Linear(1500, 40)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(torch.tanh(self.backbone(self.table(x).mean(1))))


def train(directory: Path, steps: int, **options: object) -> str:
    """The rest of a run up to `steps`; the root of its last checkpoint."""
    torch.manual_seed(3)
    model = Net()
    words = torch.randint(200, (256, 6), generator=torch.Generator().manual_seed(1))
    run = unbroken.Run(
        directory,
        model=model,
        optimizer=torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-4),
        data=unbroken.Batches(TensorDataset(words, words[:, 0] % 40), global_batch=8, seed=1),
        lose_at_most="1 steps",
        units=2,
        total_steps=steps,
        keep=100,
        **options,  # type: ignore[arg-type]
    )
    for batch in run:
        for micro in batch:
            micro.backward(nn.functional.cross_entropy(run.model(micro.x), micro.y))
        run.step()
        run.save(wait=True)
    return commits(directory)[-1].state_root
