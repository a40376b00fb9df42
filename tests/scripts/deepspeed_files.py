"""How tests/golden/deepspeed was made, by deepspeed 0.20.3 on 3 ranks: python
tests/scripts/deepspeed_files.py OUT

What stands in `trained.safetensors` is what DeepSpeed itself says of the parameters at the moment
of the save.
"""

from __future__ import annotations

import argparse
import os
import socket
import sys
from typing import Any

import torch
from torch import nn

NUM_RANKS = 3


class Net(nn.Module):
    """Sizes that three ranks do not divide, a frozen parameter, a buffer, a tied weight."""

    def __init__(self) -> None:
        super().__init__()
        self.inp, self.norm = nn.Linear(5, 7), nn.LayerNorm(7)
        self.register_buffer("seen", torch.zeros(3))
        self.frozen = nn.Parameter(torch.arange(11.0) / 10, requires_grad=False)
        self.mid, self.out, self.tied = (
            nn.Linear(7, 5, bias=False),
            nn.Linear(5, 7, bias=False),
            nn.Linear(5, 7, bias=False),
        )
        self.tied.weight = self.out.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.seen += 1
        hidden = self.out(self.mid(self.norm(self.inp(x))))
        return self.tied(hidden[:, :5] * self.frozen[0]) + self.frozen[:7]


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    """Two groups, as most scripts have them."""
    trained = [p for p in model.parameters() if p.requires_grad]
    matrices, vectors = [p for p in trained if p.dim() > 1], [p for p in trained if p.dim() == 1]
    return torch.optim.AdamW(
        [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}],
        lr=1e-2,
    )


def train(stage: int, out: str) -> None:
    """Three steps and a save, on this rank."""
    import deepspeed
    from safetensors.torch import save_file

    torch.manual_seed(0)
    model = Net()
    half = {"bf16": {"enabled": stage > 0}, "zero_allow_untested_optimizer": True}
    config = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": {"stage": stage}, **half}
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer_of(model), config=config)
    for step in range(3):
        torch.manual_seed(step * 10 + engine.global_rank)
        x = torch.randn(4, 5, dtype=torch.bfloat16 if stage else torch.float32)
        engine.backward(engine(x).float().square().mean())
        engine.step()
    engine.save_checkpoint(out, client_state={"epoch": 2, "args": argparse.Namespace(a=1)})
    if stage == 3:
        told: dict[str, Any] = {}
        for name, parameter in model.named_parameters():
            if parameter.requires_grad:
                told[name] = deepspeed.utils.safe_get_full_fp32_param(parameter).clone()
                for key in ("exp_avg", "exp_avg_sq"):
                    told[f"{name}/{key}"] = deepspeed.utils.safe_get_full_optimizer_state(
                        parameter, key
                    ).clone()
        if engine.global_rank == 0:
            save_file(told, os.path.join(out, "..", "trained.safetensors"))


def main(out: str) -> None:
    """Every stage with processes of its own."""
    os.environ |= {"DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": "1"}
    for stage in (0, 2, 3):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = str(free.getsockname()[1])
        ranks = []
        for rank in map(str, range(NUM_RANKS)):
            ranks.append(os.fork())
            if not ranks[-1]:
                world = {
                    "WORLD_SIZE": str(NUM_RANKS),
                    "LOCAL_WORLD_SIZE": str(NUM_RANKS),
                    "MASTER_ADDR": "127.0.0.1",
                    "MASTER_PORT": port,
                }
                os.environ |= {"RANK": rank, "LOCAL_RANK": rank, **world}
                train(stage, os.path.join(out, f"zero{stage}"))
                os._exit(0)
        assert all(os.waitpid(pid, 0)[1] == 0 for pid in ranks)


if __name__ == "__main__":
    main(sys.argv[1])
