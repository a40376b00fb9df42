"""Copy from an accelerator to ordinary host memory, through two small pinned buffers.

Pinning the slots themselves would save a copy on the host. But the driver frees a killed process's
device only after it has unpinned that process's memory, which takes about 0.1 s per GB. Pinning
them again after the restart takes longer still, under a lock that the node's processes share.
"""

from __future__ import annotations

import functools

import numpy as np
import torch

from unbroken.core.errors import describe
from unbroken.core.log import logger

BUFFER_BYTES = 32 << 20
"""The size of each buffer. The host waits for the device whenever one is full.

A copy engine finishes all that one stream has queued before it serves another, whatever their
priorities. Each `.item()` of the training would otherwise wait for the whole snapshot.
"""


class Staging:
    """The transfers of one snapshot. The host empties one buffer while the device fills the other.

    A caller that changes streams must order the new one after the old one.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._filling = _Buffer()
        self._arrived = _Buffer()

    def copy(self, source: torch.Tensor, target: memoryview) -> None:
        """Queue a copy of a vector of bytes on the current stream. `finish` completes it."""
        if len(source) != len(target):
            raise ValueError("a tensor was resized before it was copied")
        done = 0
        while done < len(source):
            if self._filling.used_bytes == BUFFER_BYTES:
                self._arrived.empty()
                torch.accelerator.current_stream(self._device).synchronize()
                self._filling, self._arrived = self._arrived, self._filling
            end = done + BUFFER_BYTES - self._filling.used_bytes
            self._filling.add(source[done:end], target[done:end])
            done = end

    def finish(self) -> None:
        """Complete all copies. Call once the host has waited for the stream."""
        self._arrived.empty()
        self._filling.empty()
        # Torch's allocator keeps their memory for the next snapshot.
        self._filling, self._arrived = _Buffer(), _Buffer()


class _Buffer:
    """Pinned memory, which is allocated at its first use, and the targets of the bytes in it."""

    def __init__(self) -> None:
        self.used_bytes = 0
        self._targets: list[memoryview] = []

    @functools.cached_property
    def _memory(self) -> torch.Tensor:
        with torch.inference_mode(False):  # another thread may write it
            try:
                return torch.empty(BUFFER_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True)
            except RuntimeError as error:
                _warn_once(describe(error))
                return torch.empty(BUFFER_BYTES, dtype=torch.uint8, device="cpu")

    def add(self, source: torch.Tensor, target: memoryview) -> None:
        start = self.used_bytes
        self.used_bytes += len(source)
        self._memory[start : self.used_bytes].copy_(source, non_blocking=True)
        self._targets.append(target)

    def empty(self) -> None:
        start = 0
        for target in self._targets:
            values = self._memory.numpy()[start : start + len(target)]
            np.frombuffer(target, np.uint8)[:] = values  # numpy releases the GIL
            start += len(target)
        self._targets = []
        self.used_bytes = 0


@functools.cache
def _warn_once(reason: str) -> None:
    logger.warning(
        f"WARNING: no host memory could be pinned ({reason}), so snapshots are copied more slowly."
    )
