"""A `RunContext` and a `Checkpointer` whose ranks can change while the process keeps its state.

After a loss, the survivors are *detached*: their generation has ended, and they keep their journal records in memory. They open a new
generation when a snapshot is due or replacements join. It starts at the newest checkpoint, and repeats the records since then.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from typing import Any

from msgspec import Struct, structs

from unbroken.cluster.policy_options import PolicyOptions, policy_in_force
from unbroken.core.errors import SaveFailed, StepLost, UnbrokenError, describe
from unbroken.core.limits import DRAIN_TIMEOUT_S
from unbroken.core.messages import Failed, Plan
from unbroken.core.once import check_key
from unbroken.core.os import boot_id
from unbroken.core.ports import Clock, position
from unbroken.core.records import EventRecord, StepRecord
from unbroken.state.flatten import Item
from unbroken.store.tiers.choose import tier_at
from unbroken.training.context import REMOVED, RunContext, rules_of
from unbroken.training.recovery.attempts import tell_launcher
from unbroken.training.recovery.collective import together
from unbroken.training.recovery.nodes import Nodes
from unbroken.training.session.checkpointer import Checkpointer
from unbroken.training.session.restore import Counters, Restorer
from unbroken.training.step.exchange import Exchange, ExchangeFailed
from unbroken.training.step.facts import Flags
from unbroken.training.step.sharded import max_shards

PERSIST_WAIT_S = 60.0
"""How long a new generation waits for the newest snapshot to become a checkpoint. After that, it starts at an older one."""

PERSIST_POLL_S = 0.002


class Identity(Struct, frozen=True, array_like=True):
    """What a replacement must know to open a generation: the run, the root at its last start, and its `start_from`."""

    run_id: str
    root: str
    origin: dict[str, Any]


class Owed(Struct, frozen=True, array_like=True):
    """The snapshots that a loss may have prevented: a periodic one, taken at the next boundary, and a milestone of the current step."""

    periodic: bool = False
    milestone: bool = False


class Handover(Struct, frozen=True, array_like=True):
    """What a checkpointer passes to its successor. Times are on the monotonic clock of the host `boot_id`, read at `now_s`."""

    backlog: list[StepRecord | EventRecord]
    saved_step: int
    saved_s: float
    now_s: float
    boot_id: str


@dataclass
class GroupStartup(RunContext):
    """Also changes the process group of an open run, and adds a replacement to it."""

    policy: PolicyOptions = field(default_factory=policy_in_force)

    @property
    def identity(self) -> Identity:
        """See `Identity`."""
        return Identity(self.run_id, self.start.root, self.start.origin)

    def can_stay(self) -> bool:
        return True

    def report_ready(self) -> None:
        self.launcher.report("stays")

    def leave(self, error: BaseException) -> None:
        super().leave(error)
        self.link.close()  # the agent admits the survivors' new ranks only then

    def once(self, key: str) -> bool:
        check_key(key)
        return self.done.first(key) and self.exchange.rank == 0  # any rank may become rank 0

    def regroup(self, exchange: Exchange) -> None:
        """Use this process group from now on."""
        before, self.exchange = self.exchange, exchange
        before.abandon()
        if hasattr(self, "start"):
            self.start.exchange, self.start.nodes = exchange, Nodes(exchange, self.directory, self.config.lineage, self.clock)

    def join(self, identity: Identity) -> Plan:
        """Do `reattach` as a replacement, which has no state yet."""
        self.start = Restorer(
            directory=self.directory,
            tier=tier_at(self.directory),
            exchange=self.exchange,
            stack=self.stack,
            clock=self.clock,
            resume="auto",
            options={},
            once=self.done,
            lineage=self.config.lineage,
            rules=rules_of(self.config),
            from_copy=False,
            can_stay=self.can_stay,
        )
        self.run_id, self.start.root, self.start.origin = identity.run_id, identity.root, identity.origin
        plan = self.reattach()
        self._adopt(plan)
        self._sheet = self._fact_sheet(plan)
        return plan

    def reattach(self) -> Plan:
        """Open a generation for the current group, keeping the live state. Call on all ranks between two steps."""
        failures, is_first = self.link.failures if hasattr(self, "link") else [], self.exchange.rank == 0
        if hasattr(self, "link"):
            self._has_saved = self._has_saved or self.link.committed is not None
            self.link.close()
        try:
            together(self.exchange, self._require_own_run if is_first else lambda: None)
            self.link = self.start.connect()
            self.link.failures += failures
            together(self.exchange, self._wait_for_checkpoint if is_first else lambda: None)
            self.start.resume = "auto"
            plan = self.start.plan(self.link, from_followers=False)
            while plan.source == "memory" and not plan.state_root:  # the base must be a checkpoint, whose root is known
                plan = self.start.plan(self.link, plan.step - 1, from_followers=False)
            if plan.run_id != self.run_id or (plan.source == "fresh" and self._has_saved):
                raise SaveFailed(REMOVED)
            self.start.continue_from(self.link, plan)
        except (UnbrokenError, OSError) as error:
            if hasattr(self, "link"):
                self.link.close()
                self.link.failures.append(Failed(step=self.start.counters.step, generation=0, text=describe(error)))
            raise
        self.watchdog.start(self.link)
        self._sheet, self._flattened = self._fact_sheet(plan) if self._sheet else {}, None
        tell_launcher(self.directory, self.config.lineage, self.start.nodes.first_rank)
        return plan

    def _find_differences(self, pieces: list[Item]) -> None:
        """Do nothing: a replacement gets another rank's state, so all of it must be equal."""

    def _wait_for_checkpoint(self) -> None:
        deadline_s = self.clock.monotonic() + PERSIST_WAIT_S
        while self.phase() != "idle" and self.clock.monotonic() < deadline_s:
            self.clock.sleep(PERSIST_POLL_S)

    def _birth_facts(self) -> dict[str, Any]:
        primaries = self._roles().world_size - self.policy.shadows * max_shards(self.stack)
        return super()._birth_facts() | {"units": self.config.units or self.source.default_units(max(primaries, 1))}


