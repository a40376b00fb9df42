"""Reconstruct a run's history from its log and journals in one streaming pass.

A step *survives* if the newest visible checkpoint descends from it. A generation contributes the
steps from its base to the step that its child resumed from, or, for the newest generation, to the
newest checkpoint. Its later steps are *superseded* and get recomputed. A branch inherits its
parent's history up to the branch point.

For example, generation 0 computes steps 1 to 12 and fails, and generation 1 resumes from step 10.
Generation 0 then has the base 0 and the end 10, and its steps 11 and 12 are superseded.

Memory is 8 bytes per step and one root per snapshot: about 10 MB for a million steps.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec
from msgspec import Struct

from unbroken.checkpoint.certificate.samples import ExpectedUnits
from unbroken.core.errors import Damaged, NoCheckpoint
from unbroken.core.journal import rescues
from unbroken.core.journal.corruption import Corruption, collect
from unbroken.core.journal.events import (
    APPROXIMATED,
    COMPARED,
    CONTINUED,
    DIVERGED,
    HALTED,
    IRREPRODUCIBLE,
    LOADED,
    ROLLBACK,
    ROUNDED,
    START,
    UNCHECKED,
)
from unbroken.core.journal.inexact import Finding, Halt
from unbroken.core.journal.records import (
    BeginRecord,
    BranchEntry,
    CommitEntry,
    EventRecord,
    Generation,
    JournalLine,
    Loss,
    RootRecord,
    StepRecord,
)
from unbroken.core.order.ledger import fold_digests
from unbroken.store import paths
from unbroken.store.logs.journal import first_chain, read_journal
from unbroken.store.logs.log import branch_of, reach
from unbroken.store.repository import Repository

MAX_PROBLEMS = 100

NO_LOSS = 0x7FF8 << 48
"""The bits of the NaN that the journal stores when the script did not report a loss."""


MAX_LISTED_SAMPLES = 1_000_000


class Approximation(Struct, frozen=True, kw_only=True):
    """A step whose update lacks the gradients of some units, because their rank was lost.

    Attributes:
        compensation: "reweight" or "extrapolate".
        samples: The ids of the samples in `units`, which contributed to no update. At most
            MAX_LISTED_SAMPLES are listed per run.
    """

    step: int
    compensation: str
    units: list[int]
    samples: list[int] = []


@dataclass
class Attempt:
    """One generation, as its journal describes it. This is not the launcher's attempt.

    Its steps up to `end` survive. `losses[i]` holds the bits of the loss of step `base + 1 + i`.
    The first `num_continued` of its steps were not computed in it: the agent had died, and they
    were journalled again. `skipped` has the steps that were not applied, with the reason, or "" for
    an overflow.
    """

    generation: Generation
    end: int
    begin: BeginRecord | None = None
    losses: array[int] = field(default_factory=lambda: array("Q"))
    roots: dict[int, str] = field(default_factory=dict)
    is_continued: bool = False
    num_continued: int = 0
    findings: list[Finding] = field(default_factory=list)
    """The evidence in its journal that its resume is, or may be, inexact."""
    equals: set[int] = field(default_factory=set)
    """The generations with which it has compared a loss or the weights, and found no difference."""
    has_rounded: bool = False
    is_halted: bool = False
    """A finding has ended it, so its steps need not equal any others."""
    irreproducible: str = ""
    verified_step: int | None = None
    """If it ended with a corruption or other wrong steps: the last step that was not suspect."""
    skipped: dict[int, str] = field(default_factory=dict)
    rescue_events: list[EventRecord] = field(default_factory=list)
    start: EventRecord | None = None
    loaded_generation: object = None
    """The generation whose memory snapshot it has loaded, if that snapshot had no root yet."""

    @property
    def base(self) -> int:
        return self.generation.base_step

    @property
    def last(self) -> int:
        """The last step in this generation's journal."""
        return self.base + len(self.losses)

    def superseded(self) -> Iterator[tuple[int, int]]:
        """Yield the step and loss bits of each step that was computed and later rolled back."""
        first = max(self.base, self.end) + 1
        return zip(range(first, self.last + 1), self.losses[first - self.base - 1 :], strict=False)


