"""A plain PyTorch loop with DDP or FSDP2 around the demo's model.

It saves nothing, and has no code to resume.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from unbroken.cli.demo.model import VOCABULARY, ByteGPT
from unbroken.cli.selftest.workload import report_step, report_weights, set_up, slow_down


def parallelize(model: ByteGPT, job: str, device: torch.device) -> torch.nn.Module:
    """Wrap the model for the job "ddp" or "fsdp2"."""
    if job == "ddp":
        return DistributedDataParallel(model)
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)
    return model


def main() -> None:
    """Train one epoch."""
    workload, device = set_up()
    dist.init_process_group(dist.get_default_backend_for_device(device))
    model = parallelize(
        ByteGPT(width=workload.width, depth=workload.depth, context=workload.context).to(device),
        workload.job,
        device,
    )
    slow_down(model, workload)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, workload.steps)
    tokens = torch.randint(
        VOCABULARY, (workload.steps * workload.batch * dist.get_world_size(), workload.context + 1)
    )
    dataset = TensorDataset(tokens[:, :-1], tokens[:, 1:])
    loader = DataLoader(dataset, workload.batch, sampler=DistributedSampler(dataset))
    torch.manual_seed(1 + dist.get_rank())

    for step, (x, y) in enumerate(loader, 1):
        loss = model(x.to(device), y.to(device))
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        report_step(step, device)

    report_weights(model)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
