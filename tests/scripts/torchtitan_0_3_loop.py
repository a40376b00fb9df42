"""examples/train_torchtitan.py, with the components of torchtitan 0.3."""

from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.components.optimizer import LRSchedulersContainer, default_adamw

from unbroken.integrations.torchtitan import Checkpointer

STEPS = 12


class Samples(torch.utils.data.IterableDataset):
    """An endless stream. torchtitan's loader saves each rank's position through `state_dict`."""

    position = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        while True:
            self.position += 1
            yield torch.randn(
                8,
                generator=torch.Generator().manual_seed(
                    self.position * dist.get_world_size() + dist.get_rank()
                ),
            )

    def state_dict(self) -> dict:
        return {"position": self.position}

    def load_state_dict(self, state: dict) -> None:
        self.position = state["position"]


class TrainState:
    """The step counter, as in torchtitan's Trainer."""

    step = 0

    def state_dict(self) -> dict:
        return {"step": self.step}

    def load_state_dict(self, state: dict) -> None:
        self.step = state["step"]


def main(folder: str, config: Checkpointer.Config) -> nn.Module:
    """Resume from `folder`, train up to STEPS and print the losses."""
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 63), nn.GELU(), nn.Linear(63, 1))
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizers = default_adamw(lr=1e-2).build(model_parts=[model])
    schedulers = LRSchedulersContainer.Config(warmup_steps=5).build(
        optimizers=optimizers, training_steps=STEPS
    )
    loader = ParallelAwareDataloader(
        Samples(), dist.get_rank(), dist.get_world_size(), batch_size=8
    )
    parts = {
        "dataloader": loader,
        "model_parts": [model],
        "optimizers": optimizers,
        "lr_schedulers": schedulers,
    }
    train = TrainState()
    manager = config.build(
        **parts, states={"train_state": train}, sd_adapter=None, base_folder=folder
    )

    manager.load()
    samples = iter(loader)
    while train.step < STEPS:
        train.step += 1
        x = next(samples)
        loss = (model(x) - x.sum(1, keepdim=True).sin()).square().mean()
        optimizers.zero_grad()
        loss.backward()
        optimizers.step()
        schedulers.step()
        if dist.get_rank() == 0:
            print(f"step {train.step} loss {loss.item():.4f}", flush=True)
        manager.save(train.step, last_step=train.step == STEPS)
    manager.close()
    return model
