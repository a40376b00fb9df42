"""Read a rank's state for a restore, from the nearest source that verifies: local memory, a peer's
memory, then the checkpoint in storage.

The rank may ask for any region (*box*) of a tensor. After a change from 8 ranks to 4, for example,
each of its shards is assembled from two saved ones.
"""

from __future__ import annotations

import contextlib
import functools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import TypeVar

from unbroken.core.codec.digest import state_root
from unbroken.core.errors import CheckFailed, Damaged
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box
from unbroken.core.tensors.ownership import Layout, ShardMap, shard_piece
from unbroken.snapshot.download import MAX_HOLDERS
from unbroken.snapshot.memory_source import Entry, Key, MemorySource, Source
from unbroken.store.packs.stored_state import StoredState

S = TypeVar("S")
T = TypeVar("T")

SharedRead = Callable[[Sequence[Entry], Sequence[int]], Iterator[tuple[Entry, memoryview, str]]]
"""Reads pieces once for all ranks of a node, from the peers at these positions among the sources.

It yields each piece that it could get and verify, with its bytes and its key in `bytes_from`.
"""

LEAST_SHARED_BYTES = 1 << 20
"""A rank's own pieces are usually a few random states, which are not worth a `SharedRead`."""


class SnapshotReader:
    """Reads one step for one rank. The mesh that saved the step does not matter.

    Args:
        sources: The nodes' parts of the step that are in memory, nearest first. A *holder* of a
            shard is the position in this list of a source that has it.
        stored: Its checkpoint, if it has one. Without it, all `sources` must answer and hold the
            whole state together.
        read_shared: Is tried before this rank reads from a peer itself.

    Attributes:
        pieces: The logical pieces by pointer, with sharded tensors described as a whole.
        world_size: The number of ranks that saved the step.
        bytes_from: The bytes read so far from "memory", "peer" and "storage".
        checksums: The checksums of the logical pieces that have arrived from a peer, by pointer.
        has_assembled: A box was put together from other shards, so no stored checksum covers it.

    Raises:
        Damaged: Here and in all methods, if no source has a valid copy.
    """

    def __init__(
        self,
        sources: Sequence[Source],
        stored: StoredState | None,
        read_shared: SharedRead = lambda entries, holders: iter(()),
    ) -> None:
        self._read_shared = read_shared
        self._sources = sources
        self._stored = stored
        self.bytes_from: Counter[str] = Counter()
        self.checksums: dict[str, bytes] = {}
        self.has_assembled = False
        layouts: dict[int, Layout] = {}
        # Replicas have the same layout, so one of them is asked for it.
        by_id: dict[str, Layout] = {}
        for number, source in enumerate(sources):
            with self._or_storage():
                layouts[number] = by_id.get(source.layout_id) or source.layout(layouts.get(0))
                if source.layout_id:
                    by_id[source.layout_id] = layouts[number]
        try:
            self._shards = ShardMap(layouts, complete=stored is None)
        except CheckFailed as error:
            if stored is None:
                raise Damaged("memory slots", str(error)) from None
            self._shards = ShardMap({})
        if stored is None:
            self.world_size = len({rank for source in sources for rank in source.ranks})
            self.pieces = {pointer: self._shards.piece(pointer) for pointer in self._shards.tilings}
        else:
            self.world_size = stored.world_size
            self.pieces = {pointer: found.piece for pointer, found in stored.pieces.items()}

    @property
    def verified_root(self) -> str:
        """The state root if only the checkpoint is read, whose digests cover every byte.

        Otherwise it is empty.
        """
        if self._sources or self._stored is None:
            return ""
        return state_root((found.piece, found.digest) for found in self._stored.pieces.values())

    def read(self, boxes: Mapping[str, Box | None]) -> Iterator[tuple[Piece, Buffer]]:
        """Yield these logical pieces in any order: as a shard where a box is given, else whole."""
        left = dict(boxes)
        held = {pointer: box for pointer, box in boxes.items() if self._is_in_memory(pointer)}
        for pointer, data in self._from_memory(held):
            piece, box = self.pieces[pointer], left.pop(pointer)
            yield piece if box is None else shard_piece(piece, box), data
        if self._stored is not None:
            shards = {pointer: box for pointer, box in left.items() if box is not None}
            for found, data in self._stored.read(
                [pointer for pointer in left if pointer not in shards]
            ):
                yield found.piece, self._counted("storage", data)
            for found, data in self._stored.read_boxes(shards):
                yield (
                    shard_piece(found.piece, shards[found.piece.pointer]),
                    self._counted("storage", data),
                )

    def read_rank(
        self, rank: int, wanted: Callable[[Piece], bool] = lambda piece: True
    ) -> list[tuple[Piece, Buffer]]:
        """Return pieces that belong to one of the saving ranks alone."""

        def read(number: int) -> list[tuple[Piece, Buffer]]:
            source = self._sources[number]
            entries = [entry for entry in source.entries(rank) if wanted(entry.piece)]
            is_large = sum(entry.size_bytes for entry in entries) >= LEAST_SHARED_BYTES
            found = self._read_all(entries, [number], is_shared=is_large and self._is_peer(number))
            return [(entry.piece, data) for entry, data in found]

        with self._or_storage():
            return _first(read, (at for at, one in enumerate(self._sources) if rank in one.ranks))
        assert self._stored is not None
        return [
            (found.piece, self._counted("storage", data))
            for found, data in self._stored.read_rank(rank, wanted)
        ]

    def _is_in_memory(self, pointer: str) -> bool:
        return (
            pointer in self._shards.tilings and self._shards.piece(pointer) == self.pieces[pointer]
        )

    def _from_memory(self, boxes: Mapping[str, Box | None]) -> Iterator[tuple[str, Buffer]]:
        """Yield the boxes that verify.

        The boxes that a peer holds whole come in batches, because there are thousands of small
        ones.
        """
        left = dict(boxes)
        entries_of = functools.cache(lambda number: self._sources[number].entries())
        for holders, keys in self._held_by_peers(boxes).items():
            with contextlib.suppress(Damaged):  # the rest is read below, from any holder
                entries = [entry for entry in _first(entries_of, holders) if entry.key in keys]
                for entry, data in self._read_all(entries, holders, is_shared=True):
                    self.checksums[entry.piece.pointer] = entry.checksum
                    del left[entry.piece.pointer]
                    yield entry.piece.pointer, data
        for pointer, box in left.items():
            with self._or_storage():
                yield pointer, self._from_any_holder(pointer, box)

    def _held_by_peers(self, boxes: Mapping[str, Box | None]) -> dict[tuple[int, ...], set[Key]]:
        """Return the boxes that must come from another node, grouped by the peers that hold them.

        A box that has to be assembled from several shards is left out.
        """
        found = defaultdict(set)
        for pointer, box in boxes.items():
            tiling = self._shards.tilings[pointer]
            want = box or tiling.whole
            holders = tiling.holders.get(want, ())
            if holders and self._is_peer(holders[0]):
                nearest = tuple(islice(filter(self._is_peer, holders), MAX_HOLDERS))
                found[nearest].add(Key(pointer, want))
        return found

    def _is_peer(self, number: int) -> bool:
        return not isinstance(self._sources[number], MemorySource)

    def _read_all(
        self, entries: Sequence[Entry], holders: Sequence[int], *, is_shared: bool
    ) -> Iterator[tuple[Entry, Buffer]]:
        """Read whole pieces: together with the node's other ranks if `is_shared`, and those that
        remain from the first holder.
        """
        left = {entry.key: entry for entry in entries}
        for entry, data, origin in self._read_shared(entries, holders) if is_shared else ():
            yield left.pop(entry.key), self._counted(origin, data)
        source, rest = self._sources[holders[0]], list(left.values())
        for entry, data in zip(rest, source.read_all(rest), strict=True):
            yield entry, self._counted(_origin(source), data)

    def _from_any_holder(self, pointer: str, box: Box | None) -> Buffer:
        tiling = self._shards.tilings[pointer]

        def read(shard: Box, *span: int) -> Buffer:
            holders = (self._sources[number] for number in tiling.holders[shard])
            return _first(lambda source: self._read(source, Key(pointer, shard), *span), holders)

        want = box or tiling.whole
        self.has_assembled |= want not in tiling.holders
        return read(want) if want in tiling.holders else tiling.assemble([want], read)

    def _read(self, source: Source, key: Key, *span: int) -> Buffer:
        return self._counted(_origin(source), source.read(key, *span))

    def _counted(self, origin: str, data: Buffer) -> Buffer:
        self.bytes_from[origin] += memoryview(data).nbytes
        return data

    def _or_storage(self) -> contextlib.suppress:
        """Suppress a fault of the memory sources if the checkpoint can be read instead."""
        return contextlib.suppress(*() if self._stored is None else (Damaged, ValueError))


def _origin(source: Source) -> str:
    return "memory" if isinstance(source, MemorySource) else "peer"


def _first(read: Callable[[S], T], sources: Iterable[S]) -> T:
    """Return the result of `read` for the first intact source, or raise the first Damaged."""
    errors = []
    for source in sources:
        try:
            return read(source)
        except Damaged as error:
            errors.append(error)
    raise (
        errors[0] if errors else Damaged("memory slots", "no node holds this part of the snapshot")
    )
