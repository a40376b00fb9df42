"""Copy checkpoints between a run folder and its copy at a second location, in either direction.

The copy is itself a run, with the same file names and bytes. Its own log has the same generations
(starts of the job), and a subset of the commits (checkpoints). The invariants I1 and I6 of
docs/architecture.md hold there too: a commit is written after its data is durable, and only the
newest generation may write. An older writer is *fenced*: it gets the error `Fenced`.

The log is not mirrored, because an entry that deletes a local checkpoint would then delete the
backup too.

`next_to_copy` chooses a checkpoint, `CheckpointCopier` copies it, and `CopyRetention` deletes old
checkpoints from the copy. The callers are `CopyWriter` during a job, and the modules that download,
repair and replicate a run. Terms:

    tier        The storage at one location, such as a folder or a bucket. Its files are *objects*.
    pack        A file of tensor data, in *chunks*. Checkpoints may share a pack.
    manifest    A file that lists the chunks of a checkpoint.
    journal     One generation's record of its steps. The *log* lists generations and checkpoints.
    milestone   A checkpoint that is kept for good.
    visible     Usable: not deleted, not abandoned by a rollback, and not *condemned*, which means
                marked as damaged. `lossy=True` includes checkpoints stored at a lower precision.
    reach       The last step of each generation that no rollback has abandoned.
    failpoint   A place at which a test can inject a fault. Its name means nothing else.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from unbroken.compat.python import parse_time
from unbroken.core.errors import Damaged, Fenced, ForeignFolder, Permanent, Refused
from unbroken.core.journal.records import (
    BranchEntry,
    CommitEntry,
    Generation,
    GenerationEntry,
    Keep,
    LogEntry,
    LogState,
    Manifest,
    RunFacts,
    Writer,
)
from unbroken.core.ports import Buffer, Clock, Tier, failpoint
from unbroken.core.readable import progress
from unbroken.store import paths
from unbroken.store.commits.catalog import Catalog
from unbroken.store.commits.collect import Collector, Removal
from unbroken.store.commits.lineages import OtherLineages
from unbroken.store.copies.launch_files import copy_launch_files
from unbroken.store.logs.fence import check_collector
from unbroken.store.logs.holds import Holds
from unbroken.store.logs.journal import read_journal
from unbroken.store.logs.log import Log, branch_of, key_of, newest_number, reach, visible
from unbroken.store.packs.index import pack_ends
from unbroken.store.packs.manifests import check_sizes, load_manifests
from unbroken.store.packs.packs import PackParts, packed
from unbroken.store.pipeline import side_by_side
from unbroken.store.sealed import read_bounded, read_sealed
from unbroken.store.tiers.choose import name_of
from unbroken.store.tiers.traits import replace_object, size_of

_JOURNAL_TAIL_BYTES = 2 << 20
"""How much of their common end is compared to tell that two journals are the same.

The tail holds at least one full line, and each line has a hash of all earlier lines.
"""

_JOURNAL_BLOCK_BYTES = 8 << 20

_OBJECTS_AT_ONCE, _BLOCKS_AT_ONCE = 3, 4
"""Concurrent objects, and reads per pack, during a restore.

