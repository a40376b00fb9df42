"""Copy tensors in a thread while the script runs its next forward and backward pass.

The script may write or free a tensor meanwhile. Reading one must not crash the process then, and
the caller must find out afterwards whether the copy is still that of the boundary.

Host tensors are therefore copied with `pwrite`, which returns an error for freed memory.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Generator, Sequence, Set
from concurrent.futures import Future, wait
from functools import partial

import torch
from xxhash import xxh3_128, xxh3_128_digest

from unbroken.core.host.os import memory_file, yield_to_others
from unbroken.core.interpreter.gil import prompt_switches
from unbroken.core.journal.records import Piece
from unbroken.core.ports import COST_CLOCK
from unbroken.snapshot.capture import huge_pages
from unbroken.snapshot.capture.copying import Capture
from unbroken.snapshot.capture.slot_writer import SlotWriter, Target
from unbroken.snapshot.capture.streams import beside_training, enter_side_thread
from unbroken.snapshot.slots import Slot
from unbroken.state.flatten import Item, view
from unbroken.state.tensors import copied_values

BLOCK_BYTES = 2 << 20

_DIRECT_BYTES = 64 << 10
"""The allocator never unmaps a tensor of this size when it is freed, so it is read directly."""

HEAD_START_S = 0.002
"""The thread waits this long before it competes for the GIL, so that the training thread can leave
the boundary and queue its next work.
"""

Work = Generator[bool, None, None]
"""A snapshot's work as a generator. It yields often, so that another thread can take it over.

