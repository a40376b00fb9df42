"""Test one device with a memory pattern and a matrix product."""

from __future__ import annotations

import time

import torch
from msgspec.structs import replace

from unbroken.compat.pytorch import current_accelerator
from unbroken.core.errors import describe
from unbroken.health.job.preflight import DeviceResult

REPEATS = 5
QUICK_BYTES = 32 << 20


def own_device(local_rank: int) -> torch.device:
    """Select and return the device that a worker with this local rank uses by convention."""
    accelerator = current_accelerator(check_available=True)
    if accelerator is None:
        return torch.device("cpu")
    torch.accelerator.set_device_index(local_rank)
    return torch.device(accelerator.type, local_rank)


def check_device(node: str, rank: int, device: torch.device, *, is_quick: bool = False) -> DeviceResult:
    """Run a matrix product and a memory test. An error of the device is a result too."""
    result, is_cpu = DeviceResult(node, rank, str(device)), device.type == "cpu"
    try:
        _check_memory(device, QUICK_BYTES if is_cpu or is_quick else 1 << 30)
        return replace(result, flops=_check_product(device, 512 if is_cpu or is_quick else 4096))
    except (ArithmeticError, RuntimeError) as error:
        return replace(result, error=describe(error))


def _check_memory(device: torch.device, size_bytes: int) -> None:
    words = torch.empty(size_bytes // 8, dtype=torch.int64, device=device)
    for pattern in (0x5555555555555555, ~0x5555555555555555):
        if wrong := int(torch.count_nonzero(words.fill_(pattern) != pattern)):
            raise ArithmeticError(f"{wrong} words of memory did not keep their value")


def _check_product(device: torch.device, size: int) -> float:
    """Return the best rate. Products of small integers are exact in any order, so the row sums can be verified on the host."""
    left, right = torch.randint(-4, 5, (2, size, size), generator=torch.Generator().manual_seed(0), dtype=torch.float32)
    expected = left.double() @ right.double().sum(1)
    left, right, seconds = left.to(device), right.to(device), []
    clock = time.thread_time if device.type == "cpu" else time.monotonic  # CPU time does not depend on other processes
    for _ in range(REPEATS):
        began_s = clock()
        sums = torch.matmul(left, right).sum(1).cpu()
        seconds.append(clock() - began_s)
        if not torch.equal(sums.double(), expected):
            raise ArithmeticError("a matrix product gave a wrong result")
    return 2 * size**3 / max(min(seconds), 1e-6)
