"""Read when things happened in a run, from its commit log and journals.

`AttemptReader` reads whole journals, for the ledger. `outline_of` reads only the ends of one, for
the status.

Journal times are monotonic, and each generation may run on another host. The log entry that opens a
generation has the UTC time of its first journal line. The difference is the generation's *offset*,
which puts all generations on one axis. In a *copy* of a run, as `copy_to` makes it, the log entries
have the time of the copying, so `copied_times` finds the offsets in another way.
"""

from __future__ import annotations

import bisect
import contextlib
import copy
import math
from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone

from msgspec import structs

from unbroken.compat.python import parse_time
from unbroken.core.errors import Damaged, UnbrokenError
from unbroken.core.journal.events import (
    CONTINUED,
    RECOVERY,
    START,
)
from unbroken.core.journal.records import (
    CommitEntry,
    Generation,
    GenerationEntry,
    LogEntry,
    Record,
)
from unbroken.reporting.attempt import Attempt
from unbroken.reporting.copied_times import own_offset_s, place_copied
from unbroken.store import paths
from unbroken.store.heads import Head, Heads, read_heads
from unbroken.store.logs.journal import JournalTail, read_outline
from unbroken.store.repository import Repository
from unbroken.store.sealed import read_bounded, unseal
from unbroken.store.tiers.choose import name_of, tier_at

RECENT_STEPS = 100
_SAME_CLOCK_S = 5.0
"""Generations of one boot share an offset if theirs differ by less.

That removes the jitter of the log write.
"""


def to_unix(utc: str) -> float:
    """Convert a timestamp of the log to Unix time."""
    return parse_time(utc).timestamp()


def to_utc(unix_s: float) -> str:
    """Convert Unix time to RFC 3339."""
    return (
        datetime.fromtimestamp(unix_s, timezone.utc)
        .isoformat(timespec="milliseconds")
        .replace("+00:00", "Z")
    )


def has_steps(repository: Repository) -> bool:
    """Return False for a folder written by `Store` or DCP, which record checkpoints but
    not steps.
    """
    return "units" in repository.facts.options


def _log_from(repository: Repository, first: int) -> Iterator[LogEntry]:
    for number in range(first, repository.log.head + 1):
        path = paths.log_entry(repository.lineage, number)
        with contextlib.suppress(FileNotFoundError, Damaged):  # `unbroken verify` reports these
            yield unseal("log", read_bounded(repository.tier, path), LogEntry, path)


def entries_of(
    repository: Repository, generation: int, first: int | None = None
) -> Iterator[LogEntry]:
    """Yield a generation's readable log entries, from number `first` or from the one that opened
    it, which is found by bisection.
    """

    def entries_from(first: int) -> Iterator[tuple[int, LogEntry]]:
        for entry in _log_from(repository, first):
            yield max((one.number for one in entry.lineage), default=-1), entry

    if first is None:
        first = bisect.bisect_left(
            range(repository.log.head + 1),
            generation,
            key=lambda n: next(entries_from(n), (generation,))[0],
        )
    for newest, entry in entries_from(first):
        if newest != generation:
            return
        yield entry


class _CopiedEntries:
    """Recognises the generations whose log entries a copy has written.

    A copy writes the entries of its new generations, and then a commit that has kept its own time.
    In an original log, a commit's time lies between the times of the entry that opens its
    generation and of its own entry. A time outside that range proves a copy.
    """

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self._next_commits: dict[int, LogEntry | None] = {}
        self._proofs: dict[int, CommitEntry | None] = {}

    def mark(self, attempt: Attempt, opening: LogEntry) -> None:
        """Set `copied_s` and `own_offset_s` if the entry that opens a generation is a copy."""
        if opening.n not in self._proofs and (line := self._next_commit(opening)):
            self._proofs[opening.n] = self._proof(attempt.generation.number, opening, line)
        if attempt.begin_s and (commit := self._proofs.get(opening.n)):
            attempt.copied_s = to_unix(opening.time)
            attempt.own_offset_s = own_offset_s(self._repository, attempt, commit)

    def _proof(self, generation: int, opening: LogEntry, line: LogEntry) -> CommitEntry | None:
        """Return the commit in the log entry `line` if its time proves a copy."""
        commit = line.entry
        if not isinstance(commit, CommitEntry) or not commit.time:
            return None
        if commit.generation < generation:  # an ancestor may commit late
            opening = next(entries_of(self._repository, commit.generation), opening)
        is_original = to_unix(opening.time) <= to_unix(commit.time) <= to_unix(line.time)
        return None if is_original else commit

    def _next_commit(self, opening: LogEntry) -> LogEntry | None:
        """Return the next commit, unless another writer comes first. No entry is read twice."""
        passed, found = [opening.n], None
        if opening.n in self._next_commits:
            return self._next_commits[opening.n]
        for line in _log_from(self._repository, opening.n + 1):
            if line.writer != opening.writer:
                break
            if isinstance(line.entry, CommitEntry) or line.n in self._next_commits:
                found = self._next_commits.get(line.n, line)
                break
            passed.append(line.n)
        else:
            return None  # it may still be written
        self._next_commits |= dict.fromkeys(passed, found)
        return found


