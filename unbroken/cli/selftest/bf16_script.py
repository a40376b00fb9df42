"""A DDP loop as GPUs run them: bf16, default kernels, batches of any length, and a full device."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from unbroken.cli.demo.model import VOCABULARY, ByteGPT
from unbroken.cli.selftest.workload import report_step, report_weights, set_up, slow_down

PADDING = -100
ROOM_BYTES = 7 << 30
"""What is left of the device for the training and for unbroken."""


def fill(device: torch.device) -> torch.UntypedStorage:
    """Take the memory that the activations of a large model would."""
    module = torch.get_device_module(device)
    free_bytes = module.mem_get_info(device)[0] if hasattr(module, "mem_get_info") else 0
    size_bytes = max(0, free_bytes - ROOM_BYTES)
    return torch.empty(size_bytes, dtype=torch.uint8, device=device).untyped_storage()


def pad(samples: list[tuple[torch.Tensor, torch.Tensor]]) -> torch.Tensor:
    rows = [tokens[: int(length)] for tokens, length in samples]
    return pad_sequence(rows, batch_first=True, padding_value=PADDING)


def main() -> None:
    """Train one epoch."""
    workload, device = set_up(is_deterministic=False)
    _ballast = fill(device)
    dist.init_process_group(dist.get_default_backend_for_device(device))
    network = ByteGPT(width=workload.width, depth=workload.depth, context=workload.context)
    model = DistributedDataParallel(network.to(device))
    slow_down(model, workload)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
    num_samples = workload.steps * workload.batch * dist.get_world_size()
    dataset = TensorDataset(
        torch.randint(VOCABULARY, (num_samples, workload.context)),
        torch.randint(2, workload.context, (num_samples,)),
    )
    loader = DataLoader(
        dataset, workload.batch, sampler=DistributedSampler(dataset), collate_fn=pad
    )

    for step, batch in enumerate(loader, 1):
        tokens = batch.to(device)
        # Padded attention reads lengths from the device in its forward pass.
        length = int((tokens != PADDING).sum(1).max())
        with torch.autocast(device.type, torch.bfloat16):
            loss = model(tokens[:, : length - 1].clamp(min=0), tokens[:, 1:length])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        report_step(step, device)

    report_weights(model)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
