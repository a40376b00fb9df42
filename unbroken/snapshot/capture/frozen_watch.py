"""Spare memory snapshots the reading of frozen host tensors that nothing has written.

LoRA on distilgpt2 trains under 1 MB beside 328 MB of frozen weights, whose hashes would be most of
a snapshot's cost. The kernel knows whether their pages have been written, also through `.data` or
NumPy (`core/host/page_watch.py`). Until then, a tensor keeps the fingerprint that was last read.

A checkpoint still reads every tensor, and so finds a bit that has flipped without a write. Nothing
watches an accelerator's memory, so every snapshot reads the tensors there.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from unbroken.core.host.page_watch import PageWatch
from unbroken.core.journal.records import Piece
from unbroken.state.flatten import Item
from unbroken.state.tensors import is_in_logical_order

MIN_BYTES = 256 << 10
"""A smaller tensor is hashed as quickly as its pages are looked up."""

MAX_TENSORS = 4096
"""Watching a tensor can add two mappings, of which Linux allows a process 65,530."""


class FrozenWatch:
    """The fingerprints of one rank's frozen tensors that are proved to be current.

    A snapshot calls `check` at its boundary. Unless it is a checkpoint, it skips the tensors that
    `known` then returns. One that is copied at the boundary also calls `begin` before it reads the
    others, and `learn` with their fingerprints. Only `known` may be called outside the training
    thread.
    """

    def __init__(self) -> None:
        self._pages: PageWatch[Piece] = PageWatch()
        self._tried: set[Piece] = set()
        self._new: set[Piece] = set()
        self._unwritten: dict[Piece, range] = {}
        self._fingerprints: dict[Piece, bytes] = {}

    def check(self) -> None:
        """Find out which tensors are still unwritten."""
        self._unwritten = self._pages.check()

    def known(self, items: Iterable[Item]) -> dict[Piece, bytes]:
        """Return the fingerprints of those items that need not be read."""
        return {
            item.piece: self._fingerprints[item.piece]
            for item in items
            if item.piece in self._fingerprints
            and item.piece in self._unwritten
            and self._unwritten[item.piece] == _span_of(item)
        }

    def begin(self, items: Sequence[Item]) -> None:
        """Watch the items that are new.

        Each is watched only once. An averaged teacher, for example, would otherwise pay for a page
        fault in each of its pages after every snapshot.
        """
        spans = {}
        for item in items:
            is_new = item.piece not in self._tried and len(self._tried) < MAX_TENSORS
            if is_new and (span := _span_of(item)):
                self._tried.add(item.piece)
                if not _is_pinned(item):
                    spans[item.piece] = span
        self._new = set(spans)
        if spans:
            self._pages.add(spans)

    def learn(self, items: Sequence[Item], found: Mapping[Piece, bytes]) -> None:
        """Take in the fingerprints of the items of `begin`. One that is left out has changed."""
        for item in items:
            piece = item.piece
            if piece in self._new and piece in found:
                self._fingerprints[piece] = found[piece]
            elif self._fingerprints.get(piece) != found.get(piece):
                self._fingerprints.pop(piece, None)

    def reset(self) -> None:
        """Stop watching, and forget all tensors."""
        self._pages.close()
        self._tried = set()
        self._fingerprints = {}


def _span_of(item: Item) -> range | None:
    """Return the addresses of an item's bytes, if it is worth watching."""
    tensor = item.data
    if isinstance(tensor, bytes) or not is_in_logical_order(tensor) or tensor.nbytes < MIN_BYTES:
        return None
    return range(tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes)


def _is_pinned(item: Item) -> bool:
    """A device writes pinned memory without the page table."""
    return not isinstance(item.data, bytes) and item.data.is_pinned()
