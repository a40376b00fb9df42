"""Keep copies of a node's slots on its local disk, where they outlive the agent and a reboot.

For example, a scheduler kills a job at step 950, and requeues it on the same nodes. The last
checkpoint is of step 900, but each node's disk has step 940, so the job resumes from there.
`agent/local_tier.py` is the caller. Each agent locks one directory:

    FOLDER/unbroken-UID/RUN-FIRST_RANK/
        NONCE-STEP.json             a `Listing` of a snapshot's files, written after them
        rank-RANK-NONCE-STEP.slot   a rank's slot, byte for byte
        frozen-RANK-HASH.slot       that rank's frozen tensors, which several snapshots share
        copy-RANK-....slot          this node's copy of the pieces of a rank on another node

NONCE is a random name of the snapshot's generation. The files are a cache: a snapshot whose files
cannot be read is passed over, and the restore verifies each piece as it does in memory.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import Struct

from unbroken.core.errors import Damaged, UnbrokenError
from unbroken.core.host.os import sync_directory, try_lock
from unbroken.core.journal.records import STAGED_ONCE, Placed, SlotIndex
from unbroken.core.ports import SystemClock, unix_time
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.readable.amounts import size
from unbroken.core.readable.wear import DAY_S
from unbroken.snapshot.allocator import LOCAL_DISK_SHARE
from unbroken.snapshot.memory_source import MemorySource
from unbroken.snapshot.node_snapshot import Staged
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.snapshot.slots import Hashes, Slot, checksum, slot_bytes

ABANDONED_S = 7 * DAY_S
"""The files of another run are deleted after so long, or as soon as their space is needed."""

_CHUNK_BYTES = 64 << 20


class Listing(Struct, frozen=True):
    """The files of one snapshot. A snapshot counts only while its listing exists.

    Attributes:
        nonce: The random name of its generation, so that no other run or generation can use it.
        own: For each rank of the node, the file of its slot, and that of its frozen tensors or "".
        copies: For each other node of which this node has a copy, its ranks and the copy's files.
    """

    id: SnapshotId
    nonce: str
    own: list[tuple[str, str]]
    copies: list[tuple[SnapshotPart, list[str]]]

    @property
    def files(self) -> set[str]:
        names = {name for pair in self.own for name in pair if name}
        return names.union(*(files for _, files in self.copies))


class Found(NamedTuple):
    """A snapshot whose files are open. `own` has each rank's slot, and its frozen one if any."""

    id: SnapshotId
    own: list[tuple[Slot, Slot | None]]
    copies: dict[SnapshotPart, MemorySource]


class _Content(NamedTuple):
    """A file that is yet to be written. `write` fills the descriptor that it gets."""

    size_bytes: int
    write: Callable[[int], None]