def outline_of(repository: Repository, generation: Generation) -> Attempt:
    """Return a generation with only its last steps and the last event of each name.

    This is fast at any length.
    """
    attempt = _outline(repository, generation, _CopiedEntries(repository))
    place_copied([attempt])
    return attempt


def outlines_between(repository: Repository, from_s: float, until_s: float) -> list[Attempt]:
    """Return the outlines of the generations, oldest first, from the last one that had ended at the
    Unix time `from_s`. Those that were copied are known to have ended by `until_s`.
    """
    attempts, copied = [], _CopiedEntries(repository)
    for generation in reversed(repository.log.state.generations):
        attempts.append(attempt := _outline(repository, generation, copied))
        offset_s = attempt.own_offset_s if attempt.copied_s else attempt.offset_s
        if attempt.steps and offset_s and attempt.ends_s[-1] + offset_s <= from_s:
            break
    attempts.reverse()
    place_copied(attempts, until_s)
    return attempts


def _outline(repository: Repository, generation: Generation, copied: _CopiedEntries) -> Attempt:
    attempt = Attempt(generation)
    for record in read_outline(
        repository.tier, repository.lineage, generation.number, RECENT_STEPS
    ):
        attempt.add(record)
    if attempt.begin_s and (opening := next(entries_of(repository, generation.number), None)):
        attempt.offset_s = to_unix(opening.time) - attempt.begin_s
        copied.mark(attempt, opening)
    return attempt


def journal_end_s(repository: Repository, generation: int) -> float | None:
    """Return the Unix time of a journal's last step, without reading all of it."""
    found = (one for one in repository.log.state.generations if one.number == generation)
    attempt = next((outline_of(repository, one) for one in found), None)
    if attempt is None or not (attempt.steps and attempt.offset_s):
        return None
    return attempt.ends_s[-1] + attempt.offset_s


@dataclass
class _Journal:
    """The position in one generation's records.

    Attributes:
        opening: The log entry that opens the generation.
        last_entry: The number of the last log entry that was searched for commits.
        commits: Unix times by step. They replace the steps of a journal that has none.
    """

    attempt: Attempt
    tail: JournalTail
    opening: LogEntry
    last_entry: int = 0
    commits: dict[int, float] = field(default_factory=dict)


