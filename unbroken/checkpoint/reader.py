"""Select a checkpoint, and read it with verification, for `Store.load` and `unbroken.open`.

`find` calls a function `use` on the checkpoint of the requested step. Without a step, it goes back
from the newest until `use` does not raise Damaged. The skipped ones are *passed over*.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TypeVar

import msgspec
from msgspec import UNSET

from unbroken.checkpoint.dcp_state import is_dcp
from unbroken.checkpoint.dcp_tree import DcpTree
from unbroken.checkpoint.restore_plan import MAX_TRIES, Found, PassedOver, is_withdrawn, read_newest
from unbroken.core.errors import Damaged, NoCheckpoint, Permanent, Refused
from unbroken.core.host.os import boot_id, hostname, is_alive
from unbroken.core.journal.records import CommitEntry, LogEntry, Manifest, Piece, StoredPiece
from unbroken.core.limits import MAX_MESSAGE_BYTES, SMALL_PIECE_BYTES
from unbroken.core.ports import Buffer, Tier
from unbroken.store import paths
from unbroken.store.commits.lineages import OtherLineages, is_begun, require_log
from unbroken.store.commits.quantise import why_not
from unbroken.store.logs.lease import LeaseRecord
from unbroken.store.logs.log import is_exact
from unbroken.store.logs.register import TierRegister
from unbroken.store.packs.index import pack_ends
from unbroken.store.packs.manifests import check_sizes
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Repository, naming
from unbroken.store.sealed import read_sealed
from unbroken.store.tiers.choose import is_object, name_of
from unbroken.store.tiers.disk import DiskTier

Pieces = dict[str, tuple[Piece, Buffer]]
T = TypeVar("T")
Wanted = Callable[[StoredPiece], bool]

_MAX_LISTED = 20


def logical(stored: StoredPiece) -> bool:
    """Return True for a piece of the shared state, which is restored and equal on all ranks."""
    return stored.rank is None and stored.piece.role == "restored"


def checked_manifests(repository: Repository, commit: CommitEntry) -> list[Manifest]:
    """Load all manifests of a commit, and check that their packs exist at full size.

    Raises Damaged. Reads no data.
    """
    manifests = repository.manifests(commit)
    check_sizes(repository.tier, pack_ends(manifests))
    return manifests


def open_checked(repository: Repository, commit: CommitEntry) -> StoredState:
    """Open a checkpoint, and check that all its files exist at full size.

    Raises Damaged. If it has an index, only that is read.
    """
    if commit.indexed is UNSET:
        return StoredState(repository.tier, commit, manifests=checked_manifests(repository, commit))
    state = StoredState(repository.tier, commit)
    last = state.shards.node(len(commit.manifests) - 1).manifest
    assert last.index is not UNSET
    check_sizes(
        repository.tier,
        {ref.path: ref.size_bytes for ref in commit.manifests}
        | pack_ends([last])
        | last.index.packs,
    )
    return state


def read_commit(repository: Repository, commit: CommitEntry, wanted: Wanted = logical) -> Pieces:
    """Read and verify the wanted pieces, by pointer.

    Of the per-rank pieces, `wanted` is offered those of rank 0. Raises Damaged.
    """
    state = open_checked(repository, commit)
    if is_dcp(state):
        tree = DcpTree(state)
        return {
            at: tree[at]
            for at in tree
            if wanted(StoredPiece(piece=tree.piece(at), size_bytes=0, digest="", extents=()))
        }
    shared = state.read(pointer for pointer, stored in state.pieces.items() if wanted(stored))
    own = state.read_rank(
        0,
        lambda piece: wanted(StoredPiece(piece=piece, rank=0, size_bytes=0, digest="", extents=())),
    )
    return {
        stored.piece.pointer: (stored.piece, data)
        for found in (shared, own)
        for stored, data in found
    }


def on_demand(
    repository: Repository, commit: CommitEntry, also: str | None = None, held: Sequence[str] = ()
) -> Mapping[str, tuple[Piece, Buffer]]:
    """Return the state and the piece `also` by pointer.

    Large pieces are read on each access, unless they are under a pointer in `held`.
    """
    state = open_checked(repository, commit)
    return (
        DcpTree(state)
        if is_dcp(state)
        else OnDemand(state, lambda stored: logical(stored) or stored.piece.pointer == also, held)
    )


def read_through(repository: Repository, commit: CommitEntry) -> None:
    """Read a whole checkpoint, the pieces of ranks included, and verify every byte.

    Raises Damaged, naming the file. Holds one piece in memory at a time.
    """
    for manifest in checked_manifests(repository, commit):
        for _ in repository.read_pieces(manifest, manifest.pieces):
            pass


class OnDemand(Mapping[str, tuple[Piece, Buffer]]):
    """A commit's pieces by pointer, like `read_commit`, except that large pieces are read and
    verified on each access.

    It holds the small pieces and one large one, so a state that fits in memory only once can be
    loaded.
    """

    def __init__(
        self, state: StoredState, wanted: Wanted = logical, held: Sequence[str] = ()
    ) -> None:
        self._state = state
        prefixes = tuple(f"{pointer}/" for pointer in held)
        found = {pointer: stored for pointer, stored in state.pieces.items() if wanted(stored)}
        self._large = {
            at: s
            for at, s in found.items()
            if s.size_bytes > SMALL_PIECE_BYTES and not f"{at}/".startswith(prefixes)
        }
        self._small: Pieces = {
            s.piece.pointer: (s.piece, data)
            for s, data in state.read(at for at in found if at not in self._large)
        }
        self._last: tuple[str, tuple[Piece, Buffer]] | None = None

    def __getitem__(self, pointer: str) -> tuple[Piece, Buffer]:
        if pointer in self._small:
            return self._small[pointer]
        if self._last is None or self._last[0] != pointer:
            stored = self._large[pointer]
            self._last = None
            self._last = pointer, (stored.piece, self._state.get(pointer))
        return self._last[1]

    def __contains__(self, pointer: object) -> bool:
        return pointer in self._small or pointer in self._large

    def __iter__(self) -> Iterator[str]:
        yield from self._small
        yield from self._large

    def __len__(self) -> int:
        return len(self._small) + len(self._large)


def _listed(commits: tuple[CommitEntry, ...]) -> str:
    steps = [str(commit.step) for commit in commits]
    shown = ", ".join(steps[-_MAX_LISTED:])
    return (
        f"there are {'..., ' if len(steps) > _MAX_LISTED else ''}{shown}"
        if steps
        else "there are none"
    )


def commit_of(repository: Repository, step: int, *, lossy: bool = False) -> CommitEntry:
    """Return the visible commit of this step.

    Raises NoCheckpoint if there is none, and Refused for a quantised one unless `lossy`.
    """
    commits = repository.visible(lossy=True)
    for commit in commits:
        if commit.step == step:
            if not lossy and not is_exact(commit):
                raise Refused(why_not(commit))
            return commit
    condemned = [entry.reason for entry in repository.log.state.condemned if entry.step == step]
    why = f" (it was condemned: {condemned[-1]})" if condemned else ""
    where = "" if repository.lineage == paths.MAIN else f" in lineage {repository.lineage!r}"
    raise NoCheckpoint(f"no checkpoint of step {step}{where}{why}; {_listed(commits)}")


def find(
    repository: Repository,
    step: int | None,
    use: Callable[[CommitEntry], T],
    *,
    lossy: bool = False,
    below: int | None = None,
) -> Found[T]:
    """Read the checkpoint of `step`, or the newest intact one before the step `below`.

    `lossy` allows quantised ones.
    """
    return (
        newest_good(repository, use, lossy=lossy, below=below)
        if step is None
        else exactly(repository, step, use, lossy=lossy)
    )


def exactly(
    repository: Repository, step: int, use: Callable[[CommitEntry], T], *, lossy: bool = False
) -> Found[T]:
    """Read the checkpoint of this step.

    Raises Damaged, or NoCheckpoint if it does not exist or was withdrawn during the read.
    """
    for _ in range(MAX_TRIES):
        # Compaction may have committed the step again.
        commit = commit_of(repository, step, lossy=lossy)
        try:
            return Found(commit, use(commit))
        except Damaged as error:
            damage = error
            if not is_withdrawn(repository, commit):
                break
    raise damage


def newest_good(
    repository: Repository,
    use: Callable[[CommitEntry], T],
    *,
    lossy: bool = False,
    below: int | None = None,
) -> Found[T]:
    """Read the newest intact checkpoint, or the newest before step `below`.

    Saves that were interrupted before their commit are reported as passed over too.

    Raises NoCheckpoint with all reasons.
    """
    found, passed = read_newest(repository, use, lossy=lossy, below=below)
    if found is not None:
        return Found(
            found.commit, found.value, (*_uncommitted(repository, found.commit.step), *passed)
        )
    reasons = [
        *map(str, passed),
        *map(str, _uncommitted(repository, -1)),
        *repository.log.damage[:_MAX_LISTED],
    ]
    reasons += [
        f"step {c.step}: condemned ({c.reason})"
        for c in repository.log.state.condemned[-_MAX_LISTED:]
    ]
    reasons += (
        []
        if lossy
        else [why_not(c) for c in repository.visible(lossy=True)[-_MAX_LISTED:] if not is_exact(c)]
    )
    try:
        require_log(repository.log)
    except NoCheckpoint as lost:
        reasons.append(str(lost))
    if reasons:
        raise NoCheckpoint("no usable checkpoint:\n  " + "\n  ".join(reasons))
    raise NoCheckpoint("no checkpoint has been committed here yet")


def newest_plausible(repository: Repository) -> CommitEntry | None:
    """Return the newest commit that passes `open_checked`. Pack contents are not read.

    Returns None only if nothing was ever committed. Raises NoCheckpoint if checkpoints existed but
    none is usable.
    """

    def use(commit: CommitEntry) -> None:
        open_checked(repository, commit)

    state = repository.log.state
    if not is_begun(state) and not state.condemned and not repository.log.damage:
        require_log(repository.log)
        return None
    return newest_good(repository, use).commit


def latest_step(tier: Tier, lineage: str) -> int | None:
    """Return the step of `newest_plausible`, or None if nothing was ever committed there."""
    with naming(name_of(tier)):
        if not Repository.exists(tier):
            return None
        commit = newest_plausible(Repository.open(tier, lineage))
    return None if commit is None else commit.step


def _uncommitted(repository: Repository, newer_than: int) -> Iterator[PassedOver]:
    """Yield newer steps that have a manifest but no log entry: the commit was interrupted or its
    entry is lost.
    """
    if _is_being_written(repository.tier, repository.lineage):
        return
    manifests = repository.tier.list(paths.MANIFESTS)
    # Read the log after the listing, so that a commit that has just been made does not look lost.
    repository.refresh()
    state = repository.log.state
    known = {ref.path for commit in state.commits for ref in commit.manifests}
    gone = set(state.pruned) | {(c.step, c.generation) for c in state.condemned}
    damage = [text for text in repository.log.damage if text]
    seen: set[int] = set()
    elsewhere: set[str] | None = None
    for path in manifests:
        name = paths.manifest_name(path)
        if (
            name is None
            or path in known
            or name.step <= newer_than
            or name.step in seen
            or (name.step, name.generation) in gone
        ):
            continue
        if elsewhere is None:
            elsewhere = OtherLineages(repository.tier, repository.lineage).origins()
        if name.origin in elsewhere:
            continue
        seen.add(name.step)
        reason = (
            f"its log entry is damaged or lost ({damage[-1]})"
            if damage
            else "its log entry is missing: the save was cut off, or the entry lost"
        )
        yield PassedOver(name.step, None, (path,), reason)


def _is_being_written(tier: Tier, lineage: str) -> bool:
    """True if another process may be between a manifest and its log entry right now."""
    try:
        if is_object(name_of(tier)):
            raw = TierRegister(tier, paths.writer_register(lineage)).read().value
        else:
            raw = tier.read(paths.writer(lineage), 0, MAX_MESSAGE_BYTES)
        writer = msgspec.json.decode(raw, type=LeaseRecord)
    except (FileNotFoundError, Permanent, msgspec.MsgspecError, ValueError, RecursionError):
        return False
    if writer.host != hostname() or (writer.boot_id == boot_id() and not writer.has_local_pid):
        return True
    return writer.pid != os.getpid() and writer.boot_id == boot_id() and is_alive(writer.pid)


def sizes(tier: Tier) -> Iterator[int]:
    """Yield the size of each of the run's files, skipping those that are removed meanwhile."""
    # In a bucket with versioning, a listing of the whole run would pass over all old leases.
    folders = (paths.MANIFESTS, paths.PACKS, paths.RUNS)
    for path in (path for folder in folders for path in tier.list(folder)):
        if paths.is_ours(path):
            with suppress(FileNotFoundError):
                yield (
                    os.lstat(os.path.join(tier.root, path)).st_size
                    if isinstance(tier, DiskTier)
                    else tier.size(path)
                )


def commit_times(
    tier: Tier, lineage: str, head: int, commits: tuple[CommitEntry, ...]
) -> Mapping[tuple[int, int], str]:
    """Return commit times by (step, generation).

    Older formats lack the field; for those the log is searched backwards.
    """
    times = {(commit.step, commit.generation): commit.time for commit in commits if commit.time}
    wanted = {(commit.step, commit.generation) for commit in commits} - times.keys()
    for n in range(head, -1, -1):
        if not wanted:
            break
        try:
            line, _ = read_sealed(tier, paths.log_entry(lineage, n), "log", LogEntry)
        except (FileNotFoundError, Damaged):
            continue  # safe: a time is only shown to people; the damage is in log.damage
        if (
            isinstance(line.entry, CommitEntry)
            and (line.entry.step, line.entry.generation) in wanted
        ):
            times[line.entry.step, line.entry.generation] = line.time
            wanted.remove((line.entry.step, line.entry.generation))
    return times
