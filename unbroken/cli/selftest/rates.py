"""Measure the rates of a device and its host on which the time of a snapshot depends.

`bench.overhead.reference_jobs --rates` takes them in place of its assumed ones.
The *ring* is the set of pinned buffers through which a snapshot copies a device's tensors.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

import torch
from msgspec import Struct

from unbroken.core.journal.records import Piece
from unbroken.snapshot.capture.copying import fingerprints
from unbroken.snapshot.capture.staging import BUFFER_BYTES, Ring, Transfer, ring_threads
from unbroken.snapshot.capture.streams import copy_stream
from unbroken.state.flatten import Item

TENSOR_BYTES = 32 << 20
NUM_LAUNCHES = 200
NUM_TRIALS = 3


class Rates(Struct, frozen=True, kw_only=True):
    """One rank's rates while the other devices of the node are idle.

    Attributes:
        threads: Of the ring.
        ring_bytes_per_s: From the device into host memory, with the checksums.
        link_bytes_per_s: From the device into pinned memory.
        fingerprint_bytes_per_s: On the device.
        launch_s: The time of one small kernel among many.
    """

    threads: int
    ring_bytes_per_s: float
    link_bytes_per_s: float
    fingerprint_bytes_per_s: float
    launch_s: float


def measure_rates(device: torch.device, num_ranks: int) -> Rates:
    """Take the best of a few trials. It needs up to 512 MiB on the device and on the host."""
    threads = ring_threads(num_ranks)
    tensors = {
        Piece(pointer=f"/{number}", dtype="uint8"): torch.zeros(
            TENSOR_BYTES, dtype=torch.uint8, device=device
        )
        for number in range(2 * threads)
    }
    size_bytes = len(tensors) * TENSOR_BYTES
    transfers = {
        piece: Transfer(
            TENSOR_BYTES, partial(_range_of, one), BUFFER_BYTES, memoryview(bytearray(TENSOR_BYTES))
        )
        for piece, one in tensors.items()
    }
    items = [Item(piece, one) for piece, one in tensors.items()]
    pinned = torch.empty(TENSOR_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True)
    small = torch.zeros(1, device=device)

    def best_s(work: Callable[[], object]) -> float:
        times_s = []
        for _ in range(NUM_TRIALS):
            torch.accelerator.synchronize(device)
            began_s = time.perf_counter()
            work()
            torch.accelerator.synchronize(device)
            times_s.append(time.perf_counter() - began_s)
        return min(times_s)

    ring_s = best_s(lambda: Ring(transfers).finish(copy_stream(device), threads))
    link_s = best_s(lambda: [pinned.copy_(one, non_blocking=True) for one in tensors.values()])
    return Rates(
        threads=threads,
        ring_bytes_per_s=size_bytes / ring_s,
        link_bytes_per_s=size_bytes / link_s,
        fingerprint_bytes_per_s=size_bytes / best_s(lambda: fingerprints(items)),
        launch_s=best_s(lambda: [small.add_(1) for _ in range(NUM_LAUNCHES)]) / NUM_LAUNCHES,
    )


def _range_of(vector: torch.Tensor, start: int, end: int) -> torch.Tensor:
    return vector[start:end]
