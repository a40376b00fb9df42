"""Training set-ups that exist only on accelerators, for `device_job.py`.

Each function builds one, as a user's script would.
"""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

WIDTH, BATCH = 512, 16


@dataclass
class Script:
    model: nn.Module
    optimizer: torch.optim.Optimizer
    start_epoch: Callable[[], Any] = lambda: None
    is_replayed: bool = False

    def step(self, x: torch.Tensor) -> torch.Tensor:
        self.optimizer.zero_grad()
        loss = self.forward(x).float().square().mean()
        loss.backward()
        self.optimizer.step()
        return loss.detach()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.model(x)


@dataclass
class Situation:
    """`ranks` is the most that it uses. `needs` names a package, or "cuda"."""

    build: Callable[[torch.device], Script]
    ranks: int = 1
    needs: tuple[str, ...] = ()

    def missing(self, kind: str) -> list[str]:
        if "triton" in self.needs and "CUDA_EMULATOR_DIR" in os.environ:
            return ["a real GPU"]
        return [
            name
            for name in self.needs
            if (kind != name if name == "cuda" else importlib.util.find_spec(name) is None)
        ]


def layers(device: torch.device, linear: Any = nn.Linear, depth: int = 3) -> nn.Sequential:
    return nn.Sequential(*(linear(WIDTH, WIDTH) for _ in range(depth)), nn.Dropout(0.1)).to(device)


def ddp(device: torch.device) -> Script:
    """A frozen base as in LoRA, batch statistics, and start-of-epoch code that writes a small
    tensor.
    """
    model = nn.Sequential(
        layers(device, depth=4).requires_grad_(False),
        nn.BatchNorm1d(WIDTH),
        layers(device, depth=8),
    ).to(device)
    wrapped = (
        DistributedDataParallel(model, device_ids=[device.index])
        if torch.distributed.is_initialized()
        else model
    )
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], foreach=False)
    return Script(wrapped, optimizer, lambda: model[1].bias.data.mul_(0.5))


def offload(device: torch.device) -> Script:
    """FSDP2 with its shards in host memory, and start-of-epoch code that writes a large one."""
    model = layers(device)
    for module in (*model[:-1], model):
        fully_shard(module, offload_policy=CPUOffloadPolicy())
    return Script(
        model, torch.optim.AdamW(model.parameters()), lambda: model[0].weight.data.mul_(0.5)
    )


def float8(device: torch.device) -> Script:
    from torchao.float8 import Float8LinearConfig, convert_to_float8_training

    config = Float8LinearConfig(
        emulate=torch.cuda.get_device_capability(device) < (8, 9),
        enable_fsdp_float8_all_gather=True,
    )
    model = fully_shard(convert_to_float8_training(layers(device), config=config))
    return Script(model, torch.optim.AdamW(model.parameters()))


def transformer_engine(device: torch.device) -> Script:
    import transformer_engine.pytorch as te
    from transformer_engine.common.recipe import DelayedScaling

    class Scaled(Script):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            with te.fp8_autocast(fp8_recipe=DelayedScaling()):
                return self.model(x)

    model = layers(device, te.Linear)
    return Scaled(model, torch.optim.AdamW(model.parameters()))


def torchao_8bit(device: torch.device) -> Script:
    from torchao.optim import AdamW8bit

    model = layers(device)
    return Script(model, AdamW8bit(model.parameters()))


def bitsandbytes_paged(device: torch.device) -> Script:
    from bitsandbytes.optim import PagedAdamW8bit

    model = layers(device)
    return Script(model, PagedAdamW8bit(model.parameters()))


def cuda_graph(device: torch.device) -> Script:
    """The whole step is captured before the run opens, so the restore must keep every address."""
    model = layers(device)[:-1]
    script = Script(model, torch.optim.AdamW(model.parameters(), capturable=True), is_replayed=True)
    static, graph, side = (
        torch.zeros(BATCH, WIDTH, device=device),
        torch.cuda.CUDAGraph(),
        torch.cuda.Stream(),
    )
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        for _ in range(3):
            script.step(static)
    torch.cuda.current_stream().wait_stream(side)
    script.optimizer.zero_grad()
    with torch.cuda.graph(graph):
        loss = script.step(static)

    def replay(x: torch.Tensor) -> torch.Tensor:
        static.copy_(x)
        graph.replay()
        return loss.clone()

    script.step = replay
    return script


def compiled(device: torch.device) -> Script:
    model = torch.compile(layers(device)[:-1], mode="reduce-overhead")
    return Script(model, torch.optim.AdamW(model.parameters()))


SITUATIONS = {
    "ddp": Situation(ddp, ranks=3),
    "offload": Situation(offload, ranks=2),
    "float8": Situation(float8, ranks=2, needs=("cuda", "torchao")),
    "transformer_engine": Situation(transformer_engine, needs=("cuda", "transformer_engine")),
    "torchao_8bit": Situation(torchao_8bit, needs=("cuda", "torchao")),
    "bitsandbytes_paged": Situation(bitsandbytes_paged, needs=("cuda", "bitsandbytes")),
    "cuda_graph": Situation(cuda_graph, needs=("cuda",)),
    "compiled": Situation(compiled, needs=("cuda", "triton")),
}
