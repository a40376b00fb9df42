"""A stage of a pipeline on each of two ranks, saved by `dcp.save` and gone on from where the model
is cut elsewhere.

argv: folder. Each rank prints digests of its parameters by name: without an interruption, and after
one.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

from unbroken.integrations.dcp import StorageReader, StorageWriter

# By the parameter's name: each rank has an optimizer of other parameters.
FLAT = StateDictOptions(flatten_optimizer_state_dict=True)


class Job:
    """The stage of this rank: layers before `cut` on rank 0, the others on rank 1."""

    def __init__(self, seed: int, cut: int) -> None:
        torch.manual_seed(seed)
        layers = [
            ("0", nn.Linear(8, 16)),
            ("1", nn.GELU()),
            ("2", nn.Linear(16, 16)),
            ("3", nn.GELU()),
            ("4", nn.Linear(16, 8)),
        ]
        self.rank = dist.get_rank()
        self.stage = nn.Sequential()
        for name, layer in layers[cut:] if self.rank else layers[:cut]:
            self.stage.add_module(name, layer)
        self.optimizer = torch.optim.AdamW(self.stage.parameters(), lr=1e-2)
        stage = PipelineStage(self.stage, self.rank, 2, torch.device("cpu"))
        self.schedule = ScheduleGPipe(stage, 4, loss_fn=nn.functional.mse_loss)

    def train(self, steps: Iterable[int]) -> None:
        for step in steps:
            x = torch.randn(16, 8, generator=torch.Generator().manual_seed(step))
            self.schedule.step(target=x.sin()) if self.rank else self.schedule.step(x)
            self.optimizer.step()
            self.optimizer.zero_grad()

    def state(self) -> dict[str, Any]:
        model, optimizer = get_state_dict(self.stage, self.optimizer, options=FLAT)
        return {"model": model, "optimizer": optimizer}

    def load(self, reader: StorageReader) -> None:
        state = self.state()
        dcp.load(state, storage_reader=reader)
        set_state_dict(
            self.stage,
            self.optimizer,
            model_state_dict=state["model"],
            optim_state_dict=state["optimizer"],
            options=FLAT,
        )

    def bits(self) -> dict[str, str]:
        return {
            name: p.detach().numpy().tobytes().hex() for name, p in self.stage.named_parameters()
        }


def main() -> None:
    dist.init_process_group("gloo")
    whole, resumed = Job(seed=0, cut=1), Job(seed=1, cut=3)
    whole.train(range(3))
    dcp.save(whole.state(), storage_writer=StorageWriter(sys.argv[1], step=3))
    whole.train(range(3, 6))
    resumed.load(StorageReader(sys.argv[1]))
    resumed.train(range(3, 6))
    print(json.dumps([whole.bits(), resumed.bits()]))


if __name__ == "__main__":
    main()
