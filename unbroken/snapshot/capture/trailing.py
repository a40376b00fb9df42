"""Copy tensors in a thread while the script runs its next forward and backward pass.

The script may write or free a tensor meanwhile. Reading one must not crash the process then, and the caller must find out afterwards
whether the copy is still that of the boundary.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Generator, Mapping, Sequence
from concurrent.futures import Future
from typing import NamedTuple

import torch
from xxhash import xxh3_128

from unbroken.core.os import memory_file, yield_to_others
from unbroken.core.records import Piece, SlotIndex
from unbroken.snapshot.capture.copying import Capture
from unbroken.snapshot.capture.device_copy import beside_training, enter_side_thread
from unbroken.snapshot.slots import Hashes, Slot
from unbroken.state.flatten import Item, view

BLOCK_BYTES = 2 << 20

_DIRECT_BYTES = 64 << 10
"""The allocator never unmaps a tensor of this size when it is freed, so it is read directly."""

Work = Generator[bool, None, None]
"""Pauses between short stretches of work. It yields True once it no longer needs the live tensors."""


class Place(NamedTuple):
    """Where a piece goes: a file and an offset in it, and the same bytes as mapped memory."""

    fd: int
    offset: int
    memory: memoryview


def places_in(slot: Slot, index: SlotIndex, targets: Mapping[Piece, memoryview]) -> dict[Piece, Place]:
    """Return the place of each piece that a slot stores. `targets` is the result of `begin_slot`."""
    start = slot.data_offset
    return {one.piece: Place(slot.fd, start + one.offset, targets[one.piece]) for one in index.pieces if one.is_stored}


class Reading:
    """One pass over live items. Those with a place are copied there, and all are fingerprinted.

    Attributes:
        fingerprints: Complete after `read`.
        python_s: The CPU time of the work that is done per piece, most of which holds the GIL.
    """

    def __init__(self, items: Sequence[Item], places: Mapping[Piece, Place], device: torch.device | None) -> None:
        self.fingerprints: dict[Piece, bytes] = {}
        self.python_s = 0.0
        self._items, self._places, self._device = items, places, device
        self._checksums: dict[Piece, bytes] = {}

    def read(self) -> Work:
        """Read the items. Raises OSError or RuntimeError if the script has freed one."""
        began_s = time.thread_time()
        in_blocks, others = [], []
        for item in self._items:
            if isinstance(item.data, bytes):
                others.append(item)
                continue
            # The alias keeps the memory if the script assigns to `.data`.
            alias = Item(item.piece, item.data.detach())
            if item.data.is_cpu and item.nbytes > _DIRECT_BYTES:
                in_blocks.append(alias)
            else:
                others.append(alias)

        targets = {item.piece: self._places[item.piece].memory for item in others if item.piece in self._places}
        with beside_training(self._device):
            self._capture = Capture(others, targets)
        self.python_s = time.thread_time() - began_s
        yield False

        with contextlib.closing(_Scratch()) as scratch:
            for item in in_blocks:
                self._checksums[item.piece] = yield from _copy(view(item), self._places.get(item.piece), scratch)
        self.fingerprints = self._capture.wait() | self._checksums

    def hashes(self) -> dict[Piece, Hashes]:
        """Return all hashes. After `read`, this needs no live tensor."""
        return self._capture.finish() | {piece: Hashes(found, found) for piece, found in self._checksums.items()}


class _Scratch:
    """One block of memory, through which the pieces pass that are only hashed."""

    def __init__(self) -> None:
        self._slot = Slot(memory_file("unbroken-scratch", BLOCK_BYTES, fill=False), BLOCK_BYTES)
        self.place = Place(self._slot.fd, 0, self._slot.memory)

    def close(self) -> None:
        self._slot.close()


def _copy(source: memoryview, place: Place | None, scratch: _Scratch) -> Generator[bool, None, bytes]:
    """Return the checksum of what was copied. The kernel reads the source, so freed memory gives an error and no segmentation fault."""
    hasher, (fd, offset, memory) = xxh3_128(), place or scratch.place
    done = 0
    while done < len(source):
        start = done if place else 0
        size = os.pwrite(fd, source[done : done + BLOCK_BYTES], offset + start)
        hasher.update(memory[start : start + size])
        done += size
        yield False
    return hasher.digest()


class Trailing:
    """Runs work in a thread. A thread that cannot wait for it does the rest itself, because the background thread may get no CPU.

    Args:
        work: What to do.
        device: The accelerator that it reads, if any.
        is_polite: Use only CPU time that nothing else wants.

    Attributes:
        result: Has the exception that ended the work, if one did.
        delay_s: How long `catch_up` has held up its callers.
        cpu_s: The CPU time of the background thread.
    """

    def __init__(self, work: Work, device: torch.device | None, *, is_polite: bool) -> None:
        self.result: Future[None] = Future()
        self.delay_s = self.cpu_s = 0.0
        self._work = work
        self._needs_tensors = True
        self._working = threading.Lock()
        self._turnstile = threading.Lock()  # a lock is not fair, so the background thread could otherwise retake it for ever
        threading.Thread(target=self._run, args=(device, is_polite), name="unbroken-snapshot", daemon=True).start()

    def catch_up(self, *, to_the_end: bool = False) -> None:
        """Return once the live tensors may be written, or once all work is done."""

        def is_behind() -> bool:
            return not self.result.done() and (to_the_end or self._needs_tensors)

        if not is_behind():
            return
        began_s = time.monotonic()
        with self._turnstile, self._working:
            while is_behind():
                self._advance()
        self.delay_s += time.monotonic() - began_s

    def cancel(self, timeout_s: float) -> bool:
        """End the work where it is. Returns False if it is blocked, and may therefore still write."""
        with contextlib.ExitStack() as stack:
            for lock in (self._turnstile, self._working):
                if not lock.acquire(timeout=timeout_s):
                    return False
                stack.callback(lock.release)
            if not self.result.done():
                self._work.close()
                self.result.set_exception(TimeoutError("it was cancelled"))
        return True

    def _run(self, device: torch.device | None, is_polite: bool) -> None:
        if is_polite:
            yield_to_others()
        with contextlib.suppress(RuntimeError):  # a failed device fails the work too
            if device is not None:
                enter_side_thread(device)
        while not self.result.done():
            with self._turnstile:
                pass
            with self._working:
                self._advance()
                self.cpu_s = time.thread_time()

    def _advance(self) -> None:
        if self.result.done():
            return
        try:
            if next(self._work):
                self._needs_tensors = False
        except StopIteration:
            self.result.set_result(None)
        except BaseException as error:
            self.result.set_exception(error)
            if not isinstance(error, Exception):  # such as a KeyboardInterrupt in `catch_up`
                raise
