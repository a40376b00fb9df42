"""Decide which pieces a rank stages, and copy them into a slot.

To *stage* a piece is to copy it into a slot. Eight DDP ranks on a node hold the same tensors, so
each stages about an eighth of them. Each rank still computes a *fingerprint*, a hash on the
tensor's own device, of all its tensors, so that diverged replicas are detected. Where no rank has a
replica, as under FSDP, each stages all that it holds, and the checksums of the copies on the host
serve as fingerprints. That saves thousands of kernels.

A slot is hashed with XXH3 during the copy, while its bytes are in the cache. If the checksums of a
committed snapshot still match, it has the state root that was committed. Its restore therefore need
not compute that root with BLAKE3 again.
"""

from __future__ import annotations

import operator
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import torch
from xxhash import xxh3_128, xxh3_128_digest

from unbroken.core.codec.digest import text_digest
from unbroken.core.journal.records import STAGED_ONCE, Piece, Placed, SlotIndex
from unbroken.core.tensors.alignment import places
from unbroken.snapshot.capture.device_copy import DeviceCopy
from unbroken.snapshot.capture.reserve import ReservedCopy, copier
from unbroken.snapshot.capture.row_sums import is_dense
from unbroken.snapshot.capture.staging import CACHED_BYTES, copy_and_hash
from unbroken.snapshot.slots import LARGE_BYTES, Hashes, slot_bytes
from unbroken.state.flatten import Item, sizes_of, view
from unbroken.state.tensors import borrowed_bytes, borrowed_views

_THREAD_BYTES = 16 << 20
_MAX_THREADS = 8
_WRITTEN_BY_OPTIMIZER = ("parameter", "optimizer_state")


class Replicas(NamedTuple):
    """The ranks of this node, including this one, that hold the same tensors as this rank.

    Attributes:
        whole: The ranks with the same unsharded tensors.
        shards: The ranks that also have the same shards.
        are_whole_unique: No two ranks of the job hold the same whole tensors.
        are_shards_unique: No two ranks of the job hold the same shards.
    """

    whole: tuple[int, ...]
    shards: tuple[int, ...]
    are_whole_unique: bool = False
    are_shards_unique: bool = False

    @classmethod
    def among(cls, rank: int, layouts: Mapping[int, tuple[str, str]]) -> Replicas:
        """Find a rank's replicas, given `layout_of` for each rank of its node."""
        whole = tuple(other for other in sorted(layouts) if layouts[other][0] == layouts[rank][0])
        return cls(whole, tuple(other for other in whole if layouts[other] == layouts[rank]))

    @classmethod
    def in_job(
        cls, rank: int, layouts: Sequence[tuple[str, str]], node_ranks: Sequence[int]
    ) -> Replicas:
        """Like `among`, given `layout_of` for each rank of the job."""
        return cls.among(rank, {other: layouts[other] for other in node_ranks})._replace(
            are_whole_unique=len({whole for whole, _ in layouts}) == len(layouts),
            are_shards_unique=len(set(layouts)) == len(layouts),
        )

    def without(self, ranks: Container[int]) -> Replicas:
        return self._replace(
            whole=tuple(other for other in self.whole if other not in ranks),
            shards=tuple(other for other in self.shards if other not in ranks),
        )

    def of(self, piece: Piece) -> tuple[int, ...]:
        """Return the ranks among which the staging of such pieces is divided."""
        return self.shards if piece.offsets else self.whole

    def unique(self, items: Sequence[Item]) -> set[Piece]:
        """Return the trained weights and optimizer state that have no replica in the job."""
        if not self.are_shards_unique:
            return set()
        return {
            item.piece
            for item in items
            if item.piece.kind in _WRITTEN_BY_OPTIMIZER
            and (item.piece.offsets or self.are_whole_unique)
        }


def layout_of(items: Sequence[Item]) -> tuple[str, str]:
    """Return digests of the names of a rank's logical pieces, and of the positions of
    its shards.
    """
    pieces = [item.piece for item in items if item.piece.scope == "logical" and not item.is_partial]
    boxes = (f"{piece.pointer}{piece.offsets}{piece.shape}" for piece in pieces if piece.offsets)
    return text_digest(*sorted(piece.pointer for piece in pieces)), text_digest(*sorted(boxes))