class AttemptReader:
    """Follows a run that may still be written. Each journal line is read once.

    Args:
        repository: The run. Refresh it before `read` to see new generations.
        since_s: Generations opened before this Unix time are left out.
        observe: Called with the generation's number and each record.
    """

    def __init__(
        self,
        repository: Repository,
        since_s: float = 0.0,
        observe: Callable[[int, Record], None] | None = None,
    ) -> None:
        self._repository = repository
        self._since_s = since_s
        self._observe = observe
        self._journals: dict[int, _Journal] = {}
        self._finished: set[int] = set()
        self._offsets_s: dict[str, float] = {}
        self._notes: dict[int, str] = {}
        self._copied = _CopiedEntries(repository)

    def read(self) -> bool:
        """Read the new records. Returns True if there were any."""
        generations, has_news = self._repository.log.state.generations, False
        for generation in generations:
            if generation.number not in self._finished:
                journal = self._journals.get(generation.number)
                has_news |= self._follow(journal) if journal else self._open(generation)
        # A journal's last lines can be written after the next one's first.
        self._finished.update(one.number for one in generations[:-2])
        if has_news and any(journal.attempt.copied_s for journal in self._journals.values()):
            place_copied(journal.attempt for _, journal in sorted(self._journals.items()))
        return has_news

    def journals(self) -> dict[int, Attempt]:
        """Return what each generation's own journal holds so far.

        The next `read` changes these objects.
        """
        return {number: journal.attempt for number, journal in self._journals.items()}

    def attempts(self) -> list[Attempt]:
        """Return the generations that trained.

        One that began without a restart, as after the loss of an agent, is joined to its
        predecessor. That changes a clone of the predecessor, because `read` extends the original.
        """
        attempts: list[Attempt] = []
        newest, is_cloned = max(self._journals, default=None), False
        for number, journal in sorted(self._journals.items()):
            attempt = journal.attempt
            if attempt.copied_s and attempt.begin_s + attempt.offset_s < self._since_s:
                continue
            if not attempt.steps:
                ends_s = array(
                    "d", (unix_s - attempt.offset_s for unix_s in journal.commits.values())
                )
                attempt = replace(attempt, steps=array("q", journal.commits), ends_s=ends_s)
            if CONTINUED.name in attempt.events and attempts:
                attempts[-1] = attempts[-1] if is_cloned else _copy(attempts[-1])
                is_cloned = True
                _extend(attempts[-1], attempt)
            elif (
                attempt.steps
                or START.name in attempt.events
                or (number == newest and RECOVERY.name in attempt.events)
            ):
                attempts.append(attempt)  # branching and maintenance also open generations
                is_cloned = False
        return attempts

    def damage(self) -> list[str]:
        """Describe the journals and log entries that could not be read."""
        return list(self._notes.values())

    def notes(self) -> list[str]:
        """Describe everything that could not be read."""
        no_steps = (
            "This folder records checkpoints but not steps. Time between checkpoints counts as "
            "productive. After an interruption, lost work and loading count as part of the outage."
        )
        return [*([] if has_steps(self._repository) else [no_steps]), *self._notes.values()]

    def _open(self, generation: Generation) -> bool:
        repository, number = self._repository, generation.number
        opening = next(entries_of(repository, number), None)
        if opening is None:
            self._notes[number] = (
                f"Generation {number} is left out because its log entry cannot be read."
            )
        if opening is None or to_unix(opening.time) < self._since_s:
            return False
        tail = JournalTail(repository.tier, repository.lineage, number, generation.nonce)
        attempt = Attempt(generation)
        if before := self._journals.get(number - 1):
            entry = before.opening.entry
            is_failover = isinstance(entry, GenerationEntry) and entry.source == "failover"
            is_pending = before.attempt.follows_failover and START.name not in before.attempt.events
            attempt.follows_failover = is_failover or is_pending
        self._journals[number] = _Journal(attempt, tail, opening)
        self._follow(self._journals[number])
        return True

    def _follow(self, journal: _Journal) -> bool:
        """Read a journal's new lines, and update its offset. Returns True if anything is new."""
        attempt, has_news = journal.attempt, False
        number, begin_s = attempt.generation.number, attempt.begin_s
        try:
            for line in journal.tail.read():
                attempt.add(line.record)
                has_news = True
                if self._observe is not None:
                    self._observe(number, line.record)
        except Damaged as error:
            self._notes[number] = f"Later steps of this journal are left out: {error}."
        was_copied = bool(attempt.copied_s)
        self._copied.mark(attempt, journal.opening)
        has_news |= bool(attempt.copied_s) != was_copied
        if not attempt.copied_s and (not attempt.offset_s or attempt.begin_s != begin_s):
            offset_s = to_unix(journal.opening.time) - attempt.begin_s
            boot = journal.opening.writer.boot_id
            if abs(self._offsets_s.get(boot, math.inf) - offset_s) <= _SAME_CLOCK_S:
                offset_s = self._offsets_s[boot]
            elif attempt.begin_s:  # otherwise the first line has not been written yet
                self._offsets_s[boot] = offset_s
            attempt.offset_s = offset_s
        if attempt.steps:
            return has_news
        for entry in entries_of(
            self._repository, number, max(journal.last_entry, journal.opening.n) + 1
        ):
            journal.last_entry = entry.n
            if isinstance(entry.entry, CommitEntry) and entry.entry.step > next(
                reversed(journal.commits), attempt.last_step
            ):
                journal.commits[entry.entry.step] = to_unix(entry.entry.time or entry.time)
                has_news = True
        return has_news


def earlier_attempts(directory: str, current: Repository) -> list[Attempt]:
    """Return the attempts of the branches that the run in `directory` has left for `current`.

    A branch that has been removed, or cannot be read, is left out.
    """
    heads = [Head(), *(read_heads(directory) or Heads()).branches]
    places = [(name_of(tier_at(head.folder_in(directory))), head.lineage) for head in heads]
    place = name_of(current.tier), current.lineage
    first = next(_log_from(current, 0), None)
    if place not in places or first is None:
        return []
    attempts: list[Attempt] = []
    left_s = to_unix(first.time)
    for folder, lineage in reversed(places[: places.index(place)]):
        with contextlib.suppress(UnbrokenError, OSError):
            reader = AttemptReader(Repository.open(tier_at(folder), lineage))
            reader.read()
            # Someone may have trained the branch again, beside the run.
            attempts[:0] = [one for one in reader.attempts() if one.begin_s + one.offset_s < left_s]
            left_s = attempts[0].begin_s + attempts[0].offset_s if attempts else left_s
    return attempts


def _copy(attempt: Attempt) -> Attempt:
    return Attempt(**{name: copy.copy(value) for name, value in vars(attempt).items()})


def _extend(attempt: Attempt, continuation: Attempt) -> None:
    """Join a generation that began because the agent or a rank was replaced.

    Training did not stop, and its journal repeats some steps.
    """
    first = bisect.bisect_right(continuation.steps, attempt.last_step)
    attempt.steps += continuation.steps[first:]
    attempt.skipped += continuation.skipped
    attempt.ends_s.extend(
        end_s + continuation.offset_s - attempt.offset_s for end_s in continuation.ends_s[first:]
    )
    attempt.regroups |= continuation.regroups
    attempt.stalls_s |= continuation.stalls_s
    attempt.evaluations_s |= continuation.evaluations_s
    shift_s = continuation.offset_s - attempt.offset_s  # rank 0 may have moved to another host
    for name, event in continuation.events.items():
        attempt.events[name] = structs.replace(
            event, at={key: at_s + shift_s for key, at_s in event.at.items()}
        )
    attempt.recurring += continuation.recurring
    attempt.links_down |= continuation.links_down
