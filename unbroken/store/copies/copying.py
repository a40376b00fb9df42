"""Copy checkpoints between a run and its second location, in either direction.

The copy is itself a run, with the same file names and bytes. Its own log has the same generations
and a subset of the commits. The usual invariants hold there: a commit follows its durable data
(I1), and only the newest generation may write (I6).

The log is not mirrored, because a mirrored prune would delete the backup.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field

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
from unbroken.store.packs.manifests import check_cut, load_manifest, load_manifests
from unbroken.store.packs.packs import PackParts, packed
from unbroken.store.pipeline import side_by_side
from unbroken.store.sealed import read_bounded, read_sealed
from unbroken.store.tiers.choose import name_of
from unbroken.store.tiers.traits import replace_object

_TAIL_BYTES = 2 << 20
"""Tail that two copies of a journal must share.

It holds at least one full line, whose chain value covers all earlier ones.
"""

_BLOCK_BYTES = 8 << 20

_OBJECTS_AT_ONCE, _BLOCKS_AT_ONCE = 3, 4
"""Concurrent objects, and reads per pack, during a restore.

Memory: their product times packs.BLOCK_BYTES (48 MiB) and three chunks.
"""


class Passed(Exception):
    """The copy is unnecessary: the destination already has the checkpoint, or its history was
    abandoned.
    """


@dataclass(frozen=True)
class Cadence:
    """The interval between backups, in steps or in seconds between commits.

    Without one, every checkpoint is copied if time allows.
    """

    steps: int | None = None
    seconds: float | None = None

    def is_due(self, commit: CommitEntry, last: CommitEntry | None) -> bool:
        """Return True if `commit` is due for a backup, given the `last` one at the destination."""
        if last is None or (self.steps is None and self.seconds is None):
            return True
        if self.steps is not None:
            return commit.step // self.steps > last.step // self.steps
        try:
            age_s = (parse_time(commit.time) - parse_time(last.time)).total_seconds()
        except ValueError:  # older versions recorded no time
            return True
        return self.seconds is None or not 0 <= age_s < self.seconds


def next_to_copy(
    source: LogState, there: LogState, cadence: Cadence, *, at_once: bool = False
) -> CommitEntry | None:
    """Return the newest checkpoint if it is due, else the newest milestone missing at the
    destination, else None.

    Older ordinary checkpoints are skipped. With `at_once`, the newest is due regardless of the
    interval.
    """
    commits = visible(source, lossy=True)
    done = {key_of(commit): commit.milestone for commit in there.commits}
    missing = [
        commit
        for commit in commits
        if done.get(key_of(commit)) is None or (commit.milestone and not done[key_of(commit)])
    ]
    if not missing:
        return None
    last = next(
        (commit for commit in reversed(visible(there)) if commit.step <= commits[-1].step), None
    )
    if missing[-1] == commits[-1] and (
        at_once or commits[-1].milestone or cadence.is_due(commits[-1], last)
    ):
        return commits[-1]
    return next((commit for commit in reversed(missing) if commit.milestone), None)


def facts_at(tier: Tier) -> RunFacts | None:
    """The facts of the run that lies there, None if nothing does.

    ForeignFolder; Damaged if run.json is, NewerFormat.
    """
    try:
        return read_sealed(tier, paths.RUN, "run", RunFacts)[0]
    except FileNotFoundError:
        pass
    found = [
        path
        for path in tier.list("")
        if not path.startswith(".") and path.rpartition("/")[2] != paths.WRITER
    ]
    if found and not any(map(paths.is_ours, found)):
        raise ForeignFolder(
            f"{name_of(tier)} holds {len(found)} objects such as {found[0]!r} but no run: choose "
            "another location"
        )
    return None


def require_same_run(facts: RunFacts | None, run_id: str, where: str) -> None:
    """Raise Refused if the location holds a run other than `run_id`."""
    if facts is not None and facts.run_id != run_id:
        raise Refused(
            f"{where} holds the run {facts.run_id}, and this is the run {run_id}: give each run "
            "its own location"
        )


def check_histories(a: LogState, b: LogState, where: str) -> None:
    """Raise Fenced if the logs disagree on a generation, which means that two jobs resumed
    independently.
    """
    known = {g.number: g.nonce for g in a.generations}
    clash = [g.number for g in b.generations if known.get(g.number, g.nonce) != g.nonce]
    if clash:
        raise Fenced(
            f"{where} has another history of this run from generation {min(clash)} on: two jobs "
            "resumed from the same checkpoint"
        )


def check_ahead(source: LogState, there: LogState, where: str) -> None:
    """Raise Fenced if the destination has a generation that `source` lacks."""
    check_histories(source, there, where)
    if newest_number(there) > newest_number(source):
        raise Fenced(
            f"{where}: generation {newest_number(there)} was opened there by another job that "
            "resumed this run"
        )


def require_known_milestones(source: Log, copy: Tier, state: LogState, new: Generation) -> None:
    """Raise Fenced if a generation would hide a milestone of the copy that `source` has never had.

    Retention deletes what is hidden, and the folder that has archived the milestone may have let
    go of it. That folder was ahead of `source`, which is an old backup of it, or has downloaded
    the run too early. A rollback hides milestones too, but its source has journalled their steps.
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
class Carrier:
    """Copies checkpoints from the log `source` to the log `there`, verifying them as they are read.

    With `is_back` (a restore), the destination may be ahead, and its damaged objects are replaced.
    Otherwise existing objects are trusted and a destination that is ahead is not written. `notes`
    lists damaged journals that were copied anyway, since resuming does not read them.
    """

    source: Log
    there: Log
    writer: Writer
    clock: Clock
    is_back: bool = False
    sent_bytes: int = 0
    notes: list[str] = field(default_factory=list)
    pause: Callable[[], None] = field(default=lambda: None)
    _counting: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def put_facts(self) -> None:
        """Copy run.json. Raise Refused if the destination has another run's."""
        mine, raw = read_sealed(self.source.tier, paths.RUN, "run", RunFacts)
        if self.is_back:
            self.carry_file(paths.RUN, raw)
            return
        with suppress(FileExistsError):
            self.there.tier.create(paths.RUN, [raw])
        require_same_run(facts_at(self.there.tier), mine.run_id, name_of(self.there.tier))

    def follow(self) -> None:
        """Replicate each generation after its preceding journals, which fences older writers there.

        A branch's ancestors come first.
        """
        self._follow_parent()
        missing = self._missing_generations()
        if not missing:
            return
        entries, newest = self._entries(), newest_number(self.there.state)
        for generation in self.source.state.generations:
            if generation in missing:
                # An entry that the source's log has lost lives on in its table of generations,
                # which is all that is known then.
                entry = entries.get(generation.number) or GenerationEntry(
                    generation=generation, source="disk" if generation.number else "fresh"
                )
                self._propose(lambda state, entry=entry: self._new_generation(state, entry))  # type: ignore[misc]
                failpoint("copying.followed")
            if newest <= generation.number < missing[-1].number:
                self.carry_journal(generation)

    def _follow_parent(self) -> None:
        """Copy the parent's generations and journals, which the certificate needs, then the branch
        entry.

        The branch has its own base checkpoint. A parent already at the destination has its own
        writer and is left alone.
        """
        branch = branch_of(self.source.state)
        if branch is None or branch_of(self.there.state) is not None:
            return
        source, there = (Log.open(end.tier, branch.parent) for end in (self.source, self.there))
        parent = Carrier(
            source=source,
            there=there,
            writer=self.writer,
            clock=self.clock,
            is_back=self.is_back,
            pause=self.pause,
        )
        if not (self.is_back and parent.there.state.commits):
            parent.follow()
            for generation in parent.source.state.generations:
                if generation.number <= branch.generation:
                    parent.carry_journal(generation)
        self.sent_bytes += parent.sent_bytes
        self.notes += parent.notes

        def beget(state: LogState) -> BranchEntry:
            if branch_of(state) is not None:
                raise Passed
            return branch

        self._propose(beget)
        failpoint("copying.begotten")

    def carry(self, commit: CommitEntry) -> None:
        """Copy packs, manifests, generations, journal and launch record, then commit.

        Raises Passed if the copy is no longer needed, and Damaged for a bad object in the source or
        an irreplaceable one at the destination.
        """
        if not self.is_back:
            self.follow()
            self._check(self.there.state, commit)
        self.carry_objects(commit)
        failpoint("copying.objects")
        self.publish(commit)

    def publish(self, commit: CommitEntry) -> None:
        """Commit a checkpoint whose packs and manifests have been copied."""
        self.follow()
        for generation in self.source.state.generations:
            if generation.number in (commit.generation, newest_number(self.source.state)):
                self.carry_journal(generation)
        copy_launch_files(self.source.tier, self.there.tier, is_back=self.is_back)
        failpoint("copying.before_commit")
        self._propose(lambda state: self._check(state, commit))
        failpoint("copying.committed")

    def carry_objects(self, commit: CommitEntry) -> list[str]:
        """Copy a checkpoint's missing packs and manifests, and return those written."""
        manifests = load_manifests(self.source.tier, commit)
        num = _OBJECTS_AT_ONCE if self.is_back else 1

        def carried(path: str) -> list[str]:
            if paths.pack_origin(path) is None:
                return [path] * self.carry_file(path, read_bounded(self.source.tier, path))
            found = [path] * self.carry_pack(path, manifests)
            progress.advance()
            failpoint("copying.pack")
            return found

        packs = sorted({chunk.pack for manifest in manifests for chunk in manifest.chunks})
        progress.begin(f"Copying the packs of step {commit.step}", len(packs))
        written = []
        # A manifest is there only after its packs.
        for kind in (packs, [ref.path for ref in commit.manifests]):
            written += [path for found in side_by_side(kind, carried, num) for path in found]
        return written

    def carry_pack(self, path: str, manifests: Iterable[Manifest]) -> bool:
        """Copy a pack if it is missing and return whether it was written.

        Raise Damaged if it does not match the manifests.
        """
        tier, size = self.there.tier, size_of(self.there.tier, path)
        if size is not None and not self.is_back:
            if size != self.source.tier.size(path):
                raise _bad_there(tier, path)
            if _answers_reads(tier, path):
                return False
        elif size is not None and not fault_of_pack(tier, path, manifests):
            return False
        parts = PackParts(self.source.tier, path, _BLOCKS_AT_ONCE if self.is_back else 1)
        _require_chunks(parts, path, manifests)
        if size is None:
            self._create(path, _Paced(parts, self.pause))
        else:
            _read_through(parts)  # the bad one goes only when there is a good one
            self._count(replace_object(tier, path, _Paced(parts, self.pause)))
        return True

    def carry_file(self, path: str, raw: bytes) -> bool:
        """Copy a small file if it is missing, or differs during a restore.

        Return whether it was written.
        """
        tier = self.there.tier
        size = size_of(tier, path)
        if size is not None:
            if size == len(raw) and (not self.is_back or tier.read(path) == raw):
                return False
            if not self.is_back:
                raise _bad_there(tier, path)
            tier.delete(path)
        self._create(path, [raw])
        return True

    def carry_journal(self, generation: Generation) -> None:
        """Append the complete lines that the destination's journal lacks.

        Raise Damaged if the journals diverge.
        """
        path = paths.journal(self.source.lineage, generation.number)
        size, done = size_of(self.source.tier, path), size_of(self.there.tier, path) or 0
        if size is None:
            return
        common = min(size, done)
        start = max(0, common - _TAIL_BYTES)
        if common and self.source.tier.read(path, start, common - start) != self.there.tier.read(
            path, start, common - start
        ):
            raise Damaged(
                path,
                f"is not the same in {name_of(self.source.tier)} and {name_of(self.there.tier)}",
            )
        if self.is_back and done < size:
            self._check_journal(generation)
        while done < size:
            block = self.source.tier.read(path, done, min(_BLOCK_BYTES, size - done))
            whole = block.rfind(b"\n") + 1
            if not whole:  # torn by a crash, or just being written
                return
            self.there.tier.append(path, block[:whole])
            self.sent_bytes += whole
            done += whole

    def _check_journal(self, generation: Generation) -> None:
        try:
            for _ in read_journal(
                self.source.tier, self.source.lineage, generation.number, generation.nonce
            ):
                pass
        except Damaged as error:
            # Only warn: the state does not depend on it, and `verify` reports it at both sites.
            self.notes.append(
                f"{error.path} is damaged in {name_of(self.source.tier)}: {error.reason}"
            )

    def _create(self, path: str, parts: Iterable[Buffer]) -> None:
        # Names are unique, so an existing object has the same contents.
        with suppress(FileExistsError):
            self._count(self.there.tier.create(path, parts))

    def _count(self, size_bytes: int) -> None:
        with self._counting:
            self.sent_bytes += size_bytes

    def _missing_generations(self) -> list[Generation]:
        known = {g.number for g in self.there.state.generations}
        self._check_histories(self.there.state)
        return [g for g in self.source.state.generations if g.number not in known]

    def _check_histories(self, state: LogState) -> None:
        check = check_histories if self.is_back else check_ahead
        check(
            self.source.state, state, name_of(self.source.tier if self.is_back else self.there.tier)
        )

    def _entries(self) -> dict[int, GenerationEntry]:
        found: dict[int, GenerationEntry] = {}

        def see(line: LogEntry) -> None:
            if isinstance(line.entry, GenerationEntry):
                found.setdefault(line.entry.generation.number, line.entry)

        self.source.audit(see)
        return found

    def _new_generation(self, state: LogState, entry: GenerationEntry) -> GenerationEntry:
        self._check_histories(state)
        if any(g.number == entry.generation.number for g in state.generations):
            raise Passed
        if not self.is_back:
            require_known_milestones(self.source, self.there.tier, state, entry.generation)
        return entry

    def _check(self, state: LogState, commit: CommitEntry) -> CommitEntry:
        self._check_histories(state)
        if commit.step > reach(state).get(commit.generation, -1):
            raise Passed
        known = next((c for c in state.commits if key_of(c) == key_of(commit)), None)
        is_known = known is not None and (known.milestone or not commit.milestone)
        if is_known or key_of(commit) in {key_of(condemned) for condemned in state.condemned}:
            raise Passed
        return commit

    def _propose(
        self, make: Callable[[LogState], GenerationEntry | CommitEntry | BranchEntry]
    ) -> None:
        with suppress(Passed):
            self.there.propose(make, writer=self.writer, clock=self.clock)


