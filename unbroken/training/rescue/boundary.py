"""Remember a rank's state at one boundary, so that a rescue or a trailing snapshot can save it.

Small pieces are copied (*by value*). Large tensors are only *watched* (*by reference*): they may be
saved later if the evidence shows that nothing has written to them since.

Hashing the large state at every boundary would cost too much. The evidence is therefore of three
kinds:

- Version counters and addresses show every in-place operation. `data_writes.py` adds those
  through `.data`. A tensor whose memory the training has given to NumPy counts as written.
- A sample of each tensor shows a write through an older alias that changes much of it, such as a
  swap of averaged weights.
- An *audit* hashes everything at a boundary and again before the update. It finds the tensors that
  the script writes in every step, however few elements it changes. Those are recorded by value from
  then on.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from itertools import compress
from operator import ne
from typing import Any

import msgspec
import torch
import zstandard

from unbroken.agent.rescue.record_file import Record, StepPart
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import Piece
from unbroken.snapshot.capture.copying import Capture
from unbroken.snapshot.capture.sampling import Sampler, window_of
from unbroken.snapshot.slots import LARGE_BYTES, Hashes, checksum
from unbroken.state import tensors
from unbroken.state.flatten import Item
from unbroken.training.progress import Counters
from unbroken.training.rescue import data_writes
from unbroken.training.snapshots.outline import VERSION, Outline, Values

MAX_OWN_BYTES = 1 << 20
"""A rank's own tensor is recorded by value up to this size, because no replica has it."""

Entry = tuple[Piece, bytes | memoryview | None, bool]
"""A piece, its bytes or None if it is held by reference, and `Item.is_partial`."""

_decode_entries = msgspec.msgpack.Decoder(list[tuple[Piece, bytes | None, bool]]).decode


class InDoubt(UnbrokenError):
    """The live state is not known to be that of the boundary."""


class Division:
    """Divides the tensors of an outline into those that a record holds by value, and those that it
    watches. `rewritten` names the tensors that an audit has seen change before the update.
    """

    def __init__(self, outline: Outline, rewritten: Set[str]) -> None:
        self.outline = outline
        self.rewritten = rewritten
        self.copied, self.watched = _divide(outline.model_tensors, rewritten)
        # The names of 20,000 parameters take 28 MB, and a fiftieth of that when compressed.
        self.encoded = zstandard.compress(
            msgspec.msgpack.encode([*_by_value(outline.fixed), *_by_reference(self.watched)]), 1
        )
        self.tensors = _tensors_of(self.watched)
        self.sampler = Sampler(self.tensors)
        self.not_in_numpy = [item for item in self.watched if _is_resizable_on_host(item.data)]


