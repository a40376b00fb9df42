"""Copy from an accelerator to ordinary host memory, through a small ring of pinned buffers.

Pinning the slots themselves would save a copy on the host. But the driver frees a killed process's
device only after it has unpinned that process's memory, which takes about 0.1 s per GB. Pinning
them again after the restart takes longer still, under a lock that the node's processes share.

One core copies far more slowly than the device delivers. Each buffer therefore has a thread, which
has the device fill it, and then copies and hashes its content while the device serves the others.
"""

from __future__ import annotations

import functools
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import numpy as np
import torch
from xxhash import xxh3_128

from unbroken.core.errors import describe
from unbroken.core.interpreter.gil import prompt_switches
from unbroken.core.journal.records import Piece
from unbroken.core.log import logger
from unbroken.core.ports import COST_CLOCK
from unbroken.snapshot.capture.streams import SharedStream, enter_side_thread
from unbroken.store.pipeline import MAX_CPU_THREADS, rank_cores, side_by_side

BUFFER_BYTES = 8 << 20
"""The size of each buffer. The host waits for the device whenever one is full.

A copy engine finishes all that one stream has queued before it serves another, whatever their
priorities. Each `.item()` of the training would otherwise wait for the whole snapshot.
"""

CACHED_BYTES = 256 << 10
"""A block of this size stays in a core's cache between its copy and its hash."""


class Transfer(NamedTuple):
    """The bytes of one piece, on their way from a device.

    Attributes:
        read: Returns the bytes from a start to an end, as a vector on the device.
        step_bytes: How many bytes to read at once. They must fit a buffer.
        target: Where the bytes go, or None if they are only hashed.
    """

    size_bytes: int
    read: Callable[[int, int], torch.Tensor]
    step_bytes: int
    target: memoryview | None


def ring_threads(num_ranks: int = 0) -> int:
    """Return the size of a rank's ring. One of its cores is left to the training thread."""
    return max(1, min(MAX_CPU_THREADS, int(rank_cores(num_ranks)) - 1))


def copy_and_hash(source: memoryview, target: memoryview | None, hasher: xxh3_128) -> None:
    """Copy and hash host memory. Neither holds the GIL.

    Small blocks are read from memory only once, but the GIL is needed twice for each. The blocks
    therefore become large once this thread has waited for longer than it has worked.
    """
    if target is None:
        hasher.update(source)
        return
    values, out = np.frombuffer(source, np.uint8), np.frombuffer(target, np.uint8)
    start, block_bytes = 0, CACHED_BYTES
    began_s, began_cpu_s = COST_CLOCK.monotonic(), COST_CLOCK.thread_time()
    with prompt_switches():
        while start < len(source):
            block = values[start : start + block_bytes]
            out[start : start + block_bytes] = block
            hasher.update(block.data)
            start += block_bytes
            if COST_CLOCK.monotonic() - began_s > 2 * (COST_CLOCK.thread_time() - began_cpu_s):
                block_bytes = BUFFER_BYTES


class Ring:
    """Copies pieces from one device through pinned buffers, and computes their checksums.

    A checksum is computed in order, so each piece stays with one thread. The largest go first.
    """

    def __init__(self, transfers: Mapping[Piece, Transfer]) -> None:
        self.size_bytes = sum(transfer.size_bytes for transfer in transfers.values())
        self._hashers = {piece: xxh3_128() for piece in transfers}
        pairs = zip(transfers.values(), self._hashers.values(), strict=True)
        self._waiting = deque(sorted(pairs, key=lambda pair: -pair[0].size_bytes))
        self._buffers = [_Buffer(self._waiting)]

    def queue_all(self) -> bool:
        """Queue all transfers on the current stream if they fit one buffer, without a wait."""
        return self.size_bytes <= BUFFER_BYTES and not self._buffers[0].fill()

    def finish(self, stream: SharedStream, threads: int = 0) -> dict[Piece, bytes]:
        """Complete the transfers on `stream`, and return their checksums.

        `threads` defaults to `ring_threads()`.
        """
        caller = threading.current_thread()

        def serve(buffer: _Buffer) -> None:
            if threading.current_thread() is not caller:
                enter_side_thread(stream.device)
            has_more = True
            try:
                while has_more:
                    with stream.use(wait=True):
                        has_more = buffer.fill()
                    buffer.empty()
            finally:
                with stream.use():
                    self._waiting.clear()  # after an error, the other threads end too

        if self._hashers:
            num = min(self.size_bytes // BUFFER_BYTES, len(self._hashers))
            # Python 3.12 starts no thread in an exit handler.
            is_parallel = num > 1 and threading.main_thread().is_alive()
            num = min(num, threads or ring_threads()) if is_parallel else 1
            self._buffers += [_Buffer(self._waiting) for _ in range(num - 1)]
            with prompt_switches():
                list(side_by_side(self._buffers, serve, num))
        self._buffers.clear()  # torch's allocator keeps their memory for the next snapshot
        return {piece: hasher.digest() for piece, hasher in self._hashers.items()}


class _Buffer:
    """Pinned memory, which takes its transfers from a queue that it shares with the others."""

    def __init__(self, waiting: deque[tuple[Transfer, xxh3_128]]) -> None:
        self._parts = _parts_of(waiting)
        self._next: _Part | None = None
        self._content: list[_Part] = []

    @functools.cached_property
    def _memory(self) -> torch.Tensor:
        with torch.inference_mode(False):  # another thread may write it
            try:
                return torch.empty(BUFFER_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True)
            except RuntimeError as error:
                _warn_once(describe(error))
                return torch.empty(BUFFER_BYTES, dtype=torch.uint8, device="cpu")

    def fill(self) -> bool:
        """Queue copies on the current stream until the buffer is full. False if none are left."""
        used_bytes = 0
        while part := self._next or next(self._parts, None):
            end = used_bytes + part.end - part.start
            if used_bytes and end > BUFFER_BYTES:
                self._next = part
                return True
            source = part.transfer.read(part.start, part.end)
            self._memory[used_bytes:end].copy_(source, non_blocking=True)
            self._content.append(part)
            self._next = None
            used_bytes = end
        return False

    def empty(self) -> None:
        """Copy and hash the buffer's content. Call once the host has waited for the device."""
        if not self._content:
            return
        rest = self._memory.numpy().data
        for transfer, hasher, start, end in self._content:
            target = None if transfer.target is None else transfer.target[start:end]
            copy_and_hash(rest[: end - start], target, hasher)
            rest = rest[end - start :]
        self._content.clear()


class _Part(NamedTuple):
    transfer: Transfer
    hasher: xxh3_128
    start: int
    end: int


def _parts_of(waiting: deque[tuple[Transfer, xxh3_128]]) -> Iterator[_Part]:
    while waiting:
        transfer, hasher = waiting.popleft()
        for start in range(0, transfer.size_bytes, transfer.step_bytes):
            end = min(start + transfer.step_bytes, transfer.size_bytes)
            yield _Part(transfer, hasher, start, end)


@functools.cache
def _warn_once(reason: str) -> None:
    logger.warning(
        f"no host memory could be pinned ({reason}), so snapshots are copied more slowly."
    )