@dataclass
class History:
    """The history of one lineage.

    Attributes:
        own: This lineage's generations.
        branch, inherited: Its branch point, and the parent's history up to it.
        problems: The failed checks, each naming the affected object.
        samples_as_ordered: The steps used the expected samples. None if the order could not be
            computed.
        lossy: Its generations that resumed from a quantised checkpoint.
        corruptions: The silent data corruptions that it detected.
        approximations: Its surviving steps that were approximated, which list `num_listed` samples.
        early_roots: The roots from before a step's evaluation, its ancestors' included. Other runs
            need not have them.
    """

    lineage: str
    own: list[Attempt]
    final: CommitEntry | None
    until: int = 0
    branch: BranchEntry | None = None
    inherited: History | None = None
    num_rollbacks: int = 0
    problems: list[str] = field(default_factory=list)
    samples_as_ordered: bool | None = None
    lossy: list[tuple[Attempt, Loss]] = field(default_factory=list)
    corruptions: list[Corruption] = field(default_factory=list)
    approximations: list[Approximation] = field(default_factory=list)
    num_listed: int = 0
    early_roots: set[str] = field(default_factory=set)

    @property
    def final_step(self) -> int:
        return self.final.step if self.final else self.until

    @property
    def attempts(self) -> list[Attempt]:
        """Return all generations, starting with those of ancestor lineages."""
        return [*(self.inherited.attempts if self.inherited else ()), *self.own]

    def chain(self) -> list[History]:
        """The histories that make up this one, the oldest first."""
        return [*(self.inherited.chain() if self.inherited else ()), self]

    def losses(self) -> array[int]:
        """Bits of the loss of the surviving steps 1, 2, ...; stops at the first that is missing."""
        out = self.inherited.losses()[: self.inherited.until] if self.inherited else array("Q")
        for attempt in self.own:
            if attempt.base == len(out) and attempt.end > attempt.base:
                out.extend(attempt.losses[: attempt.end - attempt.base])
        return out

    def skipped(self) -> dict[int, str]:
        """Return the surviving steps that were skipped, in order, with their reasons.

        The reason is "" for a loss scale overflow.
        """
        return {
            step: reason
            for a in self.attempts
            for step, reason in a.skipped.items()
            if a.base < step <= a.end
        }

    def roots(self) -> dict[int, str]:
        """State roots of surviving steps, by step."""
        known = self.inherited.roots() if self.inherited else {}
        known |= {
            step: root for a in self.own for step, root in a.roots.items() if a.base < step <= a.end
        }
        # A generation that has repeated an evaluation may have saved that step again.
        for attempt in self.own:
            if known.get(attempt.base) in self.early_roots and attempt.base in attempt.roots:
                known[attempt.base] = attempt.roots[attempt.base]
        if self.final is not None:
            known[self.final.step] = self.final.state_root
        return known


def records_steps(repository: Repository) -> bool:
    """Return False for a folder written by `Store` or DCP, which holds only checkpoints."""
    return "units" in repository.facts.options


def read_history(
    repository: Repository, expected: ExpectedUnits | None, at: tuple[int, int] | None = None
) -> History:
    """Read every generation's journal once, checking each line against the log, the clock and
    `expected`.

    A million steps take about 10 s. With `at`, read only the ancestry of a branch taken from that
    (generation, step).
    """
    state = repository.log.state
    visible = repository.visible() if at is None else ()
    reached = reach(state) if at is None else reach(state, *at)
    branch = branch_of(state)
    history = History(
        repository.lineage,
        [],
        visible[-1] if visible else None,
        until=at[1] if at else 0,
        branch=branch,
    )
    history.samples_as_ordered = None if expected is None else True
    if branch is not None:
        _inherit(history, branch, repository, expected)
    for generation in state.generations:
        if at is not None and generation.number not in reached:
            continue
        end = min(reached.get(generation.number, 0), history.final_step)
        stop = at[1] if at is not None and generation.number == at[0] else sys.maxsize
        attempt = Attempt(generation, max(end, generation.base_step))
        commits = [
            commit
            for commit in state.commits
            if commit.generation == generation.number and commit.step <= stop
        ]
        history.own.append(attempt)
        if expected is not None and attempt.end > attempt.base:
            expected.resume(attempt.base, generation.world_size)
        _Reader(repository, attempt, commits, expected, history, stop=stop).read()
    _check_bases(history)
    return history