class GroupCheckpointer(Checkpointer):
    """Saves the state of one process group. A collective that fails at an ordinary boundary is left to the next step to notice."""

    def __init__(self, context: RunContext, plan: Plan, counters: Counters, clock: Clock) -> None:
        super().__init__(context, plan, counters, clock)
        self._journal.keeps_backlog = True
        self._has_slots = True
        self._milestone_step = -1

    @property
    def plan(self) -> Plan:
        """The start of the newest generation."""
        return self._plan

    def owed(self) -> Owed:
        """Return the snapshots that this rank does not know to be complete."""
        step, link = self._counters.step, self._context.link
        link.poll()
        is_open = self._saved_step == step and self._unconfirmed is not None and not link.has_committed(step, milestone=False)
        is_milestone = self._milestone_step == step and not link.has_committed(step, milestone=True)
        return Owed(self._pace.due or self._pace.is_overdue or is_open, is_milestone)

    def handover(self) -> Handover:
        """Return what the next checkpointer needs, on this rank or on one that receives its state."""
        self.reporter.send(self._journal, self._counters.step, wait=True)
        return Handover(self._journal.backlog, self._saved_step, self._pace._saved_s, self._clock.monotonic(), boot_id())

    def take_over(self, handover: Handover, owed: Owed, *, is_attached: bool) -> None:
        """Continue another checkpointer's work. Call on all ranks. With `is_attached`, they have just opened this one's generation."""
        shift_s = 0.0 if handover.boot_id == boot_id() else self._clock.monotonic() - handover.now_s
        self._journal.inherit([_shifted(record, shift_s) for record in handover.backlog] if shift_s else handover.backlog)
        self._journal.is_muted, self._has_slots = True, False
        if is_attached:
            self._journal = self._journal.continued(self._context.link, self._plan)
        step, self._unconfirmed = self._counters.step, None
        self._saved_step, self._pace._saved_s = min(handover.saved_step, step - 1), handover.saved_s + shift_s
        self._pace.due |= owed.periodic
        position[:] = [step + 1, self._plan.generation]
        if owed.milestone:
            self._milestone_step = step
            self._prepare()
            if not (self._plan.milestone and self._plan.step == step):
                self._snapshot(milestone=True, wait_s=DRAIN_TIMEOUT_S)

    def record(self, event: EventRecord) -> None:
        """Journal an event with its step, even while detached."""
        self._journal.record(event)

    def boundary(self, told: list[Flags], *, last: bool, put_off: bool = False) -> bool:
        is_needed = last or self.must_wait or any(rank.stop for rank in told)
        if self._context.config.is_milestone(self._counters.step) or (self._wanted is not None and self._wanted[0]):
            self._milestone_step = self._counters.step
        try:
            return super().boundary(told, last=last, put_off=put_off)
        except ExchangeFailed as error:
            self._context.exchange.abandon()
            if is_needed:
                raise StepLost(f"step {self._counters.step} could not be saved: {error}") from error
            self._pace.due = True
            return False

    def close(self, timeout_s: float = DRAIN_TIMEOUT_S, *, whole: bool = True) -> None:
        self._context.launcher.on_notice = lambda notice: self._context.exchange.interrupt()
        with contextlib.suppress(ExchangeFailed):
            if whole:
                self._prepare()
        super().close(timeout_s, whole=whole and self._has_slots)

    def _prepare(self) -> None:
        """Open a generation and get slots for this group, unless that is done. Call on all ranks."""
        if self._journal.is_muted:
            self._reattach()
        if not (self._has_slots or self._journal.is_muted):
            self.reserve(0, next(ranks for ranks in self._context.start.nodes.groups if self._rank in ranks))
            self._has_slots = True

    def _snapshot(self, **options: Any) -> bool:
        self._prepare()
        return self._has_slots and super()._snapshot(**options)

    def _snapshot_in_memory(self) -> None:
        if not self._journal.is_muted:  # the other replicas are the copies meanwhile
            self._prepare()
            super()._snapshot_in_memory()


def _shifted(record: StepRecord | EventRecord, shift_s: float) -> StepRecord | EventRecord:
    if isinstance(record, StepRecord):
        return structs.replace(record, time_s=record.time_s + shift_s)
    return structs.replace(record, at={name: at_s + shift_s for name, at_s in record.at.items()})