class LocalDisk:
    """The directory in which one agent keeps snapshots. Call it from one thread at a time.

    Args:
        folder: The FOLDER of the layout above, on a local disk.
        run: Names the run folder and the lineage.
        first_rank: The first rank of the agent's node. An agent takes another agent's directory if
            its own is absent, because a host may have other ranks in the next launch.

    Raises:
        OSError, UnbrokenError: The folder cannot be used.
    """

    def __init__(self, folder: str, run: str, first_rank: int) -> None:
        self._top = _private_directory(Path(folder, f"unbroken-{os.geteuid()}"))
        self.path, self._lock = _claim(self._top, run, first_rank)
        self._written: set[str] = set()  # the files of this object that still exist
        self._remove_others(unix_time(SystemClock()) - ABANDONED_S)

    @property
    def total_bytes(self) -> int:
        """The size of the disk."""
        return shutil.disk_usage(self.path).total

    def write(
        self,
        snapshot: SnapshotId,
        nonce: str,
        slots: Sequence[Slot],
        copies: Mapping[SnapshotPart, MemorySource],
    ) -> int:
        """Store a snapshot, and return the bytes written.

        The newest earlier snapshot stays, and all others are deleted first. On OSError or
        UnbrokenError, no file of the new one is left.

        Args:
            slots: The slots of this node's ranks, and those of their frozen tensors.
            copies: This node's copies of other nodes' parts of the snapshot.
        """
        # A stamp says which snapshot a slot holds. It is read again once the files are written.
        stamps = [slot.stamp for slot in slots]
        listing, contents = _plan(snapshot, nonce, slots, copies)
        kept = [one for one in self._listings() if one.nonce == nonce and one.id < snapshot][:1]
        self._retain(kept, also=contents.keys() & self._written)
        unwritten = {name: one for name, one in contents.items() if name not in self._written}
        num_bytes = sum(one.size_bytes for one in unwritten.values())
        try:
            self._require_room(num_bytes)
            for name, content in unwritten.items():
                self._create(name, content.write)
            if stamps != [slot.stamp for slot in slots if slot.is_ready]:
                return num_bytes  # a restart has discarded the snapshot meanwhile
            encoded = msgspec.json.encode(listing)
            self._create(_name_of(listing), lambda fd: _write_all(fd, memoryview(encoded)))
            sync_directory(os.fspath(self.path))
            kept.append(listing)
        finally:
            self._retain(kept)
        return num_bytes

    def open(self, nonce: str, is_wanted: Callable[[SnapshotId], bool]) -> Iterator[Found]:
        """Open the wanted snapshots of a generation, and delete those of all others."""
        listings = [one for one in self._listings() if one.nonce == nonce]
        self._retain(listings)
        frozen: dict[str, Slot] = {}
        for listing in listings:
            if is_wanted(listing.id) and (found := self._open(listing, frozen)):
                yield found

    def close(self, committed_step: int | None) -> None:
        """Delete the snapshots that the run folder has made useless, and give up the directory."""
        kept = [
            one
            for one in self._listings()
            if committed_step is None or one.id.step > committed_step
        ]
        self._retain(kept)
        if not kept:
            self.path.rmdir()
        os.close(self._lock)

    def _open(self, listing: Listing, frozen: dict[str, Slot]) -> Found | None:
        """Open a snapshot, or return None if this node's own slots cannot be read.

        A copy that cannot be read is left out. `frozen` has the frozen slots that are open already,
        by file name, and gets the new ones.
        """
        try:
            with contextlib.ExitStack() as undo:
                own = [undo.enter_context(self._slot(name)) for name, _ in listing.own]
                needed = {name for _, name in listing.own if name} - frozen.keys()
                frozen |= {name: undo.enter_context(self._slot(name)) for name in needed}
                undo.pop_all()
        except (OSError, Damaged):
            return None
        copies = {}
        for part, names in listing.copies:
            with contextlib.suppress(OSError, Damaged), contextlib.ExitStack() as stack:
                slots = [stack.enter_context(self._slot(name)) for name in names]
                staged = [one for slot in slots for one in _pieces_of(slot)]
                copies[part] = MemorySource(part.ranks, staged)
        pairs = [(slot, frozen.get(name)) for slot, (_, name) in zip(own, listing.own, strict=True)]
        return Found(listing.id, pairs, copies)

    def _slot(self, name: str) -> contextlib.closing[Slot]:
        """Open a file as a slot, and verify its index. Nothing stays open after an error."""
        fd = os.open(self.path / os.path.basename(name), os.O_RDWR | os.O_CLOEXEC)
        with contextlib.ExitStack() as undo:
            undo.callback(os.close, fd)
            slot = Slot(fd, os.fstat(fd).st_size)
            undo.pop_all()
            undo.callback(slot.close)
            slot.index()
            undo.pop_all()
        return contextlib.closing(slot)

    def _listings(self) -> list[Listing]:
        """Return the listings that can be read, newest first."""
        found = []
        for path in self.path.glob("*.json"):
            with contextlib.suppress(OSError, msgspec.MsgspecError, UnicodeDecodeError):
                found.append(msgspec.json.decode(path.read_bytes(), type=Listing))
        return sorted(found, key=lambda one: one.id, reverse=True)

    def _retain(self, listings: Sequence[Listing], also: Iterable[str] = ()) -> None:
        """Delete all files except `listings`, the files that they name, and those in `also`."""
        needed = set(also).union(map(_name_of, listings), *(one.files for one in listings))
        self._written &= needed
        # Listings go first, so that a crash leaves none that names a deleted file.
        for path in sorted(self.path.iterdir(), key=lambda path: path.suffix != ".json"):
            if path.name not in needed:
                path.unlink()

    def _require_room(self, num_bytes: int) -> None:
        def has_room() -> bool:
            return num_bytes <= LOCAL_DISK_SHARE * shutil.disk_usage(self.path).free

        if not has_room():
            self._remove_others(unix_time(SystemClock()))
        if not has_room():
            raise UnbrokenError(
                f"a snapshot of {size(num_bytes)} would take more than half of the free space in "
                f"{self._top.parent}"
            )

    def _remove_others(self, before_s: float) -> None:
        """Delete the directories that no agent has locked, unless they changed after `before_s`."""
        for path in self._top.iterdir():
            with contextlib.suppress(OSError):
                if path.stat().st_mtime < before_s and (fd := _lock(path)) is not None:
                    shutil.rmtree(path, ignore_errors=True)
                    os.close(fd)

    def _create(self, name: str, write: Callable[[int], None]) -> None:
        """Write a file and sync it. An older file of this name may be mapped, so it is replaced and
        not overwritten.
        """
        fd, temporary = tempfile.mkstemp(dir=self.path)
        try:
            write(fd)
            os.fsync(fd)
            if hasattr(os, "posix_fadvise"):  # or the pages would count as the job's memory
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(fd)
        os.replace(temporary, self.path / name)
        self._written.add(name)