def _inherit(
    history: History, branch: BranchEntry, repository: Repository, expected: ExpectedUnits | None
) -> None:
    """Read the history that the lineage was branched from, and inherit its problems."""
    try:
        parent = Repository.open(repository.tier, branch.parent)
    except (Damaged, NoCheckpoint) as error:
        history.problems.append(
            f"lineage {branch.parent}, from which {repository.lineage} was branched: {error}"
        )
        return
    inherited = read_history(parent, expected, (branch.generation, branch.step))
    inherited.problems += [text for text in parent.log.damage if text not in inherited.problems]
    history.inherited = inherited
    history.early_roots |= inherited.early_roots
    history.problems += [f"lineage {parent.lineage}: {text}" for text in inherited.problems]
    history.samples_as_ordered = inherited.samples_as_ordered
    saved = inherited.roots().get(branch.step)
    if saved != branch.state_root:
        text = "is not the root saved there" if saved else "is compared with no root stored there"
        history.problems.append(
            f"lineage {history.lineage}: the root that it was branched from at step {branch.step} "
            f"{text}"
        )


class _Reader:
    """Reads one generation's journal into its attempt, and adds what is wrong to the history.

    Each commit records the journal's length and its *head*, the hash of the lines up to there. Both
    are checked here. Steps after `stop` are ignored, because a branch does not share them.
    """

    def __init__(
        self,
        repository: Repository,
        attempt: Attempt,
        commits: Sequence[CommitEntry],
        expected: ExpectedUnits | None,
        history: History,
        *,
        stop: int,
    ):
        self._repository = repository
        self._stop = stop
        self._records_steps = records_steps(repository)
        self._attempt = attempt
        self._heads: dict[int, list[CommitEntry]] = {}
        for commit in commits:
            self._heads.setdefault(commit.journal_lines, []).append(commit)
            attempt.roots[commit.step] = (
                commit.loss.exact_root if isinstance(commit.loss, Loss) else commit.state_root
            )
        self._expected = expected
        self._history = history
        self._path = paths.journal(repository.lineage, attempt.generation.number)

    def read(self) -> None:
        generation = self._attempt.generation
        lines = read_journal(
            self._repository.tier, self._repository.lineage, generation.number, generation.nonce
        )
        number = 0
        try:
            for number, line in enumerate(lines, start=1):
                self._take(number, line)
        except Damaged as damaged:
            self._problem(f"{damaged.path}: {damaged.reason}")
            if self._history.samples_as_ordered:
                self._history.samples_as_ordered = None  # what cannot be read has not been checked
            return
        self._check_end(number)

    def _take(self, number: int, line: JournalLine) -> None:
        record = line.record
        if isinstance(record, StepRecord):
            self._take_step(number, record)
        elif isinstance(record, RootRecord):
            self._take_root(number, record)
        elif isinstance(record, BeginRecord):
            self._take_begin(number, record)
        elif record.name == START.name:
            self._attempt.start = record
        elif record.name == LOADED.name:
            self._attempt.loaded_generation = record.facts.get("generation")
        elif record.name == ROUNDED.name:
            self._attempt.has_rounded = True
        elif record.name in (DIVERGED.name, UNCHECKED.name):
            self._attempt.findings.append(Finding.of_record(record))
        elif record.name == HALTED.name and (halt := Halt.among([record])):
            self._attempt.is_halted = True
            self._attempt.findings.append(halt.finding)
        elif record.name == COMPARED.name:
            self._take_comparison(record)
        elif (
            record.name == APPROXIMATED.name
            and self._attempt.base < record.step <= self._attempt.end
        ):
            self._take_approximation(number, record)
        elif record.name in rescues.EVENTS:
            self._attempt.rescue_events.append(record)
        elif record.name == ROLLBACK.name:
            self._history.num_rollbacks += 1
            at_most = str(record.facts.get("at_most"))
            if record.facts.get("discards") == "true" and at_most.isdecimal():
                self._attempt.verified_step = int(at_most)
        elif record.name == CONTINUED.name and isinstance(steps := record.facts.get("steps"), int):
            self._attempt.is_continued = True
            self._attempt.num_continued = steps
        elif record.name == IRREPRODUCIBLE.name:
            self._attempt.irreproducible = str(record.facts.get("reason"))
        elif collect(self._history.corruptions, record):
            self._attempt.verified_step = self._history.corruptions[-1].verified_step
        for commit in self._heads.pop(number, ()):
            if commit.journal_head != line.chain:
                self._problem(
                    f"{self._path} line {number}: not the head that the commit of step "
                    f"{commit.step} names"
                )
            elif self._records_steps and self._attempt.last < commit.step:
                self._problem(
                    f"{self._path} line {number}: the commit of step {commit.step} precedes that "
                    "step's record"
                )

    def _take_begin(self, number: int, record: BeginRecord) -> None:
        generation = self._attempt.generation
        stated = (record.generation, record.base_step, record.world_size)
        if number != 1 or stated != (
            generation.number,
            generation.base_step,
            generation.world_size,
        ):
            self._problem(
                f"{self._path} line {number}: begins (generation, base, world size) {stated}, "
                "which the log does not say"
            )
        self._attempt.begin = record

    def _take_comparison(self, record: EventRecord) -> None:
        results = (record.facts.get(key) for key in ("equal", "close"))
        # An equal batch says nothing about the restored weights.
        names = {name for one in results if isinstance(one, list) for name in one}
        if names - {"batch"} and isinstance(number := record.facts.get("generation"), int):
            self._attempt.equals.add(number)

    def _take_approximation(self, number: int, record: EventRecord) -> None:
        history = self._history
        try:
            found = msgspec.convert(record.facts | {"step": record.step}, Approximation)
            samples = self._expected.samples(found.step, found.units) if self._expected else []
        except (ValueError, msgspec.DecodeError) as error:
            self._problem(
                f"{self._path} line {number}: not a valid record of an approximated step: {error}"
            )
            return
        history.approximations.append(
            msgspec.structs.replace(
                found, samples=samples[: MAX_LISTED_SAMPLES - history.num_listed]
            )
        )
        history.num_listed += len(history.approximations[-1].samples)

    def _take_root(self, number: int, record: RootRecord) -> None:
        if record.early is True:
            self._history.early_roots.add(record.state_root)
        known = self._attempt.roots.setdefault(record.step, record.state_root)
        if known != record.state_root:
            self._problem(
                f"{self._path} line {number}: root of step {record.step} is not the one that was "
                "committed"
            )

    def _take_step(self, number: int, record: StepRecord) -> None:
        attempt = self._attempt
        generation = attempt.generation
        if record.step > self._stop:  # the parent's future, which a branch does not share
            return
        if record.step != attempt.last + 1:
            self._problem(
                f"{self._path} line {number}: step {record.step} where {attempt.last + 1} must "
                "follow"
            )
            return
        try:
            attempt.losses.append(int(record.loss, 16))
        except (ValueError, OverflowError):
            attempt.losses.append(0)
            self._problem(f"{self._path} line {number}: {record.loss!r} are not the bits of a loss")
        if record.status == "skipped":
            attempt.skipped[record.step] = record.reason or ""
        clock = record.clock
        # The clock lists (generation, step, number of ranks there). One entry must have all ranks.
        if len(clock) != 1 or clock[0] != (generation.number, record.step, generation.world_size):
            self._problem(
                f"{self._path} line {number}: the ranks' clock {clock} is not a cut of all ranks "
                f"at step {record.step}"
            )
        if record.step <= attempt.end and self._expected is not None:
            wanted = self._expected(record.step)
            if record.units not in (tuple(wanted), fold_digests(wanted)):
                self._history.samples_as_ordered = False
                units = [
                    i
                    for i in range(max(len(wanted), len(record.units)))
                    if wanted[i : i + 1] != record.units[i : i + 1]
                ]
                # A journal that has one digest for all units cannot show which of them differ.
                which = (
                    ""
                    if len(record.units) == len(fold_digests(wanted)) < len(wanted)
                    else f" {units}"
                )
                self._problem(
                    f"{self._path} line {number}: step {record.step} did not compute the samples "
                    f"of its units{which}"
                )

    def _check_end(self, lines: int) -> None:
        attempt = self._attempt
        if not lines and self._must_exist():
            self._problem(f"{self._path}: missing, though a later generation was opened after it")
        if lines and attempt.begin is None:
            self._problem(
                f"{self._path} line 1: is not the begin of generation {attempt.generation.number}"
            )
        if self._records_steps and attempt.last < attempt.end:
            self._problem(
                f"{self._path}: ends at step {attempt.last}, but steps up to {attempt.end} survive"
            )
        for commits in self._heads.values():
            for commit in commits:
                self._problem(
                    f"{self._path}: ends before line {commit.journal_lines}, which the commit of "
                    f"step {commit.step} names"
                )

    def _must_exist(self) -> bool:
        """Return True if a later generation recorded that this one's journal was not empty."""
        generation = self._attempt.generation
        empty = first_chain(generation.number, generation.nonce)
        return self._repository.log.journal_heads().get(generation.number, empty) != empty

    def _problem(self, text: str) -> None:
        if len(self._history.problems) < MAX_PROBLEMS:
            self._history.problems.append(text)


