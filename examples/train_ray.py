"""A Ray Train job with `unbroken.follow` in its workers.

Kill a worker at any time: Ray restarts them all, and training continues.

python examples/train_ray.py runs/ray [EPOCHS]
unbroken certify runs/ray
"""

import os
import sys

import ray.train
import torch
from ray.train.torch import TorchTrainer, prepare_data_loader, prepare_model
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import unbroken  # added


def train(config: dict) -> None:
    """What each worker runs, at the first start and after every restart."""
    torch.manual_seed(0)
    points = torch.randn(2048, 2)
    loader = prepare_data_loader(
        DataLoader(TensorDataset(points, (points.prod(1) > 0).long()), batch_size=64, shuffle=True)
    )
    model = prepare_model(
        nn.Sequential(nn.Linear(2, 64), nn.GELU(), nn.Dropout(0.1), nn.Linear(64, 2))
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)

    # Added.
    run = unbroken.follow(
        config["folder"], model=model, optimizer=optimizer, loader=loader, lose_at_most="10 steps"
    )
    for epoch in run.epochs(config["epochs"]):  # was: range(...)
        loader.sampler.set_epoch(epoch)
        for x, y in run.batches():  # was: loader
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x), y)
            loss.backward()
            optimizer.step()
            run.step(loss)  # added
        if ray.train.get_context().get_world_rank() == 0:
            print(f"epoch {epoch} loss {run.loss:.4f}", flush=True)


if __name__ == "__main__":
    TorchTrainer(
        train,
        # Ray changes the workers' working directory, so the folder must be absolute.
        train_loop_config={
            "folder": os.path.abspath(sys.argv[1]),
            "epochs": int(sys.argv[2]) if sys.argv[2:] else 200,
        },
        scaling_config=ray.train.ScalingConfig(num_workers=2, use_gpu=torch.cuda.is_available()),
        run_config=ray.train.RunConfig(failure_config=ray.train.FailureConfig(max_failures=10)),
    ).fit()