def left_to_others(items: Sequence[Item], rank: int, replicas: Replicas) -> set[Piece]:
    """Return the pieces that other ranks stage.

    All replicas compute the same assignment without communication.

    The largest piece goes first, to the rank with the fewest bytes. Frozen tensors are assigned
    separately, so they keep their rank.
    """
    if replicas.whole == (rank,):
        return set()
    shared = [
        item
        for item, size_bytes in zip(items, sizes_of(items), strict=True)
        if size_bytes >= LARGE_BYTES and item.piece.scope == "logical" and not item.is_partial
    ]
    loads: dict[tuple[bool, bool], dict[int, int]] = defaultdict(lambda: defaultdict(int))
    others = set()
    for item in sorted(shared, key=lambda item: (-item.nbytes, item.piece.pointer)):
        load = loads[bool(item.piece.offsets), is_frozen(item)]
        owner = min(replicas.of(item.piece), key=load.__getitem__)
        load[owner] += item.nbytes
        if owner != rank:
            others.add(item.piece)
    return others


def is_frozen(item: Item) -> bool:
    """Return True for a large parameter that is not trained, or a constant tensor."""
    return item.piece.kind in STAGED_ONCE and item.nbytes >= LARGE_BYTES


def plan_slot(
    items: Sequence[Item],
    *,
    generation: int = 0,
    step: int = 0,
    rank: int = 0,
    world_size: int = 1,
    milestone: bool = False,
    stage: int = 0,
    elsewhere: Collection[Piece] = (),
) -> SlotIndex:
    """Lay out a slot.

    The pieces in `elsewhere` are listed but take no space. Reads no tensor data.
    """
    sizes = sizes_of(items)
    are_stored = (
        [item.piece not in elsewhere for item in items] if elsewhere else [True] * len(items)
    )
    *starts, _ = places(list(map(operator.mul, sizes, are_stored)))
    pieces = [
        Placed(piece=item.piece, offset=start, size_bytes=size_bytes, is_stored=is_stored)
        for item, start, size_bytes, is_stored in zip(items, starts, sizes, are_stored, strict=True)
    ]
    return SlotIndex(
        generation=generation,
        step=step,
        rank=rank,
        world_size=world_size,
        milestone=milestone,
        pieces=tuple(pieces),
        stage=stage,
    )


class SlotLayout:
    """The plan of one rank's snapshots: which pieces it stages, and where they go in a slot.

    The `Snapshotter` reuses it until a piece appears, goes, or changes its shape, dtype, size or
    role.

    Attributes:
        frozen: The positions among the items of the frozen tensors that this rank stages.
        replicated: The positions of the frozen weights whose staging several ranks divide.
        others: The pieces that other ranks stage.
        unique: The trained pieces that have no replica. Their checksums serve as fingerprints.
    """

    def __init__(
        self, items: Sequence[Item], rank: int, world_size: int, replicas: Replicas
    ) -> None:
        self._structure = _structure_of(items), replicas
        self.others = left_to_others(items, rank, replicas)
        self.unique = replicas.unique(items)
        frozen = {
            number: item.piece
            for number, item in enumerate(items)
            if item.piece.kind in STAGED_ONCE and is_frozen(item)
        }
        self.frozen = [number for number, piece in frozen.items() if piece not in self.others]
        self.replicated = [
            number
            for number, piece in frozen.items()
            if (piece.kind, piece.scope) == ("frozen", "logical") and len(replicas.of(piece)) > 1
        ]
        # Ranks with the same `SlotIndex.stage` must list the same unsharded pieces. A rank with
        # pieces that its replicas may lack, as under ZeRO, gets a number that no other rank has.
        stage = world_size + rank if any(self._structure[0].are_partial) else replicas.whole[0]
        self._plan = partial(plan_slot, rank=rank, world_size=world_size, stage=stage)
        self._placed: tuple[set[Piece], SlotIndex, int] | None = None

    def fits(self, items: Sequence[Item], replicas: Replicas) -> bool:
        """Return True if these items have the structure that the layout was made for."""
        return (_structure_of(items), replicas) == self._structure

    def place(self, items: Sequence[Item], staged: Set[Piece]) -> tuple[SlotIndex, int]:
        """Return the index and the size of a slot.

        The pieces in `staged` are in the slot of frozen tensors.
        """
        if self._placed is None or self._placed[0] != staged:
            index = self._plan(items, elsewhere=self.others | staged)
            self._placed = set(staged), index, slot_bytes(index)
        return self._placed[1:]


