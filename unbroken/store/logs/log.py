"""The commit log, which says which generations and checkpoints a lineage has.

Each entry is a numbered file that opens a generation, starts a branch, or commits, condemns or
prunes (deletes) checkpoints. It is created only if its name is free (put-if-absent), so of two
racing writers exactly one wins. Applying the entries in order (`fold`) gives the `LogState`.

One entry in LOG_SUMMARY_EVERY also has a *summary*, the state before it. Opening starts there, and
so costs one listing and at most that many reads. Listings may lag, so the entry after the last
listed one is also requested. A missing or unreadable entry below the *head*, the last entry, is
recorded as damage, skipped and never rewritten.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from unbroken.core.codec.digest import digest
from unbroken.core.errors import Damaged, Transient
from unbroken.core.journal.records import (
    BranchEntry,
    CommitEntry,
    CondemnEntry,
    Entry,
    Generation,
    GenerationEntry,
    LogEntry,
    LogState,
    Loss,
    Writer,
)
from unbroken.core.limits import LOG_SUMMARY_EVERY
from unbroken.core.ports import Clock, Tier, failpoint
from unbroken.store import paths
from unbroken.store.sealed import read_bounded, seal, unseal

RECENT_GENERATIONS = 16
"""Each entry repeats this many generations, so that a lost generation entry does no harm."""

_MAX_LOST_SLOTS = 1000
_MAX_PRUNED = 1024
_NEVER = 10**17
"""An entry number that no log reaches."""

Key = tuple[int, int]
"""A commit's (step, generation)."""


def key_of(entry: CommitEntry | CondemnEntry) -> Key:
    """The commit that an entry makes or condemns."""
    return entry.step, entry.generation


def newest_generation(state: LogState) -> Generation | None:
    """The generation that may write."""
    return max(state.generations, key=lambda g: g.number, default=None)


def newest_number(state: LogState) -> int:
    """Return the newest generation's number, or -1 if there is none."""
    newest = newest_generation(state)
    return -1 if newest is None else newest.number


def branch_of(state: LogState) -> BranchEntry | None:
    """Return the lineage's branch entry, or None if it is not a branch."""
    return state.branch if isinstance(state.branch, BranchEntry) else None


def replay_of(state: LogState) -> int | None:
    """Return the step that a replay branch recomputes, or None."""
    branch = branch_of(state)
    return branch.replay if branch is not None and isinstance(branch.replay, int) else None


def reach(state: LogState, newest: int | None = None, limit: int = sys.maxsize) -> dict[int, int]:
    """Return the last valid step of each generation in the surviving lineage.

    If generation 1 resumed from step 50 of generation 0, the result is {1: sys.maxsize, 0: 50}, so
    the later steps of generation 0 are abandoned.

    With `newest` and `limit`, return the ancestry of a branch taken from generation `newest` at
    step `limit`.
    """
    by_number = {g.number: g for g in state.generations}
    current = newest_generation(state) if newest is None else by_number.get(newest)
    result: dict[int, int] = {}
    while current is not None and current.number not in result:
        result[current.number] = limit
        limit = min(limit, current.base_step)
        current = None if current.parent is None else by_number.get(current.parent)
    return result


def is_exact(commit: CommitEntry) -> bool:
    """Return whether the commit holds exactly the saved state.

    A quantised commit does so if quantisation has changed no value.
    """
    return commit.kind != "quantised" or (
        isinstance(commit.loss, Loss) and commit.loss.exact_root == commit.state_root
    )


def visible(state: LogState, *, lossy: bool = False) -> tuple[CommitEntry, ...]:
    """Return the usable commits in step order: one per step, in the surviving lineage, and neither
    condemned nor pruned.

    Quantised commits are included only with `lossy`, so that no caller mistakes one for the saved
    state. The order of log entries does not matter: an ancestor's commit up to its child's base
    counts even if it was written after the child opened. Within a step, the newest generation wins.
    """
    gone = {key_of(c) for c in state.condemned} | set(state.pruned)
    limits = reach(state)
    best: dict[int, CommitEntry] = {}
    for commit in state.commits:
        if key_of(commit) in gone or commit.step > limits.get(commit.generation, -1):
            continue
        if commit.step not in best or best[commit.step].generation <= commit.generation:
            best[commit.step] = commit
    return tuple(best[step] for step in sorted(best) if lossy or is_exact(best[step]))


