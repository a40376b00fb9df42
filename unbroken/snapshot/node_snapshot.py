"""Read one node's memory snapshot from its slots.

Each rank lists all its pieces with their fingerprints, but stores only some. The bytes of the
others are in the slot of a replica or in a slot of frozen tensors. They are looked up by name and
fingerprint, so a rank can only get back the bytes that it had.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from functools import cached_property
from itertools import filterfalse
from typing import NamedTuple

from xxhash import xxh3_128

from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Piece
from unbroken.snapshot.slots import Slot, checksum

_Listed = tuple[Piece, bytes]
"""A piece and its fingerprint."""


class Staged(NamedTuple):
    """A piece in a slot.

    Attributes:
        rank: The rank that copied it.
        piece: Its description.
        data: A read-only view of its bytes. Not verified yet.
        checksum: The checksum of the bytes at capture.
        fingerprint: Equal on all replicas of the piece.
        slot: The slot that holds the bytes, or None for the copy of a peer's piece.
    """

    rank: int
    piece: Piece
    data: memoryview
    checksum: bytes
    fingerprint: bytes
    slot: Slot | None

    def verify(self, found: bytes = b"") -> None:
        """Raise Damaged if the bytes have changed since capture.

        `found` is their checksum, if the caller has computed it.
        """
        if (found or checksum(self.data)) != self.checksum:
            # Later snapshots would depend on it too, so make its rank stage the tensors again.
            if self.slot and self.slot.frozen_id:
                self.slot.free()
            raise Damaged(
                f"memory slot of rank {self.rank}",
                f"{self.piece.pointer} does not match its checksum",
            )


class Verifier:
    """Verifies a piece block by block, while other threads scan and hash the same blocks.

    Those threads may call `advance` in any order.
    """

    def __init__(self, staged: Staged) -> None:
        self._staged = staged
        self._hasher = xxh3_128()
        self._done = 0
        self._lock = threading.Lock()

    def advance(self, end: int) -> None:
        """Take in the first `end` bytes. Each byte is read once."""
        with self._lock:
            self._hasher.update(self._staged.data[self._done : end])
            self._done = max(self._done, end)

    def finish(self) -> None:
        """Take in the rest, and raise Damaged if the bytes have changed since capture."""
        self.advance(len(self._staged.data))
        self._staged.verify(self._hasher.digest())


class NodeSnapshot:
    """The snapshot of one step on one node. The constructor reads only the slots' indexes.

    Args:
        slots: The slots of all ranks of the node and the frozen slots that they depend on, in any
            order.

    Raises:
        Damaged: A slot is incomplete or corrupt, or the slots hold different steps.
    """

    def __init__(self, slots: Sequence[Slot]) -> None:
        # Which snapshot each slot holds now, for `is_intact`.
        self._slots = {slot: slot.stamp for slot in slots}
        # By rank: the pieces whose bytes are in its slots, and all pieces that it has.
        self._stored: dict[int, dict[_Listed, Staged]] = defaultdict(dict)
        self._listed: dict[int, list[_Listed]] = {}
        # By `SlotIndex.stage`: ranks that must have the same unsharded logical pieces.
        self._stages: dict[int, set[int]] = defaultdict(set)
        steps = set()
        for slot in slots:
            index, data = slot.index(), slot.data()
            checksums, fingerprints = slot.hash_columns(index)
            pieces = [placed.piece for placed in index.pieces]
            listed = list(zip(pieces, fingerprints, strict=True))
            self._stored[index.rank] |= {
                key: Staged(
                    index.rank,
                    placed.piece,
                    data[placed.offset : placed.offset + placed.size_bytes],
                    value,
                    key[1],
                    slot,
                )
                for placed, key, value in zip(index.pieces, listed, checksums, strict=True)
                if placed.is_stored
            }
            if not slot.frozen_id:
                self._listed[index.rank] = listed
                if any(piece.scope == "logical" for piece in pieces):
                    self._stages[index.stage].add(index.rank)
                steps.add(
                    (index.step, index.generation, index.world_size, index.milestone, index.early)
                )
        if len(steps) != 1:
            raise Damaged("memory slots", f"hold {len(steps)} different snapshots instead of one")
        self.step, self.generation, self.world_size, self.milestone, self.early = steps.pop()
        self.ranks = tuple(sorted(self._listed))

    @property
    def is_intact(self) -> bool:
        """True if no slot has been overwritten, freed or closed."""
        try:
            return all(slot.is_ready and slot.stamp == stamp for slot, stamp in self._slots.items())
        except ValueError:  # closed by another thread
            return False

    def of_rank(self, rank: int) -> list[Staged]:
        """Return all pieces of a rank. Raises Damaged if the bytes of one are in no slot."""
        return self._find(rank, self._listed[rank])

    def own(self, rank: int) -> list[Staged]:
        """Return the pieces that belong to this rank alone, such as its random state."""
        return self._find(rank, [one for one in self._listed[rank] if one[0].scope == "rank"])

    def shared(self) -> list[Staged]:
        """Return each logical piece and each distinct shard once. Check `diverged` first."""
        common, holders = self._logical
        found = self._find(self.ranks[0], common)
        for by_rank in holders:
            found += self._find(min(by_rank), [by_rank[min(by_rank)]])
        return found

    def diverged(self) -> dict[str, list[int]]:
        """Return the logical pieces whose replicas differ, each with the ranks that disagree with
        the lowest one.
        """
        found: dict[str, set[int]] = defaultdict(set)
        for holders in self._logical[1]:
            piece = holders[min(holders)][0]
            ranks = set(holders)
            if not piece.offsets:  # a whole tensor must not be missing on a rank of the same stage
                ranks = ranks.union(*(stage for stage in self._stages.values() if stage & ranks))
            first = holders.get(min(ranks))
            if odd := {rank for rank in ranks if holders.get(rank) != first}:
                found[piece.pointer] |= odd
        return {pointer: sorted(ranks) for pointer, ranks in sorted(found.items())}

    def close(self) -> None:
        """Close the slots. Call only if they were opened for this object."""
        self._stored.clear()
        for slot in self._slots:
            slot.close()

    @cached_property
    def _logical(self) -> tuple[list[_Listed], list[dict[int, _Listed]]]:
        """The logical pieces that are equal on all ranks, and for each other one, every rank's
        version of it. Those are shards, pieces that some ranks lack, and diverged replicas.

        Most pieces are of the first kind, which sets find without a Python call for each.
        """
        first, *others = (self._listed[rank] for rank in self.ranks)
        logical = [one for one in first if one[0].scope == "logical"]
        if not others:
            return logical, []
        common = set(logical).intersection(*others)
        holders: dict[Hashable, dict[int, _Listed]] = defaultdict(dict)
        for rank in self.ranks:
            for listed in filterfalse(common.__contains__, self._listed[rank]):
                if (piece := listed[0]).scope == "logical":
                    box = piece.offsets and (piece.offsets, piece.shape)
                    holders[piece.pointer, box][rank] = listed
        return list(filter(common.__contains__, logical)), list(holders.values())

    def _find(self, rank: int, listed: Iterable[_Listed]) -> list[Staged]:
        own = self._stored[rank]
        return [own.get(one) or self._of_replica(rank, one) for one in listed]

    def _of_replica(self, rank: int, listed: _Listed) -> Staged:
        for other in sorted(self._stored):
            if found := self._stored[other].get(listed):
                return found
        raise Damaged(
            f"memory slot of rank {rank}", f"no slot holds its value of {listed[0].pointer}"
        )
