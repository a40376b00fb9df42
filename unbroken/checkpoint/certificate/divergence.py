"""Find the first step at which two runs differ in samples, loss or state root.

`Archive.diff` calls `part_ways`. Only the *surviving* steps count: those that no restart or
rollback has discarded.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterator
from operator import attrgetter

from msgspec import Struct

from unbroken.core.journal.records import RootRecord, StepRecord
from unbroken.core.order.ledger import units_differ
from unbroken.store.logs.journal import read_journal
from unbroken.store.logs.log import branch_of, reach
from unbroken.store.repository import Repository


class Parting(Struct, frozen=True, kw_only=True):
    """The first step with different samples, losses and roots, or None for each that never differs.

    `steps` counts the steps common to both histories, and `num_steps` those of each. Roots are
    compared where both have a snapshot.
    """

    steps: int
    num_steps: list[int]
    samples: int | None
    losses: int | None
    roots: int | None

    @property
    def is_equal(self) -> bool:
        """True if no compared value differs."""
        return self.samples is None and self.losses is None and self.roots is None


def part_ways(a: Repository, b: Repository, until: tuple[int, int]) -> Parting:
    """Compare the surviving steps of two histories up to a step of each.

    Raises Damaged for a journal that cannot be read.

    Reads both journals once, and keeps one root per snapshot in memory.
    """
    ours, theirs = _History(), _History()
    step_of = attrgetter("step")
    merged = heapq.merge(ours.read(a, until[0]), theirs.read(b, until[1]), key=step_of)
    steps, samples, losses = 0, None, None
    for step, records in itertools.groupby(merged, step_of):
        for mine, other in itertools.pairwise(records):  # none, unless both histories have the step
            steps += 1
            if samples is None and units_differ(mine.units, other.units):
                samples = step
            if losses is None and mine.loss != other.loss:
                losses = step
    differing = (step for step, root in ours.roots.items() if theirs.roots.get(step, root) != root)
    return Parting(
        steps=steps,
        num_steps=[ours.num_steps, theirs.num_steps],
        samples=samples,
        losses=losses,
        roots=min(differing, default=None),
    )


class _History:
    """Reads the surviving steps of a run in order, and meanwhile fills `roots` and `num_steps`."""

    def __init__(self) -> None:
        self.roots: dict[int, bytes] = {}
        self.num_steps = 0

    def read(
        self, repository: Repository, until: int, at: tuple[int, int] | None = None
    ) -> Iterator[StepRecord]:
        """Yield the steps up to `until`. `at` is the (generation, step) where a branch left."""
        state = repository.log.state
        branch = branch_of(state)
        if branch is not None:
            parent = Repository.open(repository.tier, branch.parent)
            yield from self.read(parent, min(until, branch.step), (branch.generation, branch.step))
        reached = reach(state) if at is None else reach(state, *at)
        for generation in state.generations:
            end = min(reached.get(generation.number, -1), until)
            if end < generation.base_step:
                continue
            for line in read_journal(
                repository.tier, repository.lineage, generation.number, generation.nonce
            ):
                record = line.record
                if isinstance(record, StepRecord) and generation.base_step < record.step <= end:
                    self.num_steps += 1
                    yield record
                elif (
                    isinstance(record, RootRecord)
                    and record.early is not True
                    and generation.base_step <= record.step <= end
                ):
                    self.roots[record.step] = bytes.fromhex(record.state_root)