class Boundary:
    """The copied pieces of one boundary, and the evidence about its watched tensors.

    The training thread makes it. Other threads may read it until the next update.

    Attributes:
        watched: The large tensors outside the optimizers, which the record holds by reference.
        audit: The hashes at the boundary of the newest audit.
        is_audited: The newest audit began at this boundary.
    """

    def __init__(self, division: Division, counters: Counters, optimizer_values: Values) -> None:
        self.step = counters.step
        self._division = division
        self.outline = division.outline
        self.audit: Mapping[str, Hashes] = {}
        self.is_audited = False
        self._moving = moving = self.outline.moving(counters)
        copied, watched = _divide(moving, division.rewritten)
        self._copied = [*division.copied, *copied]
        self.watched = [*division.watched, *watched]
        self._tensors = [*division.tensors, *_tensors_of(watched)]
        self._samplers = [division.sampler, Sampler(_tensors_of(watched))]
        self._versions = self._read_versions()
        self._addresses = self._read_addresses()
        self._data_counters = data_writes.begin()
        self._writes = self.outline.writes(optimizer_values)
        lasting, passing = self._samplers
        self._samples = lasting.read(self._addresses[: len(division.tensors)]) + passing.read()
        self._entries = [
            *_by_value([*self._copied, *(item for item in moving if isinstance(item.data, bytes))]),
            *_by_reference(watched),
        ]
        watched_names = "".join(item.piece.pointer for item in watched)
        # A rank can stand in for a dead one whose record has the same likeness.
        self._likeness = checksum((self.outline.layout + watched_names).encode() + self._samples)

    def record(self, generation: int, *, milestone: bool) -> Record:
        """Return the step record."""
        pieces = msgspec.Raw(msgspec.msgpack.encode(self._entries))
        return Record(
            self._division.encoded,
            msgspec.msgpack.encode(
                StepPart(generation, self.step, milestone, self._likeness, "", pieces)
            ),
        )

    def audited(self) -> dict[str, Item]:
        """Return the live pieces that an audit compares, by pointer."""
        rewritten = [
            item for item in self._copied if item.piece.pointer in self._division.rewritten
        ]
        return {
            item.piece.pointer: item
            for item in (*self.watched, *rewritten, *self.outline.optimizer_state())
        }

    def keep(self) -> Callable[[], list[Item]]:
        """Return a function that lists the pieces of this boundary's snapshot, with the recorded
        values in place of live ones.

        Call this at the boundary. The function is for another thread.
        """
        # A large tensor stays a tensor, because its fingerprint depends on its device.
        large = [
            item.data
            for item in self._copied
            if not isinstance(item.data, bytes) and item.nbytes >= LARGE_BYTES
        ]
        clones = {id(tensor): tensor.detach().clone() for tensor in large}

        def items() -> list[Item]:
            values: dict[int, torch.Tensor | bytes] = {
                id(item.data): bytes(data or b"")
                for item, (_, data, _) in zip(self._copied, self._entries, strict=False)
            }
            values |= clones
            live = self.outline.snapshot(self._moving)
            return [
                Item(item.piece, values[id(item.data)], item.is_partial)
                if id(item.data) in values
                else item
                for item in live
            ]

        return items

    def verify(self) -> tuple[list[Item], dict[str, Hashes]]:
        """Return the pieces that the record does not hold, and the hashes that they had at the
        boundary.

        Raises:
            InDoubt: One of them may have been written since.
        """
        # The training thread may be running, so the evidence is read on both sides of the hashing.
        touched = self.touched()
        items = [*self.watched, *self.outline.optimizer_state()]
        hashes = hash_items(items)
        touched |= self.touched()
        self.require_unchanged(
            touched, {pointer: found.fingerprint for pointer, found in hashes.items()}
        )
        return items, hashes

    def require_unchanged(self, touched: set[str], fingerprints: Mapping[str, bytes]) -> None:
        """Raise InDoubt unless the live tensors had the values of this boundary when they were
        hashed.

        Args:
            touched: The result of `touched`, called after the hashing.
            fingerprints: The hashes, by pointer.
        """
        # A written tensor passes if it still has its audited hash. A constant may be written with
        # its own value, as DDP does when it broadcasts buffers.
        suspects = (
            touched | (self.audit.keys() & fingerprints.keys()) if self.is_audited else touched
        )
        for pointer in sorted(suspects):
            if (
                pointer not in self.audit
                or fingerprints.get(pointer) != self.audit[pointer].fingerprint
            ):
                raise InDoubt(f"{pointer} has been written since the end of step {self.step}")

    def written_weights(self) -> set[str]:
        """Return the trained weights that an in-place operation has written, even if it has left
        their values unchanged.
        """
        return {item.piece.pointer for item in self._written() if item.piece.kind == "parameter"}

    def touched(self) -> set[str]:
        """Return the watched tensors that have been written or moved.

        Raises InDoubt if a value is seen to have changed.
        """
        if self.outline.writes(self.outline.optimizer_values()) != self._writes:
            raise InDoubt(
                "the optimizer's state or a sharded weight has been written since the end of step "
                f"{self.step}"
            )
        if b"".join(sampler.read_again() for sampler in self._samplers) != self._samples:
            raise InDoubt(f"weights have been written since the end of step {self.step}")
        moved = compress(self.watched, map(ne, self._read_addresses(), self._addresses))
        return {item.piece.pointer for item in (*self._written(), *moved)}

    def _written(self) -> Iterator[Item]:
        yield from compress(self.watched, map(ne, self._read_versions(), self._versions))
        if addresses := data_writes.written_addresses(self._data_counters):
            yield from compress(self.watched, map(addresses.__contains__, self._addresses))
        yield from (
            one for one in self._division.not_in_numpy if not _is_resizable_on_host(one.data)
        )

    def _read_versions(self) -> list[int]:
        return list(map(VERSION, self._tensors))

    def _read_addresses(self) -> list[int]:
        return list(map(torch.Tensor.data_ptr, self._tensors))


