"""Save and resume a DeepSpeed ZeRO-2 job with unbroken's `save_checkpoint` and `load_checkpoint`.

    torchrun --nproc-per-node 2 examples/train_deepspeed.py checkpoints
    unbroken run --nproc-per-node 2 examples/train_deepspeed.py checkpoints --memory
        # with memory snapshots

On CPU, set DS_ACCELERATOR=cpu. `unbroken ls checkpoints` lists the checkpoints, and
`unbroken verify` checks them.
"""

import sys

import deepspeed
import torch
from torch import nn

from unbroken.integrations.deepspeed import load_checkpoint, save_checkpoint

STEPS = 12
CONFIG = {
    "train_micro_batch_size_per_gpu": 8,
    "optimizer": {"type": "AdamW", "params": {"lr": 1e-2, "torch_adam": True}},
    "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 5}},
    "zero_optimization": {"stage": 2},
    "bf16": {"enabled": True},
}


def main(folder: str, config: dict, memory: bool = False) -> deepspeed.DeepSpeedEngine:
    """Resume from `folder`, train up to STEPS and print the losses."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 63), nn.GELU(), nn.Linear(63, 1))
    engine, *_ = deepspeed.initialize(
        model=model, model_parameters=model.parameters(), config=config
    )
    load_checkpoint(engine, folder, memory=memory)

    while engine.global_steps < STEPS:
        data = torch.Generator().manual_seed(1000 * engine.global_steps + engine.global_rank)
        x = torch.randn(8, 8, generator=data).to(engine.device)
        loss = (engine(x.bfloat16()).float() - x.sum(1, keepdim=True).sin()).square().mean()
        engine.backward(loss)
        engine.step()
        if engine.global_rank == 0:
            print(f"step {engine.global_steps} loss {loss.item():.4f}", flush=True)
        if engine.global_steps % 2 == 0:
            save_checkpoint(engine, folder, memory=memory)
    return engine


if __name__ == "__main__":
    main(sys.argv[1], CONFIG, memory="--memory" in sys.argv)
