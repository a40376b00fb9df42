"""Allocate a snapshot slot's pages and pin them for an accelerator, ahead of the snapshot that
needs them.

Pinning takes 0.1 to 0.5 s per GB, for each slot and after every start. A thread does it while
training continues.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from unbroken.core.errors import UnbrokenError
from unbroken.core.log import logger
from unbroken.snapshot.capture import huge_pages
from unbroken.snapshot.capture.device_copy import PinningFailed, enter_side_thread, pin
from unbroken.snapshot.slots import Slot

if TYPE_CHECKING:
    import torch

_pinned: WeakValueDictionary[tuple[int, int, int], SlotPages] = WeakValueDictionary()


class SlotPages:
    """The pages of one slot.

    `prepare` may be called from several threads; the first does the work and the others wait for
    it.

    Attributes:
        is_queued: A thread has yet to pin the pages, so a snapshot would wait for that.
    """

    def __init__(self, slot: Slot, device: torch.device | None) -> None:
        self._slot = slot
        self._device = None if slot.is_on_disk else device
        self.is_queued = False
        self._lock = threading.Lock()
        self._unpin: Callable[[], object] | None = None
        self._has_tried_to_pin = self._is_closed = False
        self._mapped_bytes = 0
        self._has_tried_to_enlarge = False

    def prepare(self, size_bytes: int = 0) -> bool:
        """Make the slot ready to be written, and return True if it is pinned.

        A new run has no optimizer state, so it waits only for the first `size_bytes`. Raises
        UnbrokenError or OSError if space runs out.
        """
        self.pin()
        size_bytes = size_bytes or self._slot.size_bytes
        if self._unpin is None and self._mapped_bytes < size_bytes:
            self._slot.allocate(size_bytes)
            # Holds the GIL, so it is not done in the background. Pinning maps the pages too.
            self._slot.populate(size_bytes)
            self._mapped_bytes = size_bytes
        return self._unpin is not None

    def enlarge(self) -> None:
        """Move a prepared slot for host tensors into huge pages, once and in the background.

        They last as long as the slot.
        """
        slot = self._slot
        if self._has_tried_to_enlarge or self._device is not None or slot.is_on_disk:
            return
        self._has_tried_to_enlarge = True
        if slot.size_bytes >= huge_pages.WORTHWHILE_BYTES:
            huge_pages.collapse_in_background(slot.fd, slot.size_bytes)

    def pin(self) -> None:
        """Allocate and pin the pages, once, if the slot is for an accelerator."""
        with self._lock:
            if self._device is None or self._has_tried_to_pin or self._is_closed:
                return
            self._slot.allocate()
            self._has_tried_to_pin = True
            try:
                self._unpin = pin(self._slot.memory, self._device)
            except PinningFailed as error:
                _warn_once(str(error))
            if self._unpin is not None:
                _pinned[_identity(self._slot)] = self

    @contextlib.contextmanager
    def kept(self) -> Iterator[Slot | None]:
        """Keep the slot open and pinned during the block.

        Yields None if it is not pinned any more.
        """
        with self._lock:
            yield None if self._unpin is None else self._slot

    def close(self) -> None:
        """Unpin the pages. Call before the slot is closed."""
        self._is_closed = True
        with self._lock:
            unpin = self._unpin
            self._unpin = None
        if unpin is not None:
            unpin()


@contextlib.contextmanager
def fastest_mapping(slot: Slot) -> Iterator[Slot]:
    """Yield this process's pinned mapping of the same memory, or else `slot`.

    Pins nothing, because that may wait for the device.
    """
    pages = _pinned.get(_identity(slot))
    with contextlib.nullcontext() if pages is None else pages.kept() as pinned:
        if pinned is None:
            slot.populate()
        yield pinned or slot


def pin_in_background(pages: Sequence[SlotPages], device: torch.device) -> None:
    """Pin the slots in order, in a thread."""

    def run() -> None:
        for one in pages:
            # The snapshot that needs the slot reports it.
            with contextlib.suppress(UnbrokenError, OSError, RuntimeError):
                enter_side_thread(device)
                one.pin()
            one.is_queued = False

    for one in pages:
        one.is_queued = True
    try:
        threading.Thread(target=run, name="unbroken-pin", daemon=True).start()
    except RuntimeError:
        # No thread starts while Python exits, so the last snapshot pins its own slot.
        for one in pages:
            one.is_queued = False


def allocate_in_background(slots: Sequence[Slot]) -> None:
    """Allocate the slots' pages in a thread.

    It has its own descriptors, so the slots may be closed meanwhile.
    """

    def allocate() -> None:
        for slot in own:
            # The snapshot that needs the slot reports it.
            with contextlib.closing(slot), contextlib.suppress(UnbrokenError, OSError):
                slot.allocate()

    if own := [Slot(os.dup(slot.fd), slot.size_bytes) for slot in slots if slot.unallocated_bytes]:
        threading.Thread(target=allocate, name="unbroken-allocate", daemon=True).start()


def _identity(slot: Slot) -> tuple[int, int, int]:
    file = os.fstat(slot.fd)
    return file.st_dev, file.st_ino, slot.size_bytes


@functools.cache
def _warn_once(reason: str) -> None:
    logger.warning(
        f"WARNING: snapshot memory could not be pinned: {reason}. Training will wait while each "
        "snapshot is copied, at a lower speed. Check the limit on locked memory (ulimit -l), and "
        "whether this kernel and driver can pin shared memory."
    )
