"""Send rank 0's journal records to the agent, which writes them to the run folder.

`StepJournal` decides what to journal. This module builds each step's record, and keeps the records
that a replacement agent would need. A send takes about 30 us and awaits no reply.
"""

from __future__ import annotations

import contextlib
import warnings
from collections import deque
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from unbroken.agent.channel import in_packets
from unbroken.agent.client import AgentClient, AgentLost
from unbroken.core.errors import SaveWarning, StepLost
from unbroken.core.journal.events import CAUGHT_UP, CONTINUED, START
from unbroken.core.journal.records import EventRecord, Record, StepRecord
from unbroken.core.limits import MAX_MESSAGE_BYTES, MAX_REASON_CHARS
from unbroken.core.order.ledger import fold_digests
from unbroken.core.protocol.messages import Journal, Plan
from unbroken.training.progress import Applied

RECORDS_BYTES = MAX_MESSAGE_BYTES - 1024
"""Limit on the records in one message. A step takes about 150 bytes, plus 35 per listed unit."""

MAX_FACT_CHARS = 4000
"""Limit on user text in an event, such as an error, so that the message fits."""

MAX_UNCOVERED = 1 << 16
"""Limit on the uncommitted steps kept for a replacement agent's journal.

Beyond it, the run cannot continue in place.
"""