Each read takes up to `packs.BLOCK_BYTES`, so a restore needs 48 MiB in all, plus three chunks.
"""


class CopyNotNeeded(Exception):
    """The destination already has this log entry, or a rollback has abandoned the checkpoint."""


@dataclass(frozen=True)
class CopyInterval:
    """The interval between copied checkpoints, in steps or in seconds between their commits.

    If both are None, every checkpoint is copied if time allows.
    """

    steps: int | None = None
    seconds: float | None = None

    def is_due(self, commit: CommitEntry, last: CommitEntry | None) -> bool:
        """Return True if `commit` should be copied, given the `last` commit at the destination."""
        if last is None or (self.steps is None and self.seconds is None):
            return True
        if self.steps is not None:
            return commit.step // self.steps > last.step // self.steps
        try:
            age_s = (parse_time(commit.time) - parse_time(last.time)).total_seconds()
        except ValueError:  # older versions recorded no time
            return True
        # A negative age means that the clocks disagree, and must not hold the copy back.
        return self.seconds is None or not 0 <= age_s < self.seconds


def next_to_copy(
    source: LogState, destination: LogState, interval: CopyInterval, *, at_once: bool = False
) -> CommitEntry | None:
    """Return the next checkpoint to copy, or None if the destination is up to date.

    That is the source's newest checkpoint if it is due, and otherwise the newest milestone that the
    destination lacks. Older ordinary checkpoints are skipped. With `at_once`, the newest checkpoint
    is due regardless of the interval.
    """
    commits = visible(source, lossy=True)
    is_milestone_there = {key_of(commit): commit.milestone for commit in destination.commits}
    # A copied checkpoint is missing again if it has become a milestone since.
    missing = [
        commit
        for commit in commits
        if is_milestone_there.get(key_of(commit)) is None
        or (commit.milestone and not is_milestone_there[key_of(commit)])
    ]
    if not missing:
        return None
    last = next(
        (commit for commit in reversed(visible(destination)) if commit.step <= commits[-1].step),
        None,
    )
    if missing[-1] == commits[-1] and (
        at_once or commits[-1].milestone or interval.is_due(commits[-1], last)
    ):
        return commits[-1]
    return next((commit for commit in reversed(missing) if commit.milestone), None)


def read_run_facts(tier: Tier) -> RunFacts | None:
    """Read run.json, which identifies the run. Returns None if the location has no run.

    Raises:
        ForeignFolder: The location holds only files that belong to no run.
        Damaged: run.json is corrupt.
        NewerFormat: A later release has written the run.
    """
    try:
        return read_sealed(tier, paths.RUN, "run", RunFacts)[0]
    except FileNotFoundError:
        pass
    objects = [
        path
        for path in tier.list("")
        if not path.startswith(".") and path.rpartition("/")[2] != paths.WRITER
    ]
    # With some files of ours, this is a run that lacks its run.json, as after an interrupted
    # restore.
    if objects and not any(map(paths.is_ours, objects)):
        raise ForeignFolder(
            f"{name_of(tier)} holds {len(objects)} objects such as {objects[0]!r} but no run: "
            "choose another location"
        )
    return None


def require_same_run(facts: RunFacts | None, run_id: str, where: str) -> None:
    """Raise Refused if `facts`, read at the location `where`, are not of the run `run_id`."""
    if facts is not None and facts.run_id != run_id:
        raise Refused(
            f"{where} holds the run {facts.run_id}, and this is the run {run_id}: give each run "
            "its own location"
        )


def require_same_history(a: LogState, b: LogState, where: str) -> None:
    """Raise Fenced if two logs have different generations under one number.

    That happens when two jobs resume from the same checkpoint independently. `where` names the
    other location in the error.
    """
    known = {g.number: g.nonce for g in a.generations}
    clash = [g.number for g in b.generations if known.get(g.number, g.nonce) != g.nonce]
    if clash:
        raise Fenced(
            f"{where} has another history of this run from generation {min(clash)} on: two jobs "
            "resumed from the same checkpoint"
        )


def require_not_ahead(source: LogState, destination: LogState, where: str) -> None:
    """Raise Fenced if the destination has a generation that `source` lacks."""
    require_same_history(source, destination, where)
    if newest_number(destination) > newest_number(source):
        raise Fenced(
            f"{where}: generation {newest_number(destination)} was opened there by another job "
            "that resumed this run"
        )


def require_known_milestones(source: Log, copy: Tier, state: LogState, new: Generation) -> None:
    """Raise Fenced if the generation `new` would hide a milestone that `source` has never had.

    A generation that resumes from step 10 hides the earlier generations' checkpoints after step 10,
    and hidden checkpoints are deleted. Suppose that folder A has archived step 20 in the copy, and
    has dropped its own files. `source` is an old backup of A, or has downloaded the run at step 10.
    Its next generation would destroy the only copy of step 20.

    A deliberate rollback hides milestones too. The journals tell the two cases apart: the source of
    a rollback has journalled the hidden steps, so its journal is not shorter than the copy's.

    Args:
        state: The state of the copy's log.
    """
    limits = reach(LogState(generations=(*state.generations, new)))
    for commit in visible(state, lossy=True):
        if commit.milestone and commit.step > limits.get(commit.generation, sys.maxsize):
            journal = paths.journal(source.lineage, commit.generation)
            if (size_of(copy, journal) or 0) > (size_of(source.tier, journal) or 0):
                raise Fenced(
                    f"{name_of(copy)} has the milestone of step {commit.step}, which "
                    f"{name_of(source.tier)} lacks and would replace from step {new.base_step} on"
                )


@dataclass
class CheckpointCopier:
    """Copies checkpoints from one run to another, and verifies the data as it is read.

    A new destination needs `copy_run_facts` once. Then call `copy_checkpoint` for each checkpoint.
    Any call may be interrupted and repeated.

    Attributes:
        source, destination: The logs of the two runs. Each log also gives access to its storage.
        writer, clock: Who writes the destination's log entries, and when.
        is_restore: The source is trusted more than the destination, as in a download or a repair.
            The destination may then be ahead, and its damaged objects are replaced. Otherwise
            existing objects are trusted, and a destination that is ahead is not written.
        sent_bytes: The bytes written so far.
        notes: Names the damaged journals that were copied anyway, since a resume does not need
            them.
        pause: Called before each block of a pack. It may wait, or raise to cancel the copy.
    """

    source: Log
    destination: Log
    writer: Writer
    clock: Clock
    is_restore: bool = False
    sent_bytes: int = 0
    notes: list[str] = field(default_factory=list)
    pause: Callable[[], None] = field(default=lambda: None)
    _sent_bytes_lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def copy_run_facts(self) -> None:
        """Copy run.json, which identifies the run.

        A restore replaces the destination's file. Otherwise this raises Refused if that file is
        another run's.
        """
        facts, raw = read_sealed(self.source.tier, paths.RUN, "run", RunFacts)
        if self.is_restore:
            self.copy_file(paths.RUN, raw)
            return
        with suppress(FileExistsError):
            self.destination.tier.create(paths.RUN, [raw])
        require_same_run(
            read_run_facts(self.destination.tier), facts.run_id, name_of(self.destination.tier)
        )

    def copy_generations(self) -> None:
        """Add the source's generations to the destination's log, which fences older writers there.

        A generation's entry is written after the journals of the earlier generations, and a
        branch's ancestors come first. Raises Fenced if another job has continued the destination.
        """
        self._copy_parent()
        missing = self._missing_generations()
        if not missing:
            return
        logged, newest = logged_generations(self.source), newest_number(self.destination.state)
        for generation in self.source.state.generations:
            if generation in missing:
                # The source's log may have lost the entry. Its table of generations still has the
                # generation, which is all that is known then.
                entry = (
                    logged[generation].entry
                    if generation in logged
                    else GenerationEntry(
                        generation=generation, source="disk" if generation.number else "fresh"
                    )
                )
                self._append_unless_present(partial(self._new_generation, entry=entry))
                failpoint("copying.followed")
            # A later generation is about to be added, so complete this one's journal first.
            if newest <= generation.number < missing[-1].number:
                self.copy_journal(generation)

    def _copy_parent(self) -> None:
        """For a branch, copy its parent's generations and journals, and then the branch entry.

        The branch's certificate, which is the account of how its weights were trained, needs those
        journals. The parent's checkpoints are not needed, because a branch has its own base
        checkpoint.
        """
        branch = branch_of(self.source.state)
        if branch is None or branch_of(self.destination.state) is not None:
            return
        source, destination = (
            Log.open(end.tier, branch.parent) for end in (self.source, self.destination)
        )
        parent = CheckpointCopier(
            source=source,
            destination=destination,
            writer=self.writer,
            clock=self.clock,
            is_restore=self.is_restore,
            pause=self.pause,
        )
        # In a restore, a parent that has checkpoints in the folder has its own writer, and is left
        # alone.
        if not (self.is_restore and parent.destination.state.commits):
            parent.copy_generations()
            for generation in parent.source.state.generations:
                if generation.number <= branch.generation:
                    parent.copy_journal(generation)
        self.sent_bytes += parent.sent_bytes
        self.notes += parent.notes

        def new_branch_entry(state: LogState) -> BranchEntry:
            if branch_of(state) is not None:
                raise CopyNotNeeded
            return branch

        self._append_unless_present(new_branch_entry)
        failpoint("copying.begotten")

    def copy_checkpoint(self, commit: CommitEntry) -> None:
        """Copy a checkpoint's files, and commit the checkpoint at the destination.

        Raises:
            CopyNotNeeded: The destination has the checkpoint, or a rollback has abandoned it.
            Damaged: An object of the source is bad, or a bad one at the destination may not be
                replaced.
            Fenced: Another job has continued the destination.
        """
        if not self.is_restore:
            self.copy_generations()
            self._require_needed(self.destination.state, commit)
        self.copy_objects(commit)
        failpoint("copying.objects")
        self.commit_checkpoint(commit)

    def commit_checkpoint(self, commit: CommitEntry) -> None:
        """Copy the generations, journals and launch record, and then commit the checkpoint.

        Call after `copy_objects`.
        """
        self.copy_generations()
        for generation in self.source.state.generations:
            if generation.number in (commit.generation, newest_number(self.source.state)):
                self.copy_journal(generation)
        copy_launch_files(self.source.tier, self.destination.tier, is_restore=self.is_restore)
        failpoint("copying.before_commit")
        self._append_unless_present(lambda state: self._require_needed(state, commit))
        failpoint("copying.committed")

    def copy_objects(self, commit: CommitEntry) -> list[str]:
        """Copy the packs and manifests that the destination lacks, and return their paths."""
        manifests = load_manifests(self.source.tier, commit)
        at_once = _OBJECTS_AT_ONCE if self.is_restore else 1

        def copy_object(path: str) -> str | None:
            if paths.pack_origin(path) is None:
                is_written = self.copy_file(path, read_bounded(self.source.tier, path))
                return path if is_written else None
            is_written = self.copy_pack(path, manifests)
            progress.advance()
            failpoint("copying.pack")
            return path if is_written else None

        packs = sorted({chunk.pack for manifest in manifests for chunk in manifest.chunks})
        progress.begin(f"Copying the packs of step {commit.step}", len(packs))
        written = []
        # Packs come first, so that a manifest never names a pack that is missing.
        for group in (packs, [ref.path for ref in commit.manifests]):
            written += [path for path in side_by_side(group, copy_object, at_once) if path]
        return written

    def copy_pack(self, path: str, manifests: Iterable[Manifest]) -> bool:
        """Copy a pack unless the destination has a usable one. Returns True if it was written.

        Raises Damaged if the source's pack does not match the manifests.
        """
        tier, size = self.destination.tier, size_of(self.destination.tier, path)
        if size is not None and not self.is_restore:
            if size != self.source.tier.size(path):
                raise _conflicting_object(tier, path)
            if _is_readable(tier, path):
                return False
        elif size is not None and not find_pack_damage(tier, path, manifests):
            return False
        parts = PackParts(self.source.tier, path, _BLOCKS_AT_ONCE if self.is_restore else 1)
        _require_chunks(parts, path, manifests)
        if size is None:
            self._create(path, _PartsWithPauses(parts, self.pause))
        else:
            # Replace the bad pack only when the source's is known to be good.
            _read_and_verify(parts)
            self._count(replace_object(tier, path, _PartsWithPauses(parts, self.pause)))
        return True

    def copy_file(self, path: str, raw: bytes) -> bool:
        """Write a small file if it is missing, or differs in a restore. Returns True if written."""
        tier = self.destination.tier
        size = size_of(tier, path)
        if size is not None:
            if size == len(raw) and (not self.is_restore or tier.read(path) == raw):
                return False
            if not self.is_restore:
                raise _conflicting_object(tier, path)
            tier.delete(path)
        self._create(path, [raw])
        return True

    def copy_journal(self, generation: Generation) -> None:
        """Append the complete lines that the destination's journal of a generation lacks.

        Raises Damaged if the two journals diverge.
        """
        path = paths.journal(self.source.lineage, generation.number)
        size, copied_bytes = (
            size_of(self.source.tier, path),
            size_of(self.destination.tier, path) or 0,
        )
        if size is None:
            return
        common = min(size, copied_bytes)
        start = max(0, common - _JOURNAL_TAIL_BYTES)
        if common and self.source.tier.read(
            path, start, common - start
        ) != self.destination.tier.read(path, start, common - start):
            raise Damaged(
                path,
                f"is not the same in {name_of(self.source.tier)} and "
                f"{name_of(self.destination.tier)}",
            )
        if self.is_restore and copied_bytes < size:
            self._note_journal_damage(generation)
        while copied_bytes < size:
            block = self.source.tier.read(
                path, copied_bytes, min(_JOURNAL_BLOCK_BYTES, size - copied_bytes)
            )
            whole_lines_bytes = block.rfind(b"\n") + 1
            if not whole_lines_bytes:  # the last line is torn by a crash, or is being written
                return
            self.destination.tier.append(path, block[:whole_lines_bytes])
            self.sent_bytes += whole_lines_bytes
            copied_bytes += whole_lines_bytes

    def _note_journal_damage(self, generation: Generation) -> None:
        try:
            for _ in read_journal(
                self.source.tier, self.source.lineage, generation.number, generation.nonce
            ):
                pass
        except Damaged as error:
            # Only warn: a resume does not need the journal, and `verify` reports the damage.
            self.notes.append(
                f"{error.path} is damaged in {name_of(self.source.tier)}: {error.reason}"
            )

    def _create(self, path: str, parts: Iterable[Buffer]) -> None:
        # Names are unique, so an existing object has the same contents.
        with suppress(FileExistsError):
            self._count(self.destination.tier.create(path, parts))

    def _count(self, size_bytes: int) -> None:
        with self._sent_bytes_lock:
            self.sent_bytes += size_bytes

    def _missing_generations(self) -> list[Generation]:
        known = {g.number for g in self.destination.state.generations}
        self._require_same_history(self.destination.state)
        return [g for g in self.source.state.generations if g.number not in known]

    def _require_same_history(self, state: LogState) -> None:
        check = require_same_history if self.is_restore else require_not_ahead
        check(
            self.source.state,
            state,
            name_of(self.source.tier if self.is_restore else self.destination.tier),
        )

    def _new_generation(self, state: LogState, entry: GenerationEntry) -> GenerationEntry:
        """Return the entry if it may be appended to the destination's log `state`, or raise."""
        self._require_same_history(state)
        if any(g.number == entry.generation.number for g in state.generations):
            raise CopyNotNeeded
        if not self.is_restore:
            require_known_milestones(self.source, self.destination.tier, state, entry.generation)
        return entry

    def _require_needed(self, state: LogState, commit: CommitEntry) -> CommitEntry:
        """Return the commit if the destination's log `state` needs it, or raise CopyNotNeeded."""
        self._require_same_history(state)
        # A later generation has resumed from before this step.
        if commit.step > reach(state).get(commit.generation, -1):
            raise CopyNotNeeded
        known = next((c for c in state.commits if key_of(c) == key_of(commit)), None)
        is_known = known is not None and (known.milestone or not commit.milestone)
        if is_known or key_of(commit) in {key_of(condemned) for condemned in state.condemned}:
            raise CopyNotNeeded
        return commit

    def _append_unless_present(
        self, make: Callable[[LogState], GenerationEntry | CommitEntry | BranchEntry]
    ) -> None:
        """Append the entry that `make` builds from the destination's current log state."""
        with suppress(CopyNotNeeded):
            self.destination.propose(make, writer=self.writer, clock=self.clock)


