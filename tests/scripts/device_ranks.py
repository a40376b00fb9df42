"""One rank of the multi-device checks in tests/contract/test_device_reduction.py.

Prints its findings as one JSON line.
"""

from __future__ import annotations

import datetime
import gc
import json
import os
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from tests.rigs.step_rank import run_units, stack_of
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed, join_world
from unbroken.training.collectives.flags import Flags
from unbroken.training.run_loop.step import reduce
from unbroken.training.run_loop.step.update import Update

WIDTH, DEPTH = 255, 16


def foreign_bytes(module: Any) -> int:
    """Return the device memory that is in use outside torch's allocator, such as NCCL's."""
    free, total = module.mem_get_info()
    return total - free - getattr(module, "memory_reserved", module.memory_allocated)()


def memory(exchange: Exchange, dtype: torch.dtype, units_per_rank: int) -> dict[str, Any]:
    """Train a model whose first half is frozen, and measure the third step."""
    module, num_units = (
        torch.get_device_module(exchange.device),
        units_per_rank * exchange.world_size,
    )
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(2 * DEPTH))).to(
        exchange.device, dtype
    )
    model[:DEPTH].requires_grad_(False)
    x = torch.ones(1, WIDTH, device=exchange.device, dtype=dtype)
    model(x).sum().backward()  # libraries allocate their workspaces
    model.zero_grad()
    reduce.BUCKET_BYTES = (WIDTH + 1) ** 2 * dtype.itemsize
    before = module.memory_allocated()
    update = Update(stack_of(model), num_units, exchange)
    foreign_before = foreign_bytes(module)
    for _ in range(3):
        module.reset_peak_memory_stats()
        update.begin()
        run_units(
            update,
            lambda unit: model(x).sum(),
            update.reduction.shares.blocks[exchange.rank],
            {0: 1000},
            samples=1,
        )
        sent_early = update.reduction.num_started
        update.deliver(update.reduce(Flags()))
    gradients = [p.grad for p in model[DEPTH:].parameters()]
    update.close()
    return {
        "peak_bytes": module.max_memory_allocated() - before,
        "announced_bytes": update.reduction.buffers_bytes,
        "gradient_bytes": sum(gradient.nbytes for gradient in gradients),
        "late_backend_bytes": foreign_bytes(module) - foreign_before,
        "backend_bytes": exchange.device_bytes,
        "sent_early": sent_early,
        "is_aligned": all(gradient.data_ptr() % 64 == 0 for gradient in gradients),
    }


def timeout(device: torch.device) -> tuple[str, list[int]]:
    """Only rank 0 enters a collective.

    Returns its error, and the result of a collective on the next connection.
    """
    exchange, error, store = Exchange(device), "", dist.distributed_c10d._get_default_store()
    exchange.connect("timeout")
    exchange.share(0, int)
    if exchange.rank == 0:
        for group in exchange._connection.groups:
            (getattr(group, "set_timeout", None) or group._set_default_timeout)(
                datetime.timedelta(seconds=0.5)
            )
        try:
            exchange.share(0, int)
        except ExchangeFailed as failed:
            error = str(failed)
        store.set("timed out", "1")
    store.wait(["timed out"])
    exchange.abandon()
    exchange.connect("after")
    ranks = exchange.share(exchange.rank, int)
    exchange.abandon()
    return error, ranks


def main() -> None:
    torch.accelerator.set_device_index(index := int(os.environ["LOCAL_RANK"]))
    device = torch.device(torch.accelerator.current_accelerator().type, index)
    join_world(device)
    exchange = Exchange(device)
    exchange.connect("start")
    found: dict[str, Any] = {}
    for dtype in (torch.float32, torch.bfloat16):
        for units in (1, 2, 5):
            gc.collect()
            found[f"{dtype} {units}"] = memory(exchange, dtype, units)
    exchange.abandon()
    print(json.dumps(found | {"timeout": timeout(device)}))


if __name__ == "__main__":
    main()