def _check_bases(history: History) -> None:
    """Check that each generation loaded the state root that its ancestor saved at that step.

    The comparison is left out if the generation:

    - has loaded that ancestor's own memory snapshot, whose checksums the ranks have compared
    - has loaded an early snapshot of that step, whose root some generation has recorded
    - lacks a root to compare, and a later generation has resumed from before that step
    """
    by_number = {attempt.generation.number: attempt for attempt in history.own}
    for attempt in history.own:
        begin = attempt.begin
        if begin is None or attempt.generation.parent is None or begin.source == "fresh":
            continue
        saver, saved = _saved(attempt, by_number)
        loaded: str | None = begin.loaded_root
        if isinstance(number := attempt.loaded_generation, int) and number in by_number:
            # The snapshot may never get a root: a node or the storage can fail while it is written.
            if number == saver:
                continue
            loaded = by_number[number].roots.get(attempt.base)
        if loaded in history.early_roots and any(
            other.roots.get(attempt.base) == loaded for other in history.own
        ):
            continue  # the step's later checkpoint, if there is one, was incomplete or damaged
        # A quantised checkpoint records the root of its exact original.
        if isinstance(begin.loss, Loss):
            loaded = begin.loss.exact_root
            history.lossy.append((attempt, begin.loss))
        where = (
            f"generation {attempt.generation.number}, continued at step {attempt.base} from "
            f"{begin.source}"
        )
        if None in (saved, loaded) and _is_given_up(attempt, history):
            continue
        if None in (saved, loaded):
            history.problems.append(
                f"{where}: no root of that step is stored to compare with the one loaded"
            )
        elif saved != loaded:
            history.problems.append(f"{where}: the root loaded is not the root saved")


def _is_given_up(attempt: Attempt, history: History) -> bool:
    """Return True if a later generation has gone back beyond this one's base, which may then never
    have been written.
    """
    return any(
        later.generation.number > attempt.generation.number and later.base < attempt.base
        for later in history.own
    )


def _saved(attempt: Attempt, by_number: Mapping[int, Attempt]) -> tuple[int | None, str | None]:
    """Return the ancestor that has saved or loaded the attempt's base step, and the root."""
    number = attempt.generation.parent
    while number is not None and number in by_number and number < attempt.generation.number:
        ancestor = by_number[number]
        if ancestor.base < attempt.base or attempt.base in ancestor.roots:
            return number, ancestor.roots.get(attempt.base)
        if (
            ancestor.generation.parent is None
            and ancestor.begin is not None
            and ancestor.base == attempt.base
        ):
            return number, ancestor.begin.loaded_root or None
        number = ancestor.generation.parent
    return None, None
