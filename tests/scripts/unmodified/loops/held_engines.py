"""A policy and a frozen reference, each a module that holds a DeepSpeed engine.

Arguments: OUT STAGE
"""

import sys

import deepspeed
import torch
import torch.distributed as dist
from common import Noisy, finish, reach, small_model
from torch.utils.data import DataLoader, DistributedSampler


class Policy(torch.nn.Module):
    """It has state of its own beside the engine."""

    def __init__(self, stage, is_trained):
        super().__init__()
        model = small_model()
        config = {
            "train_micro_batch_size_per_gpu": 4,
            "bf16": {"enabled": True},
            "zero_optimization": {"stage": stage},
        }
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01) if is_trained else None
        self.engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
        self.register_buffer("mean", torch.zeros(8))

    def forward(self, batch):
        self.mean.lerp_(batch.mean(0), 0.1)
        return self.engine((batch - self.mean).bfloat16()).float()


def main(out, stage):
    torch.manual_seed(0)
    dist.init_process_group("gloo")
    policy = Policy(stage, is_trained=True)
    reference = Policy(3 if stage == 3 else 0, is_trained=False).eval()
    data = Noisy(32 * dist.get_world_size())
    sampler = DistributedSampler(data)
    loader = DataLoader(data, 4, sampler=sampler)
    history = []
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for batch in loader:
            with torch.no_grad():
                target = reference(batch)
            loss = (policy(batch) - target).square().mean()
            policy.engine.backward(loss)
            policy.engine.step()
            history.append(loss.item())
            reach(len(history))
    finish(out, [getattr(one, "ds_tensor", one).float() for one in policy.parameters()], history)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