def _plan(
    snapshot: SnapshotId,
    nonce: str,
    slots: Sequence[Slot],
    copies: Mapping[SnapshotPart, MemorySource],
) -> tuple[Listing, dict[str, _Content]]:
    """Return a snapshot's listing, and the content of each of its files.

    Frozen tensors get files that are named by their content, and are written only once.
    """
    contents: dict[str, _Content] = {}

    def add(kind: str, rank: int, hashes: Iterable[bytes] | None, content: _Content) -> str:
        """Add a file, and return its name, which comes from `hashes` or else from the step."""
        version = f"{nonce}-{snapshot.step}" if hashes is None else checksum(b"".join(hashes)).hex()
        contents[name := f"{kind}-{rank}-{version}.slot"] = content
        return name

    # `slot.stamp[2]` is the slot's rank.
    frozen = {}
    for slot in {slot.frozen_id: slot for slot in slots if slot.frozen_id}.values():
        hashes = (one.checksum for one in slot.hashes(slot.index()))
        frozen[slot.frozen_id] = add("frozen", slot.stamp[2], hashes, _copy_of(slot))
    own = [
        (add("rank", slot.stamp[2], None, _copy_of(slot)), frozen.get(slot.depends_on, ""))
        for slot in slots
        if not slot.frozen_id
    ]
    listing = Listing(snapshot, nonce, own, [])
    for part, source in copies.items():
        groups: dict[tuple[int, bool], list[Staged]] = defaultdict(list)
        for one in source.staged.values():
            groups[one.rank, one.piece.kind in STAGED_ONCE].append(one)
        names = [
            add(
                "copy",
                rank,
                (one.checksum for one in pieces) if is_frozen else None,
                _slot_of(snapshot, rank, pieces),
            )
            for (rank, is_frozen), pieces in groups.items()
        ]
        listing.copies.append((SnapshotPart(ranks=part.ranks, domain=part.domain), names))
    return listing, contents


def _copy_of(slot: Slot) -> _Content:
    used = slot.memory[: slot.data_offset + len(slot.data())]
    return _Content(len(used), lambda fd: _write_all(fd, used))


def _slot_of(snapshot: SnapshotId, rank: int, pieces: Sequence[Staged]) -> _Content:
    """Lay out the pieces of a peer's rank as a slot, so that they are read like any other."""
    placed, offset = [], 0
    for one in pieces:
        placed.append(Placed(piece=one.piece, offset=offset, size_bytes=len(one.data)))
        offset += len(one.data) + -len(one.data) % 64
    index = SlotIndex(
        generation=snapshot.generation,
        step=snapshot.step,
        rank=rank,
        world_size=snapshot.world_size,
        milestone=snapshot.milestone,
        pieces=tuple(placed),
    )
    size_bytes = slot_bytes(index)

    def write(fd: int) -> None:
        os.ftruncate(fd, size_bytes)
        with contextlib.closing(Slot(os.dup(fd), size_bytes)) as slot:
            slot.label(frozen_id=0, is_on_disk=True)
            slot.allocate()
            slot.begin(index).release()
            for place, one in zip(placed, pieces, strict=True):
                _write_all(fd, one.data, slot.data_offset + place.offset)
            slot.finish([Hashes(one.checksum, one.fingerprint) for one in pieces])

    return _Content(size_bytes, write)


def _pieces_of(slot: Slot) -> Iterator[Staged]:
    """Yield a slot's pieces. Their views keep the file mapped after the slot is closed."""
    index, data = slot.index(), slot.data()
    for placed, hashes in zip(index.pieces, slot.hashes(index), strict=True):
        view = data[placed.offset : placed.offset + placed.size_bytes]
        yield Staged(index.rank, placed.piece, view, *hashes, None)


def _write_all(fd: int, data: memoryview, offset: int = 0) -> None:
    done = 0
    while done < len(data):
        done += os.pwrite(fd, data[done : done + _CHUNK_BYTES], offset + done)


def _name_of(listing: Listing) -> str:
    return f"{listing.nonce}-{listing.id.step}.json"


def _private_directory(path: Path) -> Path:
    path.mkdir(0o700, parents=True, exist_ok=True)
    found = path.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid():
        raise UnbrokenError(f"{path} is a link or belongs to another user")
    path.chmod(0o700)
    return path


def _claim(top: Path, run: str, first_rank: int) -> tuple[Path, int]:
    """Lock a directory of this run, and return it with the lock's descriptor.

    The directory of `first_rank` is tried first, then the run's others, and then a new one. If
    another agent locks the new one first, the search begins again.
    """
    own = top / f"{run}-{first_rank}"
    for path in sorted(top.glob(f"{run}-*"), key=lambda path: path != own):
        if (fd := _lock(path)) is not None:
            return path, fd
    path = Path(tempfile.mkdtemp(prefix=f"{own.name}.", dir=top)) if own.exists() else own
    path.mkdir(exist_ok=True)
    fd = _lock(path)
    return _claim(top, run, first_rank) if fd is None else (path, fd)


def _lock(path: Path) -> int | None:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    if try_lock(fd):
        return fd
    os.close(fd)
    return None
