"""Save and resume a loop built from torchtitan's components with unbroken's `Checkpointer`.

    torchrun --nproc-per-node 2 examples/train_torchtitan.py checkpoints

With torchtitan's Trainer, set `config.checkpointer = Checkpointer.Config(interval=500)` in your
config function.
"""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torchtitan.components.optim import AdamW, LRSchedulersContainer, OptimizersContainer

from unbroken.integrations.torchtitan import Checkpointer

STEPS = 12
CONFIG = Checkpointer.Config(interval=2, keep_latest_k=3, last_save_model_only=False)


class Samples:
    """An endless stream, in which the ranks take turns."""

    position = 0

    def next_batch(self) -> torch.Tensor:
        self.position += 1
        seed = self.position * dist.get_world_size() + dist.get_rank()
        return torch.randn(8, 8, generator=torch.Generator().manual_seed(seed))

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
    adamw = AdamW.Config(pattern=".*", lr=1e-2, fused=False)
    optimizers = OptimizersContainer.Config(optimizers=[adamw]).build(model_parts=[model])
    schedulers = LRSchedulersContainer.Config(warmup_steps=5).build(
        optimizers=optimizers, training_steps=STEPS
    )
    samples, train = Samples(), TrainState()
    manager = config.build(
        model_parts=[model],
        optimizers=optimizers,
        lr_schedulers=schedulers,
        ema=None,
        extra_states={"train_state": train, "dataloader": samples},
        sd_adapter=None,
        base_folder=folder,
    )

    manager.load()
    while train.step < STEPS:
        train.step += 1
        x = samples.next_batch()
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


if __name__ == "__main__":
    main(sys.argv[1], CONFIG)
