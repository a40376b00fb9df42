"""Allocate and map a snapshot slot's pages, ahead of the snapshot that needs them.

Linux clears a page at its first use, which takes about 0.6 s per GB.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Collection

from unbroken.core.errors import UnbrokenError
from unbroken.core.host.os import map_pages
from unbroken.snapshot.capture import huge_pages
from unbroken.snapshot.slots import Slot

QUICK_BYTES = 64 << 20
"""A slot of up to this size is mapped by the snapshot itself, without a noticeable delay."""


class SlotPages:
    """Tracks how much of one slot is allocated and mapped, for the rank's `SlotPool`.

    Attributes:
        is_in_preparation: A thread has yet to map them, so a snapshot would wait for that.
    """

    def __init__(self, slot: Slot) -> None:
        self.is_in_preparation = False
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
            self._slot.populate(size_bytes)
            self._mapped_bytes = max(self._mapped_bytes, size_bytes)

    def enlarge(self) -> None:
        """Move a prepared slot into huge pages, once and in the background.

        The huge pages last as long as the slot.
        """
        slot = self._slot
        if self._has_tried_to_enlarge or slot.is_on_disk:
            return
        self._has_tried_to_enlarge = True
        if slot.size_bytes >= huge_pages.WORTHWHILE_BYTES:
            huge_pages.collapse_in_background(slot.fd, slot.size_bytes)

    @staticmethod
    def prepare_in_background(all_pages: Collection[SlotPages]) -> None:
        """Allocate the slots' pages in a thread, and map those of large slots.

        The thread has its own descriptors and views, so the slots may be closed meanwhile.
        """

        def prepare() -> None:
            for pages, own, memory in work:
                # The snapshot that needs the slot reports an error.
                with contextlib.closing(own), memory, contextlib.suppress(UnbrokenError, OSError):
                    own.allocate()
                    if pages.is_in_preparation and pages._slot.fd >= 0:
                        map_pages(memory)
                        pages._mapped_bytes = own.size_bytes
                pages.is_in_preparation = False

        work = []
        for pages in all_pages:
            slot = pages._slot
            pages.is_in_preparation = slot.size_bytes > QUICK_BYTES and not slot.is_mapped
            if pages.is_in_preparation or slot.unallocated_bytes:
                work.append((pages, Slot(os.dup(slot.fd), slot.size_bytes), slot.memory))
        if work:
            threading.Thread(target=prepare, name="unbroken-allocate", daemon=True).start()