class CopyRetention:
    """Deletes old checkpoints from a copy. Milestones are kept.

    Only the writer of the copy's newest generation may use this class.

    Attributes:
        holds: The objects that must be spared, and the objects that are waiting for deletion.
    """

    def __init__(self, destination: Log) -> None:
        self._destination = destination
        self._catalog = Catalog(destination.tier)
        self._others = OtherLineages(destination.tier, destination.lineage)
        self.holds = Holds()

    def delete_old_checkpoints(
        self, keep_newest: int, known_generation: int, *, writer: Writer, clock: Clock
    ) -> list[str]:
        """Delete all but the milestones and the `keep_newest` newest checkpoints.

        Returns the deleted paths. Raises Fenced if the copy has a newer generation than
        `known_generation`, because another job then writes the copy.
        """
        check_collector(self._destination.state, known_generation)
        collector = Collector(
            self._destination.tier,
            self._destination,
            self._catalog,
            self._others,
            self.holds,
            opened=known_generation,
        )
        # First withdraw the checkpoints in the log, and then delete the files that nothing needs.
        # `list_older` adds the leftovers of earlier generations, and `sweeps` the temporary files.
        collector.withdraw(Keep(newest=keep_newest), {}, set(), writer=writer, clock=clock)
        collector.list_older()
        return Removal(
            self._destination.tier, *collector.choose(), sweeps=True, deleted=self.holds.deleted
        ).run()


