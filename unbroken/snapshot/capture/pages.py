"""Allocate and map a snapshot slot's pages, ahead of the snapshot that needs them."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Sequence

from unbroken.core.errors import UnbrokenError
from unbroken.snapshot.capture import huge_pages
from unbroken.snapshot.slots import Slot


class SlotPages:
    """The pages of one slot."""

    def __init__(self, slot: Slot) -> None:
        self._slot = slot
        self._mapped_bytes = 0
        self._has_tried_to_enlarge = False

    def prepare(self, size_bytes: int = 0) -> None:
        """Make the slot ready to be written.

        A new run has no optimizer state, so it waits only for the first `size_bytes`. Raises
        UnbrokenError or OSError if space runs out.
        """
        size_bytes = size_bytes or self._slot.size_bytes
        if self._mapped_bytes < size_bytes:
            self._slot.allocate(size_bytes)
            self._slot.populate(size_bytes)  # holds the GIL, so it is not done in the background
            self._mapped_bytes = size_bytes

    def enlarge(self) -> None:
        """Move a prepared slot into huge pages, once and in the background.

        They last as long as the slot.
        """
        slot = self._slot
        if self._has_tried_to_enlarge or slot.is_on_disk:
            return
        self._has_tried_to_enlarge = True
        if slot.size_bytes >= huge_pages.WORTHWHILE_BYTES:
            huge_pages.collapse_in_background(slot.fd, slot.size_bytes)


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
