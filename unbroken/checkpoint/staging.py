"""The memory into which `Store.save` copies the state, so that training can go on meanwhile.

The first pieces are hashed and written while later ones are still being copied in.
"""

from __future__ import annotations

import mmap
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from unbroken.core.errors import SaveFailed
from unbroken.core.host.os import available_memory_bytes
from unbroken.core.journal.records import Piece
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.tensors.alignment import places
from unbroken.store.packs.parts import Part


class Item(Protocol):
    """A piece of a torch state or of a JAX pytree, with its size in bytes."""

    @property
    def piece(self) -> Piece: ...

    @property
    def nbytes(self) -> int: ...


class CopyFailed(SaveFailed):
    """Staging failed. The copying thread has the original error."""


class Staging:
    """Memory for one save, reused because fresh pages make the copy 5-10 times slower.

    Call `place`, then `copy` or `give_up`, in the thread that owns the state. The writer thread
    waits for each part to be ready.
    """

    def __init__(self) -> None:
        self._memory: mmap.mmap | None = None
        self._changed = threading.Condition()
        self._num_copied = 0
        self._is_given_up = False
        self._jobs: list[tuple[Any, memoryview]] = []
        self._turn = 0

    @property
    def size_bytes(self) -> int:
        """Allocated size; 0 before the first save."""
        return 0 if self._memory is None else len(self._memory)

    def place(self, items: Sequence[Item]) -> list[Part]:
        """Allocate space for each item, in the order in which the save needs them.

        Nothing is copied yet.
        """
        self._turn += 1
        in_order = sorted(items, key=lambda item: item.piece.pointer)
        *starts, total = places([item.nbytes for item in in_order])
        if self._memory is None or len(self._memory) < total:
            self._memory = mmap.mmap(-1, max(total, mmap.PAGESIZE))
        view = memoryview(self._memory)
        self._jobs = [
            (item, view[start : start + item.nbytes])
            for item, start in zip(in_order, starts, strict=True)
        ]
        self._num_copied = 0
        self._is_given_up = False
        return [
            Part(item.piece, place, self._ready(n)) for n, (item, place) in enumerate(self._jobs)
        ]

    def copy(self, write_item: Callable[[Any, memoryview], None] | None = None) -> None:
        """Copy the current bytes of all items, in one pass.

        The default `write_item` is that for torch states.
        """
        if write_item is None:
            from unbroken.state import tree

            write_item = tree.write_item
        jobs = self._jobs
        self._jobs = []
        for item, place in jobs:
            write_item(item, place)
            with self._changed:
                self._num_copied += 1
                self._changed.notify_all()

    def stays(self) -> Callable[[], bool]:
        """Return a function that reports whether this save's bytes are still in the buffer."""
        turn = self._turn
        return lambda: self._turn == turn

    def give_up(self) -> None:
        """Cancel the copy. Threads waiting for a part get CopyFailed."""
        with self._changed:
            self._is_given_up = True
            self._changed.notify_all()

    def _ready(self, number: int) -> Callable[[], None]:
        def wait() -> None:
            if self._num_copied > number:
                return
            with self._changed:
                there = self._changed.wait_for(
                    lambda: self._num_copied > number or self._is_given_up, PERSIST_TIMEOUT_S
                )
            if not there or self._num_copied <= number:
                raise CopyFailed("the state has not been copied")

        return wait


class Buffers:
    """A Store's two staging buffers. The second is allocated when two saves overlap.

    With `keeps_last`, saves alternate between the two, so that the last state stays in memory as
    the base for deltas. The second is allocated for that only if twice its size is free.
    """

    def __init__(self, *, keeps_last: bool) -> None:
        self._keeps_last = keeps_last
        self._free = deque((Staging(), Staging()), 2)
        self._freed = threading.Condition()

    def take(self) -> Staging | None:
        """Return a free buffer, or None after PERSIST_TIMEOUT_S."""
        with self._freed:
            return (
                self._free.popleft()
                if self._freed.wait_for(lambda: bool(self._free), PERSIST_TIMEOUT_S)
                else None
            )

    def give_back(self, staging: Staging) -> None:
        """Release a buffer after its save."""
        with self._freed:
            if self._keeps_last and self._free and self._may_use(self._free[0], staging.size_bytes):
                self._free.append(staging)
            else:
                self._free.appendleft(staging)
            self._freed.notify()

    def _may_use(self, other: Staging, size_bytes: int) -> bool:
        return other.size_bytes >= size_bytes or available_memory_bytes() >= 2 * size_bytes