class JournalClient:
    """Sends one generation's journal records to the agent. Ranks other than 0 send nothing.

    A record becomes durable with the next checkpoint, which *covers* it. Until then it stays in a
    backlog here, so that it can be sent again if the agent dies.

    Attributes:
        keeps_backlog: Keep the records that no checkpoint covers, for `continued`. Set it on any
            rank that may become rank 0.
        is_muted: Only keep records, because the ranks have regrouped and have no generation yet.
    """

    def __init__(self, link: AgentClient, plan: Plan, rank: int, world_size: int) -> None:
        self._link = link
        self._plan = plan
        self._rank = rank
        self.keeps_backlog = rank == 0
        self.is_muted = False
        self._world_size = world_size
        self._aligned_s = 0.0
        """When the start-up ended."""
        self._compensated_s = 0.0
        """When the last step that the failed generation had journalled was finished again."""
        self._unsent: list[Record] | None = None
        self._uncovered: deque[StepRecord] = deque(maxlen=MAX_UNCOVERED)
        self._uncovered_events: deque[EventRecord] = deque(maxlen=MAX_UNCOVERED)

    @property
    def backlog(self) -> list[StepRecord | EventRecord]:
        """The records that no checkpoint is known to cover."""
        return [*self._uncovered, *self._uncovered_events]

    def inherit(self, backlog: Sequence[StepRecord | EventRecord]) -> None:
        """Take over the `backlog` of another client."""
        self._uncovered.extend(record for record in backlog if isinstance(record, StepRecord))
        self._uncovered_events.extend(
            record for record in backlog if isinstance(record, EventRecord)
        )

    def continued(self, link: AgentClient, plan: Plan) -> JournalClient:
        """Return the client for the next generation, after a lost agent or a regrouping. Its
        journal starts with the steps that no checkpoint covers.

        Raises StepLost if steps between the newest checkpoint and those kept here are missing (a
        checkpoint was damaged meanwhile).
        """
        kept = [record for record in self._uncovered if record.step > plan.step]
        if kept and kept[0].step != plan.step + 1:
            raise StepLost(
                f"the agent died, and steps {plan.step + 1} to {kept[0].step - 1} are in no "
                "checkpoint that can be read"
            )
        journal = JournalClient(link, plan, self._rank, self._world_size)
        journal.keeps_backlog = self.keeps_backlog
        journal._aligned_s = journal._compensated_s = self._aligned_s
        # A record's `clock` names its generation, which is now the new one.
        steps = [
            msgspec.structs.replace(r, clock=((plan.generation, r.step, self._world_size),))
            for r in kept
        ]
        journal._uncovered.extend(steps)
        events = [
            event for event in self._uncovered_events if event.step > plan.point.last_boundary
        ]
        journal._uncovered_events.extend(events)
        records: list[StepRecord | EventRecord] = [*steps, *events]
        # A step stays before its events.
        in_order = sorted(records, key=lambda record: record.step)
        journal.write(CONTINUED.record(plan.step, {"steps": len(kept)}), *in_order)
        return journal

    def start(self, moments: dict[str, float], **facts: float | str | None) -> None:
        """Record the start-up phases.

        `moments` has the monotonic time at which each ended on the slowest rank.
        """
        self._aligned_s = self._compensated_s = moments["align"]
        self.write(
            START.record(self._plan.step, {"source": self._plan.source, **facts}, at=moments)
        )

    def step(self, step: int, attempt: int, applied: Applied, now_s: float) -> None:
        """Record a step that all ranks applied.

        After a failure, also record when the lost step has been recomputed.
        """
        folded = msgspec.structs.replace(applied, units=fold_digests(applied.units))
        self.write_soon(
            *self._records(step, attempt, [folded], [now_s]), *self._caught_up(step, now_s)
        )

    def quiet_steps(self, first: int, steps: Sequence[Applied], ends_s: Sequence[float]) -> None:
        """Record consecutive steps without digests, which come after all recomputed ones."""
        self.write_soon(*self._records(first, 0, steps, ends_s))

    def _records(
        self, first: int, attempt: int, steps: Sequence[Applied], ends_s: Sequence[float]
    ) -> list[StepRecord]:
        """Return the steps' records, and keep them until a checkpoint covers them."""
        records = [
            StepRecord(
                step=step,
                attempt=attempt,
                units=applied.units,
                num_samples=applied.num_samples,
                loss=applied.loss_bits,
                clock=((self._plan.generation, step, self._world_size),),
                status=applied.status,
                reason=applied.reason[:MAX_REASON_CHARS] or msgspec.UNSET,
                time_s=end_s,
            )
            for step, (applied, end_s) in enumerate(zip(steps, ends_s, strict=True), first)
        ]
        covered = self._link.committed.step if self._link.committed is not None else -1
        for kept in (self._uncovered, self._uncovered_events):
            while kept and kept[0].step <= covered:
                kept.popleft()
        if self.keeps_backlog:
            self._uncovered.extend(records)
        return records

    def add_event(self, event: EventRecord, *, with_step: bool = False) -> None:
        """Journal an event, and cut its facts if they are long texts.

        With `with_step`, the event belongs to its step, as metrics do. It is then kept whole, also
        while this client is muted, and is repeated with the step in a `continued` journal.
        """
        if with_step:
            if self.keeps_backlog:
                self._uncovered_events.append(event)
            self.write_soon(event)
            return
        facts = {
            key: fact[:MAX_FACT_CHARS] if isinstance(fact, str) else fact
            for key, fact in event.facts.items()
        }
        self.write(msgspec.structs.replace(event, facts=facts))

    @contextlib.contextmanager
    def in_one_message(self) -> Iterator[None]:
        """Send the block's steps and their events together, at its end or with another event."""
        self._unsent = []
        try:
            yield
        finally:
            self.write()
            self._unsent = None

    def write_soon(self, *records: Record) -> None:
        """Like `write`, but inside `in_one_message` the records wait for its end."""
        if self._unsent is None:
            self.write(*records)
        else:
            self._unsent += records

    def write(self, *records: Record) -> None:
        """Send records to the agent. Warn once if it turns out to be lost."""
        if self._unsent:
            records = (*self._unsent, *records)
            self._unsent = []
        if self._rank != 0 or self.is_muted or self._link.lost is not None:
            return
        try:
            for part in _parts(records):
                self._link.send(Journal(generation=self._plan.generation, records=part))
        except AgentLost as error:
            warnings.warn(
                f"{error}; training continues, another agent is started after this step",
                SaveWarning,
                stacklevel=3,
            )

    def _caught_up(self, step: int, now_s: float) -> list[EventRecord]:
        """Return the CAUGHT_UP event if this is the step that the failure interrupted.

        That is the step after the newest one in the old journal.
        """
        lost = self._plan.last_step + 1
        if self._plan.generation == 0 or step > lost:
            return []
        if step < lost:
            self._compensated_s = now_s
            return []
        at = {"compensate": self._compensated_s, "first_step": now_s}
        return [CAUGHT_UP.record(step, {"lost_step": lost}, at=at)]


def _parts(records: tuple[Record, ...]) -> Iterable[tuple[Record, ...]]:
    """Split records into batches that fit in one message."""
    if len(records) == 1 or len(msgspec.json.encode(records)) <= RECORDS_BYTES:
        return [records] if records else []
    return in_packets(records, RECORDS_BYTES)