def fold(state: LogState, line: LogEntry) -> LogState:
    """Apply one entry to the state.

    Each entry repeats the recent generations (`line.lineage`), in case their own entries are lost.
    """
    entry = line.entry
    generations = {g.number: g for g in (*line.lineage, *state.generations)}
    commits = state.commits
    condemned = state.condemned
    pruned = state.pruned
    branch = state.branch
    if isinstance(entry, GenerationEntry):
        generations.setdefault(entry.generation.number, entry.generation)
    elif isinstance(entry, CommitEntry):
        # This runs for every entry that is read, so it avoids a `key_of` call for each commit.
        step, generation = key_of(entry)
        commits = (*[c for c in commits if c.step != step or c.generation != generation], entry)
        pruned = tuple(k for k in pruned if k != key_of(entry))
    elif isinstance(entry, CondemnEntry):
        condemned = (*condemned, entry)
    elif isinstance(entry, BranchEntry):
        branch = entry
    else:
        gone = set(entry.commits)
        commits = tuple(c for c in commits if key_of(c) not in gone)
        pruned = (*pruned, *entry.commits)[-_MAX_PRUNED:]
    table = tuple(generations[number] for number in sorted(generations))
    return LogState(
        generations=table, commits=commits, condemned=condemned, pruned=pruned, branch=branch
    )


class Heads:
    """Collects from log entries how each journal ended when the next generation was opened."""

    def __init__(self) -> None:
        self._found: dict[int, str] = {}

    def see(self, line: LogEntry) -> None:
        """Record one entry. The first entry for a generation counts."""
        if isinstance(line.entry, GenerationEntry):
            self._found.setdefault(line.entry.generation.number, line.entry.parent_head)

    def by_generation(self, state: LogState) -> dict[int, str]:
        """The end of each journal that has a successor; "" if it is not recorded."""
        numbers = sorted(g.number for g in state.generations)
        return {
            before: self._found.get(number, "") for before, number in itertools.pairwise(numbers)
        }


