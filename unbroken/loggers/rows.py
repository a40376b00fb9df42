"""Read metric rows from the journals: one per committed step of the surviving lineage, in step
order.

The journal serves as the queue between a run and its sinks. It is durable before a step is
committed, so any later process can read a row again. Reading costs about 8 us per step, and
journals whose steps a sink already has are skipped.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from msgspec import Struct

from unbroken.core.codec import metrics
from unbroken.core.codec.losses import from_bits
from unbroken.core.codec.metrics import Value
from unbroken.core.errors import Damaged, Refused
from unbroken.core.journal.events import METRICS
from unbroken.core.journal.records import (
    MAIN_LINEAGE,
    EventRecord,
    Generation,
    RootRecord,
    StepRecord,
)
from unbroken.core.ports import Tier
from unbroken.store import paths
from unbroken.store.logs.journal import JournalTail
from unbroken.store.logs.log import reach
from unbroken.store.repository import Repository


class Row(Struct, frozen=True, kw_only=True):
    """The metrics of one step: `loss` (NaN if unreported), `samples`, and the values given to
    `run.log`.

    `samples` is always last in `values`, so a sink that stores values one by one can tell when a
    step is complete.
    """

    step: int
    values: dict[str, Value]


class Rows:
    """Reads metrics from a live or finished run.

    Not thread-safe, so each sink's thread has its own.
    """

    def __init__(self, tier: Tier, lineage: str = MAIN_LINEAGE) -> None:
        self._tier = tier
        self._repository = Repository.open(tier, lineage)
        if "units" not in self._repository.facts.options:
            raise Refused(
                "holds checkpoints of a Store, which has no steps to show: give the folder of a run"
            )
        self._reader: _Reader | None = None

    @property
    def run_id(self) -> str:
        """Name of the run, the same in all its restarts."""
        return self._repository.facts.run_id

    @property
    def base(self) -> int:
        """The step at which this lineage branched from its parent, which owns the earlier rows.

        0 for the main lineage.
        """
        generations = self._repository.log.state.generations
        return generations[0].base_step if generations else 0

    def committed(self) -> int:
        """Return the newest committed step, or 0.

        Reads only the log entries since the last call.
        """
        self._repository.refresh()
        return max((commit.point.last_boundary for commit in self._repository.visible()), default=0)

    def after(self, step: int, upto: int) -> Iterator[Row]:
        """Yield the rows of the committed steps `step + 1` to `upto`.

        Raises Damaged if the journal lacks one.
        """
        state = self._repository.log.state
        reached = reach(state)
        for generation in state.generations:
            end = min(reached.get(generation.number, 0), upto)
            if end <= max(step, generation.base_step):
                continue
            reader = self._reader_of(generation, step)
            for row in reader.rows(end):
                if row.step <= step:
                    continue
                if row.step != step + 1:
                    raise self._missing(generation, step + 1)
                yield self._completed(row) if row.step == reader.early_step else row
                step = row.step
            if step != end:
                raise self._missing(generation, step + 1)

    def _completed(self, row: Row) -> Row:
        """Add the metrics that later generations have logged for the step of an early snapshot.

        A generation that resumes from such a snapshot runs the step's evaluation, so those metrics
        are in its own journal.
        """
        state = self._repository.log.state
        reached = reach(state)
        values = dict(row.values)
        for generation in state.generations:
            if generation.base_step == row.step <= reached.get(generation.number, -1):
                values |= _Reader(self._tier, self._repository.lineage, generation).base_metrics()
        values["samples"] = values.pop("samples")
        return Row(step=row.step, values=values)

    def _reader_of(self, generation: Generation, step: int) -> _Reader:
        """Return a journal's reader, continuing from the previous call's position if possible."""
        reader = self._reader
        if reader is None or reader.generation != generation or reader.given > step:
            self._reader = reader = _Reader(self._tier, self._repository.lineage, generation)
        return reader

    def _missing(self, generation: Generation, step: int) -> Damaged:
        return Damaged(
            paths.journal(self._repository.lineage, generation.number),
            f"step {step} is committed but cannot be read here: restore the file from a copy",
        )


class _Reader:
    """Reads rows from one generation's journal.

    Rows after `end` are not committed yet, and are kept for the next call.
    """

    def __init__(self, tier: Tier, lineage: str, generation: Generation) -> None:
        self.generation = generation
        self.given = generation.base_step  # the step of the last row that was yielded
        self.early_step = -1  # the step of the last early snapshot that was read
        self._path = paths.journal(lineage, generation.number)
        self._tail = JournalTail(tier, lineage, generation.number, generation.nonce)
        self._steps: dict[int, dict[str, Any]] = {}
        self._metrics: dict[int, dict[str, Value]] = {}

    def rows(self, end: int) -> Iterator[Row]:
        """Yield the rows up to step `end`.

        A step's metrics may follow its record in the journal. Its row is complete once the state
        root of its snapshot, or the record of the step after next, has been read.
        """
        for line in self._tail.read():
            record = line.record
            if isinstance(record, StepRecord):
                yield from self._upto(min(end, record.step - 2))
                self._steps[record.step] = {
                    "loss": self._loss(record),
                    "samples": record.num_samples,
                }
            elif (
                isinstance(record, EventRecord)
                and record.name == METRICS.name
                and record.step > self.given
            ):
                self._metrics.setdefault(record.step, {}).update(metrics.decode(record.facts))
            elif isinstance(record, RootRecord):
                if record.early is True:
                    self.early_step = record.step
                yield from self._upto(min(end, record.step))
        yield from self._upto(end)

    def base_metrics(self) -> dict[str, Value]:
        """Return what the generation has logged for the step that it resumed from."""
        base = self.generation.base_step
        found: dict[str, Value] = {}
        for line in self._tail.read():
            record = line.record
            if isinstance(record, StepRecord) and record.step >= base + 2:
                break
            if isinstance(record, EventRecord) and (record.name, record.step) == (
                METRICS.name,
                base,
            ):
                found |= metrics.decode(record.facts)
        return found

    def _upto(self, step: int) -> Iterator[Row]:
        while self.given < step and self.given + 1 in self._steps:
            self.given += 1
            values = self._steps.pop(self.given) | self._metrics.pop(self.given, {})
            values["samples"] = values.pop("samples")
            yield Row(step=self.given, values=values)

    def _loss(self, record: StepRecord) -> float:
        try:
            return from_bits(record.loss)
        except ValueError:
            raise Damaged(
                self._path, f"step {record.step}: {record.loss!r} are not the bits of a loss"
            ) from None