def hash_items(items: Sequence[Item]) -> dict[str, Hashes]:
    """Return the hashes of live pieces by pointer."""
    return {piece.pointer: hashes for piece, hashes in Capture(items, {}).finish().items()}


def items_of(record: Record, live: Sequence[Item]) -> list[Item]:
    """Return a rank's whole state, given its record and the result of `Boundary.verify` on that
    rank or on a replica.
    """
    others = {item.piece.pointer: item for item in live}
    items = []
    for piece, data, is_partial in (
        *_decode_entries(zstandard.decompress(record.outline)),
        *_decode_entries(record.step_part().pieces),
    ):
        if data is None:
            if piece.pointer not in others or others[piece.pointer].piece != piece:
                raise InDoubt(f"it has no replica of {piece.pointer}")
        elif piece.dtype in tensors.DTYPES and len(data) >= LARGE_BYTES:
            # A large tensor is compared between ranks on its own.
            items.append(
                Item(piece, torch.frombuffer(bytearray(data), dtype=torch.uint8), is_partial)
            )
        else:
            items.append(Item(piece, data, is_partial))
    return [*items, *live]


def _divide(items: Sequence[Item], rewritten: Set[str]) -> tuple[list[Item], list[Item]]:
    """Return the tensors to copy, and those to watch."""
    copied, watched = [], []
    for item in items:
        if isinstance(item.data, bytes):
            continue
        piece = item.piece
        is_weight = piece.kind in ("parameter", "frozen")
        is_small = item.nbytes < (MAX_OWN_BYTES if piece.scope == "rank" else LARGE_BYTES)
        if piece.pointer in rewritten or (is_small and not is_weight):
            copied.append(item)
        else:
            watched.append(item)
    return copied, watched


def _is_resizable_on_host(tensor: Any) -> bool:
    """Return True for a host tensor that NumPy cannot write: `numpy()` makes it unresizable."""
    return bool(tensor.is_cpu and tensor.untyped_storage().resizable())


def _tensors_of(items: Sequence[Item]) -> list[torch.Tensor]:
    return [item.data for item in items if not isinstance(item.data, bytes)]


def _by_value(items: Sequence[Item]) -> list[Entry]:
    with torch.no_grad():
        values = iter(
            to_host([item.data.reshape(-1) for item in items if not isinstance(item.data, bytes)])
        )
    return [
        (item.piece, item.data if isinstance(item.data, bytes) else next(values), item.is_partial)
        for item in items
    ]


def _by_reference(items: Sequence[Item]) -> list[Entry]:
    return [(item.piece, None, item.is_partial) for item in items]


def sample_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of the elements that a `Sampler` reads."""
    return tensor.as_strided(*window_of(tensor))


def to_host(vectors: Sequence[torch.Tensor]) -> list[memoryview]:
    """Return a copy of the bytes of each vector, with one transfer for each device and dtype."""
    groups: dict[Any, list[int]] = defaultdict(list)
    for number, vector in enumerate(vectors):
        groups[vector.device, vector.dtype].append(number)
    found = [memoryview(b"")] * len(vectors)
    for numbers in groups.values():
        joined, start = tensors.host_bytes(torch.cat([vectors[number] for number in numbers])), 0
        for number in numbers:
            end = start + vectors[number].nbytes
            found[number] = joined[start:end]
            start = end
    return found