class Log:
    """The log of one lineage, as far as it has been read.

    `head` is the last entry's number, -1 when there is none.
    """

    def __init__(self, tier: Tier, lineage: str = "main") -> None:
        self.tier = tier
        self.lineage = paths.check_lineage(lineage)
        self.state = LogState()
        self.head = -1
        self.damage: list[str] = []
        self._previous = ""
        self._strays: dict[str, str] = {}

    @classmethod
    def open(cls, tier: Tier, lineage: str = "main") -> Log:
        """Read the log from its newest readable summary on. Raises NewerFormat, Transient."""
        log = cls(tier, lineage)
        log._read(log._spans(log._listed()))
        log.refresh()
        return log

    def refresh(self) -> None:
        """Read the entries that have been added. Costs one read if there are none.

        Raises Permanent if the storage refuses all requests.
        """
        while True:
            try:
                self._take(self._load(self.head + 1))
            except FileNotFoundError:
                return
            except Damaged as e:
                # If the storage refuses everything, every number looks damaged and this loop would
                # never end. Asking for an entry that cannot exist raises Permanent in that case.
                with suppress(FileNotFoundError):
                    self.tier.size(self._path(_NEVER))
                self._pass_over(e)

    def is_there(self) -> bool:
        """Return False if the newest entry read is missing or different now, because the log was
        reverted to an earlier copy.
        """
        if not self._previous:
            return True
        try:
            return digest(read_bounded(self.tier, self._path(self.head))) == self._previous
        except (FileNotFoundError, Damaged):
            return False

    def append(
        self, entry: Entry, *, writer: Writer, clock: Clock, check: Callable[[LogState], None]
    ) -> LogEntry:
        """Append `entry` durably, if `check` does not raise Fenced.

        If another writer takes the position first, its entry is read and `check` is called again.
        """

        def make(state: LogState) -> Entry:
            check(state)
            return entry

        return self.propose(make, writer=writer, clock=clock)

    def propose(
        self, make: Callable[[LogState], Entry], *, writer: Writer, clock: Clock
    ) -> LogEntry:
        """Append the entry that `make` builds from the current state, rebuilding it after each lost
        race. `make` raises to abort.
        """
        for _ in range(_MAX_LOST_SLOTS):
            line = self._line(make(self.state), writer, clock)
            raw = seal("log", line)
            failpoint("store.log.before_create")
            try:
                self.tier.create(self._path(line.n), [raw])
            except FileExistsError:
                self._reread()
                continue
            failpoint("store.log.after_create")
            self._take((line, raw))
            return line
        raise Transient(
            f"{self._path(self.head + 1)}: lost {_MAX_LOST_SLOTS} slots to other writers"
        )

    def audit(self, see: Callable[[LogEntry], None] = lambda line: None) -> list[tuple[str, str]]:
        """Check every entry against its successor's digest, and return (path, problem) pairs.

        Valid entries are passed to `see`.
        """
        bad: dict[str, str] = {}
        before: str | None = None
        for n in self._numbers(bad):
            path, before_path = self._path(n), self._path(n - 1)
            try:
                line, raw = self._load(n)
            except FileNotFoundError:
                before = None
                bad.setdefault(path, "missing")
            except Damaged as e:
                bad[path] = e.reason
                before = None
            else:
                if before is not None and line.previous not in ("", before):
                    bad[before_path] = "not the file that its successor was written after"
                before = digest(raw)
                see(line)
        return sorted(bad.items())

    def _numbers(self, bad: dict[str, str]) -> Iterator[int]:
        """Yield the entry numbers up to the head.

        A wide gap yields only its first number; gaps and stray files are added to `bad`.
        """
        spans = self._spans([*(n for n in self._listed() if n <= self.head), self.head])
        bad |= self._strays
        following = 0
        for span in spans:
            if span.start > following:
                bad[self._path(following)] = f"missing, as are all up to entry {span.start - 1}"
                yield following
            yield from span
            following = span.stop

    def journal_heads(self) -> dict[int, str]:
        """Return the end of each journal but the newest, as the next generation recorded it, or "".

        Reads the whole log.
        """
        heads = Heads()
        self.audit(heads.see)
        return heads.by_generation(self.state)

    def _line(self, entry: Entry, writer: Writer, clock: Clock) -> LogEntry:
        n = self.head + 1
        opened = (entry.generation,) if isinstance(entry, GenerationEntry) else ()
        return LogEntry(
            n=n,
            previous=self._previous,
            time=clock.utc(),
            writer=writer,
            lineage=(*self.state.generations, *opened)[-RECENT_GENERATIONS:],
            entry=entry,
            summary=self.state if n > 0 and n % LOG_SUMMARY_EVERY == 0 else None,
        )

    def _reread(self) -> None:
        head = self.head
        self.refresh()
        if self.head == head:
            raise Transient(f"{self._path(head + 1)}: taken by another writer but not readable yet")

    def _listed(self) -> list[int]:
        numbers = [
            paths.number(path)
            for path in self.tier.list(paths.log_folder(self.lineage))
            if path.endswith(".json")
        ]
        return sorted(n for n in numbers if n is not None)

    def _spans(self, numbers: Iterable[int]) -> list[range]:
        """Group entry numbers into ranges, split at gaps wider than LOG_SUMMARY_EVERY.

        With entries 0 to 9 and a file numbered 1,000,000, the numbers between are thus never read.
        A distant range without a valid entry consists of *strays*, which are reported and ignored.
        """
        spans = [range(0)]
        for n in numbers:
            if n - spans[-1].stop > LOG_SUMMARY_EVERY:
                spans.append(range(n, n))
            spans[-1] = range(spans[-1].start, n + 1)
        return [spans[0], *(span for span in spans[1:] if self._is_ours(span))]

    def _is_ours(self, span: range) -> bool:
        """Return True if the range has a valid entry. Otherwise record its strays."""
        strays: dict[str, str] = {}
        for n in span:
            try:
                self._load(n)
            except FileNotFoundError:
                continue
            except Damaged as e:
                strays[e.path] = (
                    f"{e.reason}, and far beyond the other entries: not followed, remove it"
                )
            else:
                return True
        self.damage += [
            f"{path}: {reason}" for path, reason in strays.items() if path not in self._strays
        ]
        self._strays |= strays
        return False

    def _read(self, spans: list[range]) -> None:
        self._start(spans)
        for span in spans:
            if span.start > self.head + 1:
                self._pass_over(
                    Damaged(
                        self._path(self.head + 1),
                        f"missing, as are all up to entry {span.start - 1}",
                    )
                )
                self.head = span.start - 1
            for n in range(self.head + 1, span.stop):
                try:
                    self._take(self._load(n))
                except FileNotFoundError:
                    self._pass_over(Damaged(self._path(n), "missing"))
                except Damaged as e:
                    self._pass_over(e)

    def _start(self, spans: list[range]) -> None:
        """Start from the newest entry with a readable summary, without reading earlier entries."""
        for span in reversed(spans):
            head = span.stop - 1
            for n in range(
                head - head % LOG_SUMMARY_EVERY, max(span.start - 1, 0), -LOG_SUMMARY_EVERY
            ):
                try:
                    line, _ = self._load(n)
                except (FileNotFoundError, Damaged):
                    continue
                if line.summary is not None:
                    self.state = line.summary
                    self.head = n - 1
                    return

    def _load(self, n: int) -> tuple[LogEntry, bytes]:
        path = self._path(n)
        raw = read_bounded(self.tier, path)
        line = unseal("log", raw, LogEntry, path)
        _check_line(line, n, path)
        return line, raw

    def _take(self, loaded: tuple[LogEntry, bytes]) -> None:
        line, raw = loaded
        self.state = fold(self.state, line)
        self.head = line.n
        self._previous = digest(raw)

    def _pass_over(self, damaged: Damaged) -> None:
        self.damage.append(str(damaged))
        self.head += 1
        self._previous = ""

    def _path(self, n: int) -> str:
        return paths.log_entry(self.lineage, n)


def _check_line(line: LogEntry, n: int, path: str) -> None:
    if line.n != n:
        raise Damaged(path, f"is entry {line.n}, stored under another number")
    for generation in line.lineage:
        if generation.parent is not None and generation.parent >= generation.number:
            raise Damaged(
                path, f"generation {generation.number} cannot descend from {generation.parent}"
            )
