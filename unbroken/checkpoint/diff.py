"""Compare two checkpoints variable by variable, reading only chunks whose digests differ.

A manifest gives each piece as *extents*, which are byte ranges of chunks. Arrays are streamed along
those, a few chunks at a time. Two kinds have no extents, so both sides are held in memory whole: a
sharded tensor, and a half-precision copy that is *derived* by rounding float32 weights.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

import msgspec
from msgspec import UNSET, Struct

from unbroken.checkpoint.elements import Apart, item_bytes
from unbroken.checkpoint.reader import checked_manifests, commit_of, newest_plausible
from unbroken.core.errors import Damaged, NoCheckpoint
from unbroken.core.journal.records import CommitEntry, Manifest, StoredPiece
from unbroken.core.limits import CHUNK_BYTES
from unbroken.core.ports import Buffer
from unbroken.state.scalars import decode, is_array, is_scalar
from unbroken.store.packs.loading import Chunks, read_pieces
from unbroken.store.packs.shards import tensor_pointer
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Repository

What = Literal["added", "removed", "type", "role", "value"]
Name = tuple[str, int]
"""A pointer and a rank, or -1 for a piece that is the same on all ranks."""

_MAX_SHOWN_CHARS = 80
_MAX_SHOWN_BYTES = 4096
_CONTAINERS = (
    "py:dict",
    "py:OrderedDict",
    "py:Counter",
    "py:state_dict",
    "py:list",
    "py:tuple",
    "py:deque",
)


class Difference(Struct, frozen=True, kw_only=True):
    """A variable that differs.

    Attributes:
        before: The first value as text, or its dtype and shape. `after` is the second.
        num_differing: How many of `num_elements` elements differ in their bits.
        first: Index of the first such element.
        max_abs: Largest absolute difference, or None if undefined, as with NaN.
        counts: False for informational metadata and for ranks that only one side has.
    """

    name: str
    rank: int | None
    role: str
    what: What
    counts: bool = True
    before: str = ""
    after: str = ""
    num_differing: int = 0
    num_elements: int = 0
    max_abs: float | int | None = None
    first: list[int] | None = None


class _Side(NamedTuple):
    """A stored piece and the manifest that holds it.

    A sharded tensor has no extents, and is read through `sharded`.
    """

    stored: StoredPiece
    manifest: Manifest
    chunks: Chunks
    sharded: StoredState | None = None

    def read(self, repository: Repository) -> Buffer:
        if self.sharded is not None:
            return self.sharded.get(self.stored.piece.pointer)
        ((_, data),) = read_pieces(repository.tier, self.manifest, [self.stored])
        return data


def compare(
    a: tuple[Repository, CommitEntry], b: tuple[Repository, CommitEntry]
) -> list[Difference]:
    """Return every difference from checkpoint `a` to checkpoint `b`, sorted by name.

    Raises Damaged, naming what cannot be read.
    """
    ours, theirs = _sides(*a), _sides(*b)
    found: dict[Name, Difference] = {}
    changed = [
        name
        for name in ours.keys() & theirs.keys()
        if _is_other(ours[name].stored, theirs[name].stored)
    ]
    for name in ours.keys() ^ theirs.keys():
        side = ours.get(name) or theirs[name]
        form = _form(side.stored)
        is_added = name in theirs
        found[name] = _difference_at(
            side,
            "added" if is_added else "removed",
            before="" if is_added else form,
            after=form if is_added else "",
        )
    num_ranks = [1 + max((rank for _, rank in sides), default=0) for sides in (ours, theirs)]
    changed_containers = {pointer.rpartition("/")[0] for pointer, _ in found}
    for name in sorted(changed, key=lambda name: _place(ours[name])):
        mine, other = ours[name], theirs[name]
        if mine.stored.piece.dtype in _CONTAINERS and name[0] in changed_containers:
            continue  # reported through its added or removed children
        difference = _difference(a[0], mine, b[0], other)
        # In format 3, equal tensors on two meshes have different digests.
        if difference.num_differing or not difference.num_elements:
            found[name] = difference
    return [
        msgspec.structs.replace(
            found[name], counts=found[name].role != "recorded" and name[1] < min(num_ranks)
        )
        for name in sorted(found)
    ]


def _sides(repository: Repository, commit: CommitEntry) -> dict[Name, _Side]:
    found: dict[Name, _Side] = {}
    manifests = checked_manifests(repository, commit)
    state = StoredState(repository.tier, commit, manifests=manifests)
    for manifest in manifests:
        chunks = Chunks(repository.tier, manifest)
        for stored in manifest.pieces:
            if stored.rank is None and stored.piece.offsets is not UNSET:
                side = _Side(state.pieces[tensor_pointer(stored.piece)], manifest, chunks, state)
            else:
                side = _Side(stored, manifest, chunks)
            found.setdefault(
                (side.stored.piece.pointer, -1 if stored.rank is None else stored.rank), side
            )
    return found


def _is_other(a: StoredPiece, b: StoredPiece) -> bool:
    return (a.digest, a.piece.dtype, a.piece.shape, a.piece.role) != (
        b.digest,
        b.piece.dtype,
        b.piece.shape,
        b.piece.role,
    )


def _place(side: _Side) -> int:
    """Return a sort key that reads the chunks shared by small pieces in order."""
    return side.stored.extents[0].chunk if side.stored.extents else -1


def _difference(a: Repository, mine: _Side, b: Repository, other: _Side) -> Difference:
    one, two = mine.stored.piece, other.stored.piece
    if (one.dtype, one.shape) != (two.dtype, two.shape):
        return _difference_at(mine, "type", before=_form(mine.stored), after=_form(other.stored))
    if mine.stored.digest == other.stored.digest:
        return _difference_at(mine, "role", before=one.role, after=two.role)
    size = item_bytes(one.dtype)
    if not size:
        return _difference_at(mine, "value", before=_value(a, mine), after=_value(b, other))
    apart = Apart(one.dtype)
    has_extents = mine.stored.extents and other.stored.extents
    blocks = _blocks(mine, other, size) if has_extents else _whole_blocks(a, mine, b, other)
    for offset, x, y in blocks:
        apart.add(offset, x, y)
    return Difference(
        name=one.pointer,
        rank=mine.stored.rank,
        role=one.role,
        what="value",
        before=_form(mine.stored),
        after=_form(other.stored),
        num_differing=apart.num,
        num_elements=mine.stored.size_bytes // size,
        max_abs=apart.max_abs,
        first=apart.place(one.shape),
    )


def _whole_blocks(
    a: Repository, mine: _Side, b: Repository, other: _Side
) -> Iterator[tuple[int, Buffer, Buffer]]:
    """Yield both pieces block by block, after reading each in full.

    They have the same dtype and shape.
    """
    x, y = mine.read(a), other.read(b)
    for at in range(0, len(x), CHUNK_BYTES):
        yield at, memoryview(x)[at : at + CHUNK_BYTES], memoryview(y)[at : at + CHUNK_BYTES]


def _blocks(mine: _Side, other: _Side, item: int) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the byte offset and both sides' bytes, block by block, in whole elements.

    Chunks that are the same on both sides are not read. An element that straddles two chunks is
    carried over to the next block.
    """
    if mine.stored.size_bytes != other.stored.size_bytes:
        raise Damaged(
            mine.stored.piece.pointer,
            "has the same dtype and shape in both checkpoints, but different sizes",
        )
    offset = 0
    x = b""
    y = b""
    for span in _spans(mine, other):
        here, there = span.mine, span.other
        if not x and span.length % item == 0 and (here.id, here.start) == (there.id, there.start):
            offset += span.length
            continue
        x += here.read(mine, span.length)
        y += there.read(other, span.length)
        whole = len(x) - len(x) % item
        yield offset, x[:whole], y[:whole]
        offset = offset + whole
        x = x[whole:]
        y = y[whole:]