def resumable_from_copy(local: LogState, copy: LogState) -> list[CommitEntry]:
    """Return the copy's checkpoints from which the local folder may resume, newest first.

    A checkpoint is left out if a rollback in either log has abandoned it, or if the folder has
    marked it as damaged.
    """
    merged = LogState(
        generations=tuple({g.number: g for g in (*copy.generations, *local.generations)}.values()),
        commits=(*local.commits, *copy.commits),
        condemned=local.condemned,
    )
    in_copy = {key_of(commit) for commit in visible(copy)}
    return [commit for commit in reversed(visible(merged)) if key_of(commit) in in_copy]


class LoggedGeneration(NamedTuple):
    """A generation's entry, and the entry's position in the log."""

    position: int
    entry: GenerationEntry


def logged_generations(log: Log) -> dict[Generation, LoggedGeneration]:
    """Read the whole log, and return each generation's entry with its position."""
    logged: dict[Generation, LoggedGeneration] = {}

    def see(line: LogEntry) -> None:
        if isinstance(line.entry, GenerationEntry):
            logged.setdefault(line.entry.generation, LoggedGeneration(line.n, line.entry))

    log.audit(see)
    return logged


def is_plausible(tier: Tier, commit: CommitEntry) -> bool:
    """Return True if a checkpoint's manifests verify, and its packs exist and are long enough.

    Reads no tensor data.
    """
    with suppress(Damaged):
        check_sizes(tier, pack_ends(load_manifests(tier, commit)))
        return True
    return False


