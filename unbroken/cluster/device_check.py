"""Test one device with a memory pattern and a matrix product.

The workers of `unbroken preflight` and of a node test (`node_test.py`) each test their device.
"""

from __future__ import annotations

import glob
import os
import time

import torch
from msgspec.structs import replace

from unbroken.compat.pytorch import current_accelerator, device_count
from unbroken.core.errors import describe
from unbroken.core.ports import whole_environment
from unbroken.core.restarts.devices import NVIDIA_FILES, VARIABLES, listed
from unbroken.health.job.preflight import DeviceResult

REPEATS = 5
QUICK_BYTES = 32 << 20


def usable_accelerator() -> str | None:
    """Return the type of this node's accelerators, or None if it has none.

    Raises:
        RuntimeError: It has some, but their runtime does not start. torch alone would then fall
            back to the CPU.
    """
    if (available := current_accelerator(check_available=True)) is not None:
        return available.type
    built = current_accelerator()
    if built is not None and (evidence := _evidence_of(built.type)):
        raise RuntimeError(
            f"{built.type} does not start, although {evidence}. Check the driver, and that it "
            "supports this build of torch"
        )
    return None


def _evidence_of(kind: str) -> str:
    """Return why this node should have a usable device of a kind, or "".

    A variable that hides all devices asks for the CPU.
    """
    variables = whole_environment()
    if lists := [name for name in VARIABLES if VARIABLES[name] == kind and name in variables]:
        return f"{lists[0]} lists devices" if all(listed(variables[name]) for name in lists) else ""
    if count := device_count():  # from the management library, which needs no context
        return f"the driver lists {count} devices"
    files = glob.glob(NVIDIA_FILES) if kind == "cuda" else []
    return next((f"{path} exists" for path in files if os.access(path, os.R_OK | os.W_OK)), "")


def own_device(local_rank: int) -> torch.device:
    """Select and return the device that a worker with this local rank uses by convention.

    Raises RuntimeError if it does not start.
    """
    kind = usable_accelerator()
    if kind is None:
        return torch.device("cpu")
    torch.accelerator.set_device_index(local_rank)
    return torch.device(kind, local_rank)


def check_own_device(node: str, rank: int, local_rank: int) -> DeviceResult:
    """Run `check_device` on `own_device`. A device that does not start has failed."""
    try:
        device = own_device(local_rank)
    except RuntimeError as error:
        return DeviceResult(
            node, rank, f"{current_accelerator()}:{local_rank}", error=describe(error)
        )
    return check_device(node, rank, device)


def check_device(
    node: str, rank: int, device: torch.device, *, is_quick: bool = False
) -> DeviceResult:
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
    """Multiply two matrices several times, check the results, and return the best FLOP/s.

    Products of small integers are exact in any order, so the row sums can be verified on the host.
    """
    left, right = torch.randint(
        -4, 5, (2, size, size), generator=torch.Generator().manual_seed(0), dtype=torch.float32
    )
    expected = left.double() @ right.double().sum(1)
    left = left.to(device)
    right = right.to(device)
    seconds = []
    # CPU time does not depend on other processes.
    clock = time.thread_time if device.type == "cpu" else time.monotonic
    for _ in range(REPEATS):
        began_s = clock()
        sums = torch.matmul(left, right).sum(1).cpu()
        seconds.append(clock() - began_s)
        if not torch.equal(sums.double(), expected):
            raise ArithmeticError("a matrix product gave a wrong result")
    return 2 * size**3 / max(min(seconds), 1e-6)