class _Structure(NamedTuple):
    pieces: list[Piece]
    sizes: list[int]
    are_partial: list[bool]


def _structure_of(items: Sequence[Item]) -> _Structure:
    return _Structure(
        [item.piece for item in items],
        sizes_of(items),
        [item.is_partial for item in items],
    )


class Capture:
    """One pass over a rank's live state, which hashes each piece and copies some into a slot.

    Host memory is read in the constructor. Work on accelerators is completed by `finish`.

    Args:
        items: What to read.
        targets: Where to copy each piece. Those without a target are only fingerprinted.
        unique: The pieces whose checksums serve as their fingerprints; see `Replicas.unique`.
        is_audited: Fingerprint the `unique` pieces on their device too, so that the result of
            `wait` can be compared with `fingerprints` of the live tensors, as a rescue does.
        is_beside_training: The caller is on the side stream, so `finish` makes all copies.
        overlap: Leave the parameters and optimizer state on accelerators to `finish`, which may run
            in another thread.
        copied: Called by `finish` once the tensors may be modified again.

    Attributes:
        unchecked: The large tensors that are copied from a device without a fingerprint, so that
            nothing shows a write during the copy.
    """

    def __init__(
        self,
        items: Sequence[Item],
        targets: Mapping[Piece, memoryview],
        *,
        unique: Set[Piece] = frozenset(),
        is_audited: bool = False,
        is_beside_training: bool = False,
        overlap: bool = False,
        copied: Callable[[], None] = lambda: None,
    ) -> None:
        self._targets = dict(targets)
        self._copied = copied
        self._devices: dict[torch.device, DeviceCopy | ReservedCopy] = {}
        self._checksums: dict[Piece, bytes] = {}
        self._on_device: dict[Piece, bytes] | None = None
        self._unique = unique
        self.unchecked: dict[Piece, tuple[torch.Tensor, memoryview]] = {}
        large_on_host = []
        for item in self._copy_small_items(items):
            assert isinstance(item.data, torch.Tensor)
            piece = item.piece
            size_bytes = item.data.nbytes
            is_large = size_bytes >= LARGE_BYTES
            # These are hashed on the host. The rest is work for the tensor's device.
            if item.data.is_cpu or not size_bytes or not (is_large or piece in targets):
                if size_bytes > CACHED_BYTES:
                    large_on_host.append(item)
                else:
                    self._checksums[piece] = _copy_small(item.data, targets.get(piece))
                continue
            if item.data.device not in self._devices:
                self._devices[item.data.device] = copier(item.data.device)
            device = self._devices[item.data.device]
            is_later = overlap and is_large and piece.kind in _WRITTEN_BY_OPTIMIZER
            # Only a unique, dense tensor that is copied at once goes without a fingerprint.
            if is_large and (
                is_later or is_audited or piece not in unique or not is_dense(item.data)
            ):
                device.fingerprint(piece, item.data)
            elif is_large:
                self.unchecked[piece] = item.data, targets[piece]
            if piece in targets:
                device.copy(piece, item.data, targets[piece], later=is_later)
        for device in self._devices.values():
            device.submit(is_beside_training=is_beside_training)
        self._checksums |= _in_threads(
            lambda item: _copy_and_hash(view(item), targets.get(item.piece)), large_on_host
        )

    def _copy_small_items(self, items: Sequence[Item]) -> list[Item]:
        """Copy and hash the bytes and the small host tensors together, and return the other items.

        These are most pieces of a check, so there is no Python call for each.
        """
        if not items:  # `SlotWriter.copy_small` has left nothing
            return []
        values = {item.piece: item.data for item in items if type(item.data) is bytes}
        tensors: list[Any] = [item for item in items if type(item.data) is not bytes]
        small = {
            item.piece: item.data
            for item in tensors
            if item.data.is_cpu and item.data.nbytes <= CACHED_BYTES
        }
        sources = values | dict(zip(small, borrowed_views(list(small.values())), strict=True))
        for piece in sources.keys() & self._targets.keys():
            self._targets[piece][:] = sources[piece]
        self._checksums |= zip(sources, map(xxh3_128_digest, sources.values()), strict=True)
        return [item for item in tensors if item.piece not in small]

    def wait(self) -> dict[Piece, bytes]:
        """Wait for the accelerators, and return the fingerprints of what was read.

        A piece that has not been fingerprinted on its device has its checksum.

        Raises ChangedDuringCopy if an overlapped copy is inconsistent.
        """
        if self._on_device is None:
            self._on_device = {}
            try:
                for device in self._devices.values():
                    for piece, (checksum, fingerprint) in device.finish().items():
                        self._checksums[piece] = checksum
                        self._on_device[piece] = fingerprint or checksum
            finally:
                self._copied()
        return self._checksums | self._on_device

    def listed(self) -> tuple[dict[Piece, bytes], dict[Piece, bytes]]:
        """Wait, and return the checksums and the fingerprints for the slot.

        A device's tensor that another rank stores has the checksum b"".
        """
        found = self.wait()
        unique = self._unique & (self._on_device or {}).keys()
        return self._checksums, found | {piece: self._checksums[piece] for piece in unique}

    def finish(self) -> dict[Piece, Hashes]:
        """Wait for the accelerators, and return each piece's checksum and fingerprint."""
        checksums, found = self.listed()
        return {piece: Hashes(checksums[piece], found[piece]) for piece in found}