class Thinner:
    """Applies retention to a copy, as the owner of its newest generation. Milestones are kept."""

    def __init__(self, there: Log) -> None:
        self._there = there
        self._catalog = Catalog(there.tier)
        self._others = OtherLineages(there.tier, there.lineage)
        self.holds = Holds()

    def abandon(self, objects: Iterable[str]) -> None:
        """Delete these objects of a failed copy in the next `run`, unless a checkpoint needs them
        by then.
        """
        self.holds.doomed.update(objects)

    def run(self, keep_newest: int, opened: int, *, writer: Writer, clock: Clock) -> list[str]:
        """Withdraw and delete; return the paths.

        `opened`: the newest generation that we know. Fenced if a newer one is there.
        """
        check_collector(self._there.state, opened)
        collector = Collector(
            self._there.tier, self._there, self._catalog, self._others, self.holds, opened=opened
        )
        collector.withdraw(Keep(newest=keep_newest), {}, set(), writer=writer, clock=clock)
        collector.list_older()
        return Removal(
            self._there.tier, *collector.choose(), sweeps=True, deleted=self.holds.deleted
        ).run()


def candidates(local: LogState, copy: LogState) -> list[CommitEntry]:
    """Checkpoints of the copy that a start may resume from, newest first: visible in the folder
    once it has the copy's history, too.
    """
    merged = LogState(
        generations=tuple({g.number: g for g in (*copy.generations, *local.generations)}.values()),
        commits=(*local.commits, *copy.commits),
        condemned=local.condemned,
    )
    there = {key_of(commit) for commit in visible(copy)}
    return [commit for commit in reversed(visible(merged)) if key_of(commit) in there]


