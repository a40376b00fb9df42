"""Compare replayed steps with the journal: each step's samples, loss and status, and every recorded
state root.

`unbroken materialize` replays steps to recompute a checkpoint that is not stored. `Check` compares
each step in the worker, and `prove` compares both journals afterwards.

The steps to compare are the *surviving* ones, which no restart or rollback has discarded. Two
histories have *parted* at the first value that differs.

A loss depends on the state before its step's update, and a root on the state after it. A step with
a recorded root is verified by that root, and any other by all losses up to it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from msgspec import Struct

from unbroken.core.codec.losses import NO_LOSS, from_bits
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import (
    BeginRecord,
    CommitEntry,
    Generation,
    JournalLine,
    RootRecord,
    StepRecord,
)
from unbroken.core.launch.replay import Parted
from unbroken.core.order.ledger import fold_digests
from unbroken.store import paths
from unbroken.store.logs.journal import read_journal
from unbroken.store.logs.log import reach
from unbroken.store.repository import Repository


class Replayable(Struct, frozen=True, kw_only=True):
    """Steps `first` to `last`, which lie between two checkpoints and can be recomputed from step
    `base`.

    `roots` lists those with a recorded state root. `problem` says why they cannot be verified, and
    so not replayed, or is "".
    """

    base: int
    first: int
    last: int
    roots: list[int]
    lineage: str
    problem: str = ""


class Proof(Struct, frozen=True, kw_only=True):
    """The result of verifying a replay from `base` to `step`.

    `parted` is the first divergence, or None.

    `steps` and `roots` count the comparisons. `by_root` is True if `step` itself has a recorded
    root to compare with.
    """

    base: int
    step: int
    root: str
    steps: int
    roots: int
    by_root: bool
    parted: Parted | None
    differences: list[str]


class Surviving:
    """Iterates once over the surviving steps `after + 1` to `last`, verifying the journals.

    Raises Damaged for a bad journal.

    Iteration fills `roots` with the state roots and `differences` with the changes recorded at
    restarts. It covers only the lineage's own steps, so `after` must be one of its checkpoints.
    """

    def __init__(self, repository: Repository, after: int, last: int) -> None:
        self.roots: dict[int, str] = {}
        self.differences: list[str] = []
        self._repository = repository
        self._after = after
        self._last = last
        self._steps = self._read()

    def __iter__(self) -> Iterator[StepRecord]:
        return self._steps

    def _read(self) -> Iterator[StepRecord]:
        state = self._repository.log.state
        reached = reach(state)
        at, path = self._after, ""
        for generation in state.generations:
            end = min(reached.get(generation.number, -1), self._last)
            if end <= self._after or generation.base_step >= end:
                continue
            commits = [commit for commit in state.commits if commit.generation == generation.number]
            path = paths.journal(self._repository.lineage, generation.number)
            for line in self._lines(generation, commits, path):
                record = line.record
                if isinstance(record, BeginRecord):
                    self.differences += [
                        f"generation {generation.number}: {text}" for text in record.differences
                    ]
                elif isinstance(record, RootRecord) and self._after < record.step <= end:
                    self.roots[record.step] = record.state_root
                elif (
                    isinstance(record, StepRecord)
                    and max(self._after, generation.base_step) < record.step <= end
                ):
                    at += 1
                    if record.step != at:
                        raise Damaged(path, f"step {record.step} appears in place of step {at}")
                    yield record
        if at != self._last:
            raise Damaged(
                path or paths.journal_folder(self._repository.lineage),
                f"ends at step {at}, but steps up to {self._last} survive",
            )

    def _lines(
        self, generation: Generation, commits: Sequence[CommitEntry], path: str
    ) -> Iterator[JournalLine]:
        """Yield a journal's lines, checking each line that a commit references against
        that commit.
        """
        heads = {commit.journal_lines: commit for commit in commits}
        lines = read_journal(
            self._repository.tier, self._repository.lineage, generation.number, generation.nonce
        )
        for number, line in enumerate(lines, start=1):
            commit = heads.pop(number, None)
            if commit is not None and commit.journal_head != line.chain:
                raise Damaged(
                    path,
                    f"line {number} is not the head that the commit of step {commit.step} names",
                )
            yield line
        for commit in heads.values():
            raise Damaged(
                path,
                f"ends before line {commit.journal_lines}, which the commit of step {commit.step} "
                "names",
            )


class Recorded(Struct, frozen=True, kw_only=True):
    """The evidence for a range of steps: state roots by step, and whether any loss was recorded."""

    roots: dict[int, str]
    has_losses: bool
    differences: list[str]


def recorded(repository: Repository, after: int, last: int) -> Recorded:
    """Read the records of steps `after + 1` to `last`, at 5 us per line.

    Raises Damaged if they are incomplete.
    """
    steps = Surviving(repository, after, last)
    has_losses = False
    for step in steps:
        has_losses = has_losses or step.loss != NO_LOSS
    return Recorded(roots=steps.roots, has_losses=has_losses, differences=steps.differences)


def replayable(repository: Repository) -> list[Replayable]:
    """Return the ranges of steps between a lineage's checkpoints, oldest first.

    Reads the log, and the journals of the steps between.
    """
    found = []
    for base, following in pairwise(repository.visible()):
        if following.step == base.step + 1:
            continue
        problem, roots = "", []
        try:
            evidence = recorded(repository, base.step, following.step)
            roots = sorted(step for step in evidence.roots if step < following.step)
            if not evidence.has_losses and not roots:
                problem = "no loss was given and no state root is recorded: nothing to compare with"
        except Damaged as damaged:
            problem = str(damaged)
        first, last = base.step + 1, following.step - 1
        found.append(
            Replayable(
                base=base.step,
                first=first,
                last=last,
                roots=roots,
                lineage=repository.lineage,
                problem=problem,
            ),
        )
    return found


def parted(ours: StepRecord, theirs: StepRecord) -> Parted | None:
    """Return the first difference between a replayed step and its record, `theirs`, or None."""
    compared = (
        ("samples", " ".join(fold_digests(ours.units)), " ".join(fold_digests(theirs.units))),
        ("number of samples", str(ours.num_samples), str(theirs.num_samples)),
        ("loss", _loss(ours), _loss(theirs)),
        ("status", ours.status, theirs.status),
    )
    for what, mine, other in compared:
        if mine != other:
            return Parted(step=theirs.step, what=what, recorded=other, replayed=mine)
    return None


def _loss(step: StepRecord) -> str:
    """Format a loss together with its bits."""
    try:
        value = from_bits(step.loss)
    except ValueError:
        return step.loss
    return "not reported" if step.loss == NO_LOSS else f"{value!r} (bits {step.loss})"


def prove(source: Repository, replay: Repository, base: int, commit: CommitEntry) -> Proof:
    """Compare the steps of `replay` from `base` to `commit` with those of `source`.

    Raises Damaged for a bad journal.
    """
    theirs, ours = Surviving(source, base, commit.step), Surviving(replay, base, commit.step)
    found: Parted | None = None
    num = 0
    for mine, other in zip(ours, theirs, strict=True):
        num += 1
        found = found or parted(mine, other)
    ours.roots[commit.step] = commit.state_root
    both = sorted(ours.roots.keys() & theirs.roots.keys())
    unequal = [step for step in both if ours.roots[step] != theirs.roots[step]]
    if unequal and (found is None or unequal[0] < found.step):
        step = unequal[0]
        found = Parted(
            step=step, what="state root", recorded=theirs.roots[step], replayed=ours.roots[step]
        )
    return Proof(
        base=base,
        step=commit.step,
        root=commit.state_root,
        steps=num,
        roots=len(both),
        by_root=commit.step in theirs.roots,
        parted=found,
        differences=[f"when it was trained, {text}" for text in theirs.differences]
        + [f"now, {text}" for text in ours.differences],
    )


class Check:
    """Compares each replayed step with its record before it can be saved.

    `found` holds the first divergence.

    A run may apply step 7, notice an anomaly later, roll back and skip step 7. The replay applies
    it at first too, and so differs from the record. That is only a *doubt*, and comparing pauses.
    The rollback starts a new `Check`. If none comes by the last step, the doubt becomes `found`.
    """

    def __init__(self, source: Repository, after: int, last: int) -> None:
        self._roots = recorded(source, after, last).roots
        self._steps = iter(Surviving(source, after, last))
        self._last = last
        self._doubt: Parted | None = None
        self.found: Parted | None = None

    def step(self, done: StepRecord) -> bool:
        """Return True if this step matches its record."""
        if self._doubt is None:
            theirs = next(self._steps)
            found = parted(done, theirs)
            was_given_up = (
                theirs.status == "skipped"
                and isinstance(theirs.reason, str)
                and done.status == "applied"
            )
            if found is not None and found.what in ("loss", "status") and was_given_up:
                self._doubt = found
            else:
                self.found = found
        return self.found is None

    def wants_root(self, step: int) -> bool:
        """Return True if the journal has a state root for this step."""
        return step in self._roots and self._doubt is None

    def boundary(self, step: int, root: str | None) -> bool:
        """Return True if the state after a step that is not rolled back matches its record.

        Pass `root` if `wants_root` is True.
        """
        if step == self._last:
            self.found = self._doubt
        if root is not None and root != self._roots[step]:
            self.found = Parted(
                step=step, what="state root", recorded=self._roots[step], replayed=root
            )
        return self.found is None

    def keeps(self, step: int) -> bool:
        """Return True for steps that may be kept as checkpoints: the last, and those whose root
        matched.
        """
        return (
            self._doubt is None
            and self.found is None
            and (step in self._roots or step == self._last)
        )
