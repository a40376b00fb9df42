"""Train a small GPT with DDP on the sources of Python's standard library.

This is plain PyTorch. It saves nothing, and has no code to resume. Each rank logs enough to compare
two runs bit for bit.

    torchrun --nproc-per-node 3 -m gpt.train
"""

from __future__ import annotations

import argparse
import time
import zlib

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LinearLR
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, DistributedSampler, StackDataset

from .model import ByteGPT
from .text import ByteWindows, library_text

BATCH_SIZE = 4
DEVICE_S = 0.25
"""A sleep in each step stands in for the work of an accelerator."""


def checksum(optimizer: torch.optim.Optimizer, *models: torch.nn.Module) -> int:
    """Return the CRC-32 of the weights and the optimizer's state."""
    tensors = [weight for model in models for weight in model.parameters()]
    for weight in optimizer.param_groups[0]["params"]:
        tensors += [value for _, value in sorted(optimizer.state.get(weight, {}).items())]
    crc = 0
    for tensor in tensors:
        crc = zlib.crc32(tensor.detach().numpy().data, crc)
    return crc


def main() -> None:
    """Train one epoch."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(args.seed)
    gpt = ByteGPT(width=96, depth=2)
    model = DistributedDataParallel(gpt)
    ema = AveragedModel(gpt, multi_avg_fn=get_ema_multi_avg_fn(0.98))  # type: ignore[no-untyped-call]
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    scheduler = LinearLR(optimizer, start_factor=0.1, total_iters=10)
    windows = ByteWindows(library_text())
    dataset = StackDataset(range(len(windows)), windows)  # type: ignore[arg-type]
    loader = DataLoader(dataset, BATCH_SIZE, sampler=DistributedSampler(dataset, seed=args.seed))
    torch.manual_seed(args.seed + 1 + rank)

    for step, (indices, (x, y)) in enumerate(loader, 1):
        loss = model(x, y)
        time.sleep(DEVICE_S)
        print(
            f"rank {rank} step {step} state {checksum(optimizer, model, ema):08x} "
            f"loss {loss.item()!r} samples {' '.join(map(str, indices.tolist()))}\n",
            end="",
            flush=True,
        )
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        ema.update_parameters(gpt)
        if rank == 0:
            print(f"step {step} loss {loss.item():.4f}\n", end="", flush=True)

    dist.destroy_process_group()


if __name__ == "__main__":
    main()