def is_plausible(tier: Tier, commit: CommitEntry) -> bool:
    """Return True if the manifests verify and the packs exist with sufficient sizes.

    Reads no data.
    """
    try:
        manifests = [load_manifest(tier, ref, commit) for ref in commit.manifests]
        check_cut(manifests)
        for manifest in manifests:
            for pack in {chunk.pack for chunk in manifest.chunks}:
                end = max(
                    chunk.offset + chunk.stored_bytes
                    for chunk in manifest.chunks
                    if chunk.pack == pack
                )
                if tier.size(pack) < end:
                    return False
    except (Damaged, FileNotFoundError, Permanent):
        return False
    return True


def fault_of_pack(tier: Tier, path: str, manifests: Iterable[Manifest]) -> str:
    """Read a pack and check it against the manifests. Returns the problem, or ""."""
    try:
        parts = PackParts(tier, path)
        _require_chunks(parts, path, manifests)
        _read_through(parts)
    except Damaged as error:
        return error.reason
    return ""


def _answers_reads(tier: Tier, path: str) -> bool:
    """New checkpoints share old packs, such as those of frozen weights. One that a lifecycle rule
    has moved to Glacier still tells its size, but cannot be read.
    """
    try:
        tier.read(path, 0, 1)
    except Permanent:
        return False
    return True


def _require_chunks(parts: PackParts, path: str, manifests: Iterable[Manifest]) -> None:
    for manifest in manifests:
        for chunk in manifest.chunks:
            if chunk.pack == path and packed(chunk) not in parts.lines:
                raise Damaged(
                    path,
                    f"holds no chunk {chunk.id[:16]} at {chunk.offset}, where a manifest expects "
                    "it",
                )


def _read_through(parts: Iterable[Buffer]) -> None:
    for _ in parts:
        pass


class _Paced:
    """A re-iterable sequence of parts that runs a callback between them."""

    def __init__(self, parts: PackParts, pause: Callable[[], None]) -> None:
        self._parts = parts
        self._pause = pause

    def __iter__(self) -> Iterator[Buffer]:
        for part in self._parts:
            self._pause()
            yield part


def _bad_there(tier: Tier, path: str) -> Damaged:
    return Damaged(
        path,
        f"is another object in {name_of(tier)}: `unbroken repair` replaces it from the run's "
        "folder",
    )


def size_of(tier: Tier, path: str) -> int | None:
    """Return an object's size, or None if it does not exist."""
    try:
        return tier.size(path)
    except FileNotFoundError:
        return None