It yields True once it no longer needs the live tensors.
"""


class Reading:
    """A trailing snapshot's pass over the live items, in short stretches of `Work`.

    The items that the slot of `writer` stores are copied there. All items are fingerprinted, that
    is, hashed for the comparison of replicas and of two readings.

    It keeps no Python container per host piece. Thousands of them in every step would cause a full
    garbage collection every few steps, which stops the training thread for tenths of a second.

    See `Capture` for `unique` and `is_audited`.

    Attributes:
        fingerprints: The fingerprint of each item. Complete after `read`.
        unchecked: The large tensors that were copied from a device without a fingerprint.
        python_s: The CPU time of the work that is done per piece, most of which holds the GIL.
    """

    def __init__(
        self,
        items: Sequence[Item],
        writer: SlotWriter | None,
        device: torch.device | None,
        *,
        unique: Set[Piece] = frozenset(),
        is_audited: bool = False,
    ) -> None:
        self.fingerprints: dict[Piece, bytes] = {}
        self.unchecked: dict[Piece, tuple[torch.Tensor, memoryview]] = {}
        self._begin = partial(
            Capture, unique=unique, is_audited=is_audited, is_beside_training=True
        )
        self.python_s = 0.0
        self._items = items
        self._writer = writer
        self._device = device
        self._on_host: dict[Piece, bytes] = {}

    def read(self) -> Work:
        """Read the items.

        Raises OSError, RuntimeError or ValueError if the script has freed or resized one.
        """
        began_s = COST_CLOCK.thread_time()
        small = []
        large = []
        on_device = []
        for item in self._items:
            if isinstance(item.data, bytes):
                small.append(item)
            elif not item.data.is_cpu:
                # The alias keeps the memory if the script assigns to `.data`.
                on_device.append(Item(item.piece, item.data.detach()))
            elif item.data.nbytes > _DIRECT_BYTES:
                large.append(item)
            else:
                small.append(item)

        targets = {
            item.piece: target.memory for item in on_device if (target := self._target(item.piece))
        }
        with beside_training(self._device):
            self._capture = self._begin(on_device, targets)
        self.unchecked = self._capture.unchecked
        self._read_small(small)
        self.python_s = COST_CLOCK.thread_time() - began_s
        yield False

        if large:
            yield from self._read_large(large)
        self.fingerprints = self._on_host | self._capture.wait()

    def listed(self) -> tuple[dict[Piece, bytes], dict[Piece, bytes]]:
        """Return the checksums and the fingerprints for the slot. Call after `read`."""
        checksums, fingerprints = self._capture.listed()
        return self._on_host | checksums, self._on_host | fingerprints

    def _read_small(self, items: Sequence[Item]) -> None:
        tensors = [item.data for item in items if not isinstance(item.data, bytes)]
        copies = iter(copied_values(tensors))
        for item in items:
            value = item.data if isinstance(item.data, bytes) else next(copies)
            if self._writer is not None and (target := self._writer.memory(item.piece)) is not None:
                target[:] = value
            self._on_host[item.piece] = xxh3_128_digest(value)

    def _read_large(self, items: Sequence[Item]) -> Work:
        only_hashed_bytes = sum(item.nbytes for item in items if self._target(item.piece) is None)
        with contextlib.closing(_Scratch(only_hashed_bytes)) as scratch:
            for item in items:
                self._on_host[item.piece] = yield from _copy(
                    view(item), self._target(item.piece), scratch
                )

    def _target(self, piece: Piece) -> Target | None:
        return None if self._writer is None else self._writer.target(piece)


class _Scratch:
    """One block of memory, through which the pieces pass that are only hashed."""

    def __init__(self, passing_bytes: int) -> None:
        self._slot = Slot(memory_file("unbroken-scratch", BLOCK_BYTES, fill=False), BLOCK_BYTES)
        self.target = Target(self._slot.fd, 0, self._slot.memory)
        if passing_bytes >= huge_pages.WORTHWHILE_BYTES:
            os.pwrite(self._slot.fd, b"\0", 0)  # a file without any page cannot be collapsed
            huge_pages.collapse(self._slot.fd, BLOCK_BYTES)

    def close(self) -> None:
        self._slot.close()


def _copy(
    source: memoryview, target: Target | None, scratch: _Scratch
) -> Generator[bool, None, bytes]:
    """Return the checksum of what was copied.

    The kernel reads the source, so freed memory gives an error and no segmentation fault.
    """
    if target is not None and len(target.memory) != len(source):
        raise ValueError("a tensor was resized before it was copied")
    hasher, (fd, offset, memory) = xxh3_128(), target or scratch.target
    done = 0
    while done < len(source):
        start = done if target else 0
        size = os.pwrite(fd, source[done : done + BLOCK_BYTES], offset + start)
        hasher.update(memory[start : start + size])
        done += size
        yield False
    return hasher.digest()


class TrailingThread:
    """Runs a trailing snapshot's `Work` in a background thread.

    A caller of `catch_up` does the rest of the work itself, because the background thread may get
    no CPU.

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
        # A lock is not fair, so the background thread could otherwise retake it for ever.
        self._turnstile = threading.Lock()
        threading.Thread(
            target=self._run, args=(device, is_polite), name="unbroken-snapshot", daemon=True
        ).start()

    def catch_up(self, *, to_the_end: bool = False) -> None:
        """Return once the live tensors may be written or, with `to_the_end`, all work is done."""

        def is_behind() -> bool:
            return not self.result.done() and (to_the_end or self._needs_tensors)

        if not is_behind():
            return
        began_s = COST_CLOCK.monotonic()
        with self._turnstile, self._working:
            while is_behind():
                self._advance()
        self.delay_s += COST_CLOCK.monotonic() - began_s

    def cancel(self, timeout_s: float) -> bool:
        """End the work where it is.

        Returns False if it is blocked, and may therefore still write.
        """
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
        wait([self.result], HEAD_START_S)
        if is_polite:
            yield_to_others()
        with contextlib.suppress(RuntimeError):  # a failed device fails the work too
            if device is not None:
                enter_side_thread(device)
        # The training thread gains too: it gives up the GIL for each operator.
        with prompt_switches():
            while not self.result.done():
                with self._turnstile:
                    pass
                with self._working:
                    self._advance()
                    self.cpu_s = COST_CLOCK.thread_time()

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