def find_pack_damage(tier: Tier, path: str, manifests: Iterable[Manifest]) -> str:
    """Read a whole pack, and check it against the manifests. Returns what is wrong, or ""."""
    try:
        parts = PackParts(tier, path)
        _require_chunks(parts, path, manifests)
        _read_and_verify(parts)
    except Damaged as error:
        return error.reason
    return ""


def _is_readable(tier: Tier, path: str) -> bool:
    """Return False for a pack that tells its size but refuses reads.

    A bucket's lifecycle rule may have moved the pack to Glacier. That matters because new
    checkpoints share old packs, such as the packs of frozen weights.
    """
    try:
        tier.read(path, 0, 1)
    except Permanent:
        return False
    return True


def _require_chunks(parts: PackParts, path: str, manifests: Iterable[Manifest]) -> None:
    """Raise Damaged unless the pack's index has every chunk that the manifests expect there."""
    for manifest in manifests:
        for chunk in manifest.chunks:
            if chunk.pack == path and packed(chunk) not in parts.lines:
                raise Damaged(
                    path,
                    f"holds no chunk {chunk.id[:16]} at {chunk.offset}, where a manifest expects "
                    "it",
                )


def _read_and_verify(parts: Iterable[Buffer]) -> None:
    for _ in parts:
        pass


class _PartsWithPauses:
    """Yields the parts of a pack, and calls `pause` before each. A retry can iterate again."""

    def __init__(self, parts: PackParts, pause: Callable[[], None]) -> None:
        self._parts = parts
        self._pause = pause

    def __iter__(self) -> Iterator[Buffer]:
        for part in self._parts:
            self._pause()
            yield part


def _conflicting_object(tier: Tier, path: str) -> Damaged:
    return Damaged(
        path,
        f"is another object in {name_of(tier)}: `unbroken repair` replaces it from the run's "
        "folder",
    )