class _At(NamedTuple):
    """A position in a chunk."""

    number: int
    id: str
    start: int

    def read(self, side: _Side, length: int) -> bytes:
        return bytes(
            memoryview(side.chunks.get(self.number).data)[self.start : self.start + length]
        )


class _Span(NamedTuple):
    length: int
    mine: _At
    other: _At


def _spans(mine: _Side, other: _Side) -> Iterator[_Span]:
    """Split both pieces at the boundaries of either side's extents."""
    places = [iter(_extents(side)) for side in (mine, other)]
    at = [(_At(0, "", 0), 0), (_At(0, "", 0), 0)]
    left = mine.stored.size_bytes
    while left:
        at = [next(place) if not now[1] else now for place, now in zip(places, at, strict=True)]
        length = min(now[1] for now in at)
        yield _Span(length, at[0][0], at[1][0])
        at = [(now._replace(start=now.start + length), rest - length) for now, rest in at]
        left -= length


def _extents(side: _Side) -> Iterator[tuple[_At, int]]:
    for extent in side.stored.extents:
        yield _At(extent.chunk, side.manifest.chunks[extent.chunk].id, extent.offset), extent.length


def _difference_at(side: _Side, what: What, *, before: str, after: str) -> Difference:
    piece = side.stored.piece
    return Difference(
        name=piece.pointer,
        rank=side.stored.rank,
        role=piece.role,
        what=what,
        before=before,
        after=after,
    )


def _form(stored: StoredPiece) -> str:
    piece = stored.piece
    return f"{piece.dtype}{list(piece.shape)}" if item_bytes(piece.dtype) else piece.dtype


def _value(repository: Repository, side: _Side) -> str:
    """Return a scalar, or the list of a container's children, as short text."""
    piece = side.stored.piece
    if side.stored.size_bytes > _MAX_SHOWN_BYTES:
        return f"{piece.dtype} of {side.stored.size_bytes} bytes"
    data = side.read(repository)
    if is_scalar(piece.dtype) and not is_array(piece.dtype):
        try:
            text = repr(decode(piece.dtype, piece.shape, memoryview(data)))
        except ValueError as error:
            raise Damaged(piece.pointer, str(error)) from error
    else:
        text = bytes(data).decode("utf-8", "backslashreplace")
    return text if len(text) <= _MAX_SHOWN_CHARS else text[: _MAX_SHOWN_CHARS - 1] + "…"


def choose_commits(
    a: Repository, step_a: int | None, b: Repository, step_b: int | None
) -> tuple[CommitEntry, CommitEntry]:
    """Return the two checkpoints to compare. Raises NoCheckpoint if one does not exist.

    If neither step is given, use the newest step that both runs hold, or else the newest of each.
    """
    if step_a is None and step_b is None:
        common = {commit.step for commit in a.visible()} & {commit.step for commit in b.visible()}
        step_a = step_b = max(common, default=None)
    return _commit(a, step_a), _commit(b, step_b)


def _commit(repository: Repository, step: int | None) -> CommitEntry:
    commit = (
        commit_of(repository, step, lossy=True)
        if step is not None
        else newest_plausible(repository)
    )
    if commit is None:
        raise NoCheckpoint("no checkpoint has been committed here yet")
    return commit
