"""Read from the journals what retention needs: the run's rules, and the values of a metric.

With `keep_best="val_loss"`, for example, retention needs the `val_loss` logged at each checkpoint's
step. `unbroken prune` without rules applies those of the job's last start.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice

import msgspec

from unbroken.core.codec import metrics
from unbroken.core.codec.losses import from_bits
from unbroken.core.errors import Damaged, Refused
from unbroken.core.journal.events import METRICS, RETENTION
from unbroken.core.journal.records import (
    BeginRecord,
    CommitEntry,
    EventRecord,
    Generation,
    Keep,
    LogState,
    Record,
    RunFacts,
    StepRecord,
)
from unbroken.core.limits import KEEP_NEWEST
from unbroken.core.ports import Tier
from unbroken.store.commits.retention import describe_retention
from unbroken.store.logs.journal import JournalTail, read_journal
from unbroken.store.logs.log import Key, key_of

_FIRST_LINES = 4
"""How many lines of a journal are searched for the rules, which follow its begin record."""


class LoggedValues:
    """Reads a metric's values at checkpoints from the journals, incrementally, at about 8 us per
    step.

    `loss` is the step's loss unless the loop logged another value under that name.
    """

    def __init__(self, tier: Tier, lineage: str, metric: str) -> None:
        self.metric = metric
        self._tier = tier
        self._lineage = lineage
        self._readings: dict[Generation, _Reading] = {}

    def of(self, state: LogState, commits: Sequence[CommitEntry]) -> dict[Key, float | None]:
        """Return values by commit: absent if not logged, None if the journal is unreadable.

        Raises Transient.
        """
        found: dict[Key, float | None] = {}
        for generation in state.generations:
            mine = [commit for commit in commits if commit.generation == generation.number]
            if not mine:
                self._readings.pop(generation, None)
                continue
            reading = self._readings.get(generation)
            if reading is None:
                tail = JournalTail(self._tier, self._lineage, generation.number, generation.nonce)
                reading = self._readings[generation] = _Reading(tail, self.metric)
            reading.go_on()
            for commit in mine:
                if commit.step in reading.values:
                    found[key_of(commit)] = reading.values[commit.step]
                elif reading.num_lines < commit.journal_lines:
                    found[key_of(commit)] = None
            reading.forget_others({commit.step for commit in mine})
        return found


class _Reading:
    """One journal, as far as it has been read."""

    def __init__(self, tail: JournalTail, metric: str) -> None:
        self.values: dict[int, float] = {}
        self.num_lines = 0
        self._tail = tail
        self._metric = metric

    def go_on(self) -> None:
        # After a damaged line the values stay unknown, which keeps their checkpoints. `verify`
        # reports the damage.
        with suppress(Damaged):
            for line in self._tail.read():
                self.num_lines += 1
                self._take(line.record)

    def forget_others(self, steps: set[int]) -> None:
        """Drop the values of past steps that have no checkpoint."""
        newest = max(steps)
        self.values = {
            step: value for step, value in self.values.items() if step in steps or step > newest
        }

    def _take(self, record: Record) -> None:
        if isinstance(record, StepRecord) and self._metric == "loss":
            # A line without a valid loss gives no value. `certify` reports it.
            with suppress(ValueError):
                self.values[record.step] = from_bits(record.loss)
        elif isinstance(record, EventRecord) and record.name == METRICS.name:
            value = metrics.decode(record.facts).get(self._metric)
            if isinstance(value, float | int):
                self.values[record.step] = _as_float(value)


def _as_float(value: float) -> float:
    try:
        return float(value)
    except OverflowError:  # an integer that no writer of ours has logged
        return math.nan


def event_of(keep: Keep, step: int, facts: RunFacts) -> list[EventRecord]:
    """Return the journal event for these rules, or nothing if they match run.json."""
    if keep == born_with(facts):
        return []
    return [RETENTION.record(step, msgspec.to_builtins(keep) | {"told": describe_retention(keep)})]


def born_with(facts: RunFacts) -> Keep:
    """Return the rules recorded when the run was created."""
    newest = facts.options.get("keep")
    return Keep(
        newest=newest if type(newest) is int and newest >= 1 else KEEP_NEWEST,
        history=facts.options.get("history") is True,
    )


def rules_in_force(tier: Tier, lineage: str, state: LogState, facts: RunFacts) -> Keep:
    """Return the retention rules of the job's newest start.

    Raises Refused if that start's journal cannot be read, or a newer version wrote the rules.
    """
    for generation in reversed(state.generations):
        try:
            lines = read_journal(tier, lineage, generation.number, generation.nonce)
            records = [line.record for line in islice(lines, _FIRST_LINES)]
            if not any(isinstance(record, BeginRecord) for record in records):
                continue  # this generation was opened for maintenance, and not by a job
            for record in records:
                if isinstance(record, EventRecord) and record.name == RETENTION.name:
                    return msgspec.convert(
                        {name: fact for name, fact in record.facts.items() if name != "told"}, Keep
                    )
        except (Damaged, msgspec.ValidationError) as error:
            raise Refused(
                f"the run's own rules cannot be read ({error}): pass retention rules such as --keep"
            ) from error
        return born_with(facts)
    return born_with(facts)