def fingerprints(items: Sequence[Item]) -> dict[Piece, bytes]:
    """Return the fingerprints of live items.

    Large tensors are read where they are, without a copy.
    """
    return Capture(items, {}).wait()


def checksums(items: Sequence[Item]) -> dict[Piece, bytes]:
    """Return the checksums of live items. Those on accelerators are copied to the host for that."""
    devices: dict[torch.device, DeviceCopy] = {}
    on_host = []
    for item in items:
        if isinstance(item.data, bytes) or item.data.is_cpu:
            on_host.append(item)
        else:
            device = devices.setdefault(item.data.device, DeviceCopy(item.data.device))
            device.copy(item.piece, item.data, None, later=False)
    found = fingerprints(on_host)
    for device in devices.values():
        device.submit(is_beside_training=False)
        found |= {piece: hashes.checksum for piece, hashes in device.finish().items()}
    return found


def _copy_small(tensor: torch.Tensor, target: memoryview | None) -> bytes:
    source = borrowed_bytes(tensor)
    if target is not None:
        target[:] = source
    return xxh3_128_digest(source)


def _copy_and_hash(source: memoryview, target: memoryview | None) -> bytes:
    hasher = xxh3_128()
    copy_and_hash(source, target, hasher)
    return hasher.digest()


def _in_threads(read: Callable[[Item], bytes], items: Sequence[Item]) -> dict[Piece, bytes]:
    """Apply `read` to all items, with as many threads as torch would use."""
    threads = min(
        torch.get_num_threads(), _MAX_THREADS, sum(item.nbytes for item in items) // _THREAD_BYTES
    )
    # A pool takes no work in an exit handler.
    if threads < 2 or not threading.main_thread().is_alive():
        return {item.piece: read(item) for item in items}
    with ThreadPoolExecutor(threads, "unbroken-capture") as pool:
        return {item.piece: value for item, value in zip(items, pool.map(read, items), strict=True)}
