"""The shape of timm's and of the Accelerate examples: epochs in `main`, steps in another module.

Arguments: OUT STACK WORKERS
"""

import copy
import os
import sys

import torch
import torch.distributed as dist
from common import Noisy, finish, small_model
from engine import Prefetcher, evaluate, train_one_epoch
from torch.utils.data import DataLoader, DistributedSampler


def main(out, stack, workers):
    torch.manual_seed(0)
    model = small_model()
    average = copy.deepcopy(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    world_size = int(os.environ.get("WORLD_SIZE", "1"))
    data, options = (
        Noisy(32 * world_size),
        {"batch_size": 4, "num_workers": workers, "persistent_workers": bool(workers)},
    )
    loader, validation = DataLoader(data, shuffle=True, **options), DataLoader(Noisy(8), **options)
    sampler, backward = None, None
    if stack == "accelerate":
        from accelerate import Accelerator

        accelerator = Accelerator(cpu=True)
        model, optimizer, loader, scheduler = accelerator.prepare(
            model, optimizer, loader, scheduler
        )
        backward = accelerator
    elif stack == "fabric":
        from lightning.fabric import Fabric

        backward = fabric = Fabric(
            accelerator="cpu", devices=world_size, strategy="ddp" if world_size > 1 else "auto"
        )
        fabric.launch()
        model, optimizer = fabric.setup(model, optimizer)
        loader = fabric.setup_dataloaders(loader)
    else:
        dist.init_process_group("gloo")
        sampler = DistributedSampler(data)
        loader = Prefetcher(DataLoader(data, sampler=sampler, **options))
        if stack.startswith("zero"):
            import deepspeed

            config = {
                "train_micro_batch_size_per_gpu": 4,
                "zero_optimization": {"stage": int(stack[-1])},
            }
            backward = optimizer = model = deepspeed.initialize(
                model=model, optimizer=optimizer, config=config
            )[0]
        else:
            model = torch.nn.parallel.DistributedDataParallel(model)

    history = []
    for epoch in range(3):
        if sampler is not None:
            sampler.set_epoch(epoch)
        mean_loss = train_one_epoch(
            epoch, model, loader, optimizer, backward, None if stack == "zero3" else average
        )
        history.append({"train": mean_loss, "validation": evaluate(model, validation)})
        scheduler.step()
    finish(
        out,
        [getattr(parameter, "ds_tensor", parameter) for parameter in model.parameters()],
        average.state_dict(),
        history,
    )


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
