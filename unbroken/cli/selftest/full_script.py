"""An FSDP2 loop whose weights and moments take a given share of each device, which is full."""

from __future__ import annotations

import math

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

from unbroken.cli.selftest.workload import (
    memory_bytes,
    report_stage,
    report_step,
    report_weights,
    set_up,
    slow_down,
)

STATE_BYTES = 12
"""For each parameter: itself and AdamW's two moments. Its gradient takes a third of that."""

MAX_WIDTH = 4096
MIN_DEPTH = 16
TAKEN_SHARE = 0.7
"""Over half of the device, so that a restart does not fit beside a killed worker."""


class Layers(nn.Module):
    """Residual layers, each of which is sharded before the next is built."""

    def __init__(self, num_parameters: int, device: torch.device) -> None:
        super().__init__()
        self.width = min(MAX_WIDTH, math.isqrt(num_parameters // MIN_DEPTH))
        self.layers = nn.ModuleList()
        mesh = init_device_mesh(device.type, (dist.get_world_size(),))
        for _ in range(num_parameters // self.width**2):
            self.layers.append(nn.Linear(self.width, self.width, bias=False, device=device))
            fully_shard(self.layers[-1], mesh=mesh)
        fully_shard(self, mesh=mesh)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            rows = rows + layer(rows).tanh() / len(self.layers)
        return rows.square().mean()


def main() -> None:
    """Train one epoch."""
    report_stage("start")
    workload, device = set_up()
    dist.init_process_group(dist.get_default_backend_for_device(device))
    total_bytes = memory_bytes(device)
    state_bytes = total_bytes * workload.fill // 100
    rest_bytes = max(0, int(TAKEN_SHARE * total_bytes) - state_bytes * 4 // 3)
    _ballast = torch.empty(rest_bytes, dtype=torch.uint8, device=device).untyped_storage()
    model = Layers(state_bytes // STATE_BYTES * dist.get_world_size(), device)
    slow_down(model, workload)
    # The default would take another temporary as large as the weights.
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4, foreach=False)
    torch.manual_seed(1 + dist.get_rank())
    dataset = TensorDataset(torch.randn(workload.steps * workload.batch, model.width))
    loader = DataLoader(dataset, workload.batch)
    report_stage("set_up")

    for step, (rows,) in enumerate(loader, 1):
        report_stage("restore")
        loss = model(rows.to(device))
        loss.backward()
        optimizer.step()
        loss.item()  # waits for the device, so that the step ends when it is reported
        optimizer.zero_grad()
        report_step(step, device)

    report_weights(model)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
