"""Take snapshots at step boundaries, journal the steps, and hand both to the agent to persist.

Under a policy that continues, the survivors of a loss are *detached*: their generation has ended, and they keep their journal records in
memory. They open a new one when a snapshot is due or replacements join. It starts at the newest checkpoint, and repeats the records since.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from unbroken.agent.client import AgentClient
from unbroken.agent.write_gate import announce_saves_to, lock_path
from unbroken.core.errors import SaveFailed, SaveWarning, StepLost, UnbrokenError
from unbroken.core.events import (
    CLOSED,
    DIVERGED,
    EVALUATION,
    SAVE_FAILED,
    SNAPSHOT_SKIPPED,
    STARTED_FROM,
    Closed,
    StartedFrom,
)
from unbroken.core.inexact import is_inexact
from unbroken.core.limits import COPY_WAIT_S, DRAIN_TIMEOUT_S, LEAVE_WAIT_S, REMOVAL_WAIT_S, SLOT_WAIT_S
from unbroken.core.log import logger
from unbroken.core.messages import Status, StatusReply
from unbroken.core.os import available_memory_bytes, boot_id
from unbroken.core.ports import position
from unbroken.core.records import EventRecord
from unbroken.core.unprotected import STORAGE
from unbroken.snapshot.capture.copying import Replicas, layout_of
from unbroken.state.tree import Item
from unbroken.state.walks import unchanging, without_collections
from unbroken.store.tiers.choose import absolute, local_folder, tier_at
from unbroken.training.context import Counters, RunContext
from unbroken.training.integrity.monitor import IntegrityMonitor
from unbroken.training.memory_plan import MemoryPlan, RankMemory, future_moments, plan_memory, rank_memory, remote_replicas, with_third_slot
from unbroken.training.protection import NO_MEMORY, UNSTORABLE, Protection
from unbroken.training.recomputed import RecomputedSteps
from unbroken.training.recovery.collective import as_step_lost, together
from unbroken.training.recovery.journal_client import JournalClient
from unbroken.training.recovery.replication import wait_for_copy, wait_for_removal
from unbroken.training.recovery.snapshots import Snapshots, Taken
from unbroken.training.replay import ReplayChecker
from unbroken.training.reporter import Reporter
from unbroken.training.session.generation import Generation, Handover, Owed
from unbroken.training.session.grace import GraceCheck
from unbroken.training.session.interval_tuner import SLOW_WRITE_S, IntervalTuner
from unbroken.training.session.last_write import wait_later
from unbroken.training.session.memory_snapshots import MemorySnapshots
from unbroken.training.session.safeguard import REMEDY, has_turned_off
from unbroken.training.session.snapshot_schedule import LongEvaluations, SnapshotSchedule
from unbroken.training.step.exchange import ExchangeFailed
from unbroken.training.step.facts import Flags
from unbroken.training.step.update import Applied
from unbroken.training.timing import EvaluationTimer, latest_moments, start_facts


class SaveRequest(NamedTuple):
    """The arguments of a `Checkpointer.save` that waits for the next boundary."""

    milestone: bool
    wait: bool
    explicit: bool


_AFTER_OWN_SAVE = SaveRequest(milestone=False, wait=False, explicit=False)


class Checkpointer:
    """Saves one session's state. All ranks make the same calls at the same boundaries.

    `flags` and `stepped` cost about 50 us of host time per step. `boundary` polls the socket, and on snapshot steps traverses and copies
    the state once. `reattach` opens a generation with another agent, and keeps the live state.

    Attributes:
        memory: The snapshots that are not persisted.
    """

    def __init__(self, context: RunContext, generation: Generation, reattach: Callable[[], Generation]) -> None:
        plan, counters, clock = generation.plan, generation.counters, context.clock
        self._context = context
        self._plan = plan
        self._counters = counters
        self._clock = clock
        self._open_next = reattach
        self._was_asked = False
        self._rank, world_size = context.exchange.rank, context.exchange.world_size
        self._schedule = SnapshotSchedule(context.config.interval, clock, counters.step)
        self._journal = JournalClient(context.link, plan, self._rank, world_size)
        self._journal.keeps_backlog |= context.policy.continues  # any rank may become rank 0
        self._has_slots = True
        self._snapshots = Snapshots(
            context.link, clock, self._rank, world_size, plan.generation, directory=local_folder(absolute(context.directory), plan.run_id)
        )
        self._snapshots.persists_all = context.config.keep_best is not None
        if plan.source == "memory" and not plan.state_root:
            self._snapshots.unwritten_step = plan.step
        self.memory = MemorySnapshots(context, self._snapshots, counters, self._pieces, lambda taken: self._journal.captured(taken))  # noqa: PLW0108
        self.reporter = Reporter(context, plan, self._rank)
        self.integrity = IntegrityMonitor(context, plan, counters, lambda event: self._journal.write(event))  # noqa: PLW0108
        self.protection = Protection(context, plan.step)
        context.saving.on_off = lambda reason: self.protection.reject(self._counters.step + 1, reason, REMEDY)
        self.evaluations = LongEvaluations()
        self._timer = EvaluationTimer(context.watchdog.heartbeat, clock.monotonic())
        self._tuner = IntervalTuner(context, plan, counters, self._schedule, lambda event: self._journal.write(event))  # noqa: PLW0108
        self._grace = GraceCheck()
        self._replay = (
            None if context.config.replay is None else ReplayChecker(context, context.config.replay, plan.step, generation.differences)
        )
        recomputes = self._rank == 0 and plan.source != "fresh" and plan.last_step > plan.step and not context.config.allow_lossy
        recomputes = recomputes and not is_inexact(generation.differences)  # another split must differ
        self._recomputed = RecomputedSteps(tier_at(context.directory), context.config.lineage, plan) if recomputes else None
        self._milestone_step = -1
        self._wanted: SaveRequest | None = None
        self._saved_step = -1 if plan.source == "fresh" else plan.step
        self._unconfirmed = (plan.step, False) if plan.source == "memory" else None  # the newest snapshot: (step, milestone)

    @property
    def generation(self) -> int:
        """The generation in progress."""
        return self._plan.generation

    @property
    def counters(self) -> Counters:
        """The progress of the loop."""
        return self._counters

    @property
    def replicas(self) -> Replicas:
        """The ranks of this node that share the staging with this one."""
        return self._snapshots.replicas

    @property
    def num_unsaved(self) -> int:
        """Steps applied since the newest snapshot."""
        return self._counters.step - max(0, self._saved_step)

    def reserve(self, gradient_bytes: int) -> MemoryPlan:
        """Divide the staging among the ranks of this node, plan its memory, and get the slots. Call on all ranks."""
        context, snapshots, items = self._context, self._snapshots, self._pieces()
        node_ranks = context.nodes.own_ranks
        announce_saves_to(lock_path(context.directory, context.config.lineage, context.nodes.first_rank))
        layouts = context.exchange.share(layout_of(items), tuple[str, str])
        snapshots.replicas = Replicas.among(self._rank, {rank: layouts[rank] for rank in node_ranks})
        parts = context.state.parts
        future = future_moments(parts.optimizers.values(), parts.engines.values()) if self._counters.step == 0 else []
        self._grace.expect(items, future)
        other_nodes = [ranks for ranks in context.nodes.groups if self._rank not in ranks and context.config.peer_mb_per_s != 0]
        remote = remote_replicas(self._rank, layouts, node_ranks) if other_nodes else None
        own = rank_memory(items, future, rank=self._rank, replicas=snapshots.replicas, gradient_bytes=gradient_bytes, remote=remote)
        held = context.link.ask(Status(), StatusReply)[0].facts.get("slots_bytes", 0)
        needs = context.exchange.share((own, available_memory_bytes() + held), tuple[RankMemory, int])
        peer_bytes = max((sum(needs[rank][0].copy_bytes for rank in ranks) for ranks in other_nodes), default=0)  # any may be the one
        snapshots.memory = plan_memory([needs[rank][0] for rank in node_ranks], min(needs[rank][1] for rank in node_ranks), peer_bytes)
        if context.config.snapshot_every != "off":
            larger = with_third_slot(snapshots.memory)
            if all(context.exchange.share(larger is not None, bool)):  # the coordinator assumes that all ranks have as many
                snapshots.memory = larger or snapshots.memory
        snapshots.reserve(own.slot_bytes, wait=self._plan.source == "fresh")  # a new run takes its first snapshot at once
        snapshots.pin_for(items)
        self.integrity.load()
        return snapshots.memory

    def start(self) -> None:
        """Journal the startup."""
        origin = self._plan.options.get("started_from")
        self._journal.start(latest_moments(self._context), **start_facts(self._context, origin))
        if self._plan.source == "fresh" and origin:
            facts: StartedFrom = {
                "taken": ", ".join(origin["taken"]),
                "source": origin["source"],
                "format": origin["format"],
                "source_step": str(origin["step"]),
                "root": origin["root"],
            }
            self.note(STARTED_FROM.record(0, facts))

    def flags(self, stop: bool) -> Flags:
        """Return the flags to send with the next step. Rank 0 schedules snapshots one step ahead, to avoid an extra collective."""
        boundary, link = self._counters.step + 2, self._context.link
        self._context.saving.call(self.memory.collect)
        is_writing = self._snapshots.is_writing()
        if self._rank == 0 and self._context.config.is_paced and self._schedule.due_after(boundary):
            link.poll()  # a write that has just ended may lengthen the interval. The agent reports it before it releases the slot
            self._tuner.pace(self._grace.growth, self.generation)
        is_slow = self._tuner.is_slow(is_writing=is_writing)
        due = self._schedule.due_after(boundary) or (self.evaluations.expected_after(boundary) and not is_slow)
        due = due and not self._tuner.must_wait(is_writing=is_writing)
        due |= link.take_snapshot_request() | self._tuner.steer()
        if self._schedule.is_behind:
            due = self._schedule.catch_up(due, self._snapshots.has_room())
        began_s = self._clock.monotonic()
        snapshot_sum, replica_sum = self.integrity.terms(self._snapshots.fingerprints)  # a pass over the fingerprints, if they are new
        hidden = self._snapshots.take_hidden_cost()
        self.memory.schedule.add_hidden(hidden.delay_s + self._clock.monotonic() - began_s, hidden.cpu_s)
        steering = self._tuner.steering
        return Flags(
            stop=stop,
            snapshot_next=self._rank == 0 and due,
            agent_lost=link.lost is not None,
            poisoned=link.poisoned_step,
            snapshot_sum=snapshot_sum,
            replica_sum=replica_sum,
            verify_ppm=steering.verify_ppm if steering else 0,
            distrusted=steering.distrusted if steering else 0,
            memory_deferred=self._context.saving.is_off or not self.memory.is_ready(),
            memory_missing=self.memory.is_missing,
            storage_slow=self._rank == 0 and is_slow,
        )

    def stepped(self, attempt: int, applied: Applied, now_s: float) -> None:
        """Journal a step that all ranks applied. Raises Refused if a step of `unbroken materialize` differs from its record."""
        if self._replay is not None:
            self._replay.stepped(self._counters.step, applied, self._context.exchange.world_size)
        self._context.recording.call(lambda: self._time_step(now_s))
        self._context.saving.call(lambda: self._journal.step(self._counters.step, attempt, applied, now_s))
        self._schedule.step_done()
        self._context.recording.call(lambda: self._compare_recomputed(applied))

    def _time_step(self, now_s: float) -> None:
        self._tuner.timings.ends_s.append(now_s)
        if seconds := self._timer.lap(now_s):
            self._journal.write(EVALUATION.record(self._counters.step, {"seconds": seconds}))

    def _compare_recomputed(self, applied: Applied) -> None:
        if self._recomputed is not None and (difference := self._recomputed.compare(self._counters.step, applied)):
            self._journal.event(DIVERGED.record(self._counters.step, {"reason": difference}))
            logger.warning(
                f"WARNING: {difference}. Some state is not saved, the script has changed, or kernels are nondeterministic. "
                f"Check that all state is passed to the run, or try `unbroken check --steps {2 * max(1, self._plan.step)} SCRIPT`"
            )

    def boundary(self, rank_flags: list[Flags], *, last: bool, put_off: bool = False) -> bool:
        """Take a snapshot if one is due. Call on all ranks. Returns True if any rank requested a stop.

        `rank_flags` holds the ranks' flags for the step just applied. `put_off` postpones a periodic snapshot to the next boundary. Raises
        Refused as `stepped` does.
        """
        if self._wanted == _AFTER_OWN_SAVE and any(rank.storage_slow for rank in rank_flags):
            self._wanted = None  # the trainer has just used the storage, and has a checkpoint of this step
        is_needed = last or self.must_wait or any(rank.stop for rank in rank_flags)
        if self._context.config.is_milestone(self._counters.step) or (self._wanted is not None and self._wanted.milestone):
            self._milestone_step = self._counters.step
        try:
            return self._boundary(rank_flags, last=last, put_off=put_off)
        except ExchangeFailed as error:
            if not self._context.policy.continues:
                raise
            self._context.exchange.abandon()  # the next step fails, and the survivors regroup
            if is_needed:
                raise StepLost(f"step {self._counters.step} could not be saved: {error}") from error
            self._schedule.due = True
            return False

    def _boundary(self, rank_flags: list[Flags], *, last: bool, put_off: bool) -> bool:
        if self._replay is not None:
            self._replay.boundary(self._counters)
            put_off = put_off or not self._replay.keeps(self._counters.step)
        self._context.link.poll()
        self._settle(wait=False)
        self._context.recording.call(self._report)
        self._tuner.pace(self._grace.growth, self.generation)
        first, stop = self._counters.step == 0, any(rank.stop for rank in rank_flags)
        milestone = self._context.config.is_milestone(self._counters.step)
        urgent = stop or last or milestone or self._wanted is not None
        is_lost = any(rank.agent_lost for rank in rank_flags)
        is_memory_due = self.memory.is_due(rank_flags)
        self._schedule.due |= self.integrity.take_snapshot_request()
        if stop or last or self.must_wait:  # the ranks meet at this boundary anyway
            with contextlib.suppress(ExchangeFailed):
                self.integrity.compare_at_boundary()
        if (urgent or self._schedule.due) and is_lost:
            self._reattach()
        if self._wanted is not None:
            self.save_wanted(milestone=milestone)
        elif first or urgent or (self._schedule.due and not put_off):
            periodic_s = SLOT_WAIT_S if self._schedule.is_behind else LEAVE_WAIT_S
            self._snapshot(milestone=milestone, wait_s=DRAIN_TIMEOUT_S if urgent else periodic_s, overlap=not (first or urgent))
        elif is_memory_due and not (put_off or is_lost):
            self._snapshot_in_memory()
        if (stop or last) and not is_lost:
            self._replace_lost_agent(milestone, wait=not stop, may_defer=True)
        if not first:
            self._schedule.due = rank_flags[0].snapshot_next or (self._schedule.due and put_off)
        self._was_asked = stop
        self.protection.review(self._counters.step, last=last)
        self.protection.stop_if_asked()
        return stop

    def _report(self) -> None:
        self.reporter.send(self._journal, self._counters.step, wait=False)
        self.reporter.committed(self._context.link.committed)
        if self._rank == 0:
            self._grace.review(self._context.link.committed, self._tuner.timings)

    def can_store(self) -> bool:
        """Return False if any rank's state holds a value that cannot be stored. Call on all ranks.

        The final checks read the state as a snapshot does. They are skipped then, so that the script still gets to save its own result.
        """

        def can_flatten() -> bool:
            try:
                self._pieces()
            except TypeError:
                return False
            return True

        exchange = self._context.exchange
        with as_step_lost(f"the ranks could not synchronize after step {self._counters.step}"):
            return all(exchange.share(together(exchange, lambda: bool(self._context.saving.call(can_flatten))), bool))

    def pass_over(self, rank_flags: list[Flags]) -> None:
        """Leave out a boundary at which the ranks could not meet. A snapshot that was due is taken at the next one."""
        self._schedule.due |= rank_flags[0].snapshot_next

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Log metrics for the step just completed. Raises RuntimeError if that step has already been saved."""
        if self._saved_step == self._counters.step:
            raise RuntimeError(f"step {self._counters.step} has been saved already: call run.log() before run.save()")
        self._context.recording.call(lambda: self.reporter.add(self._counters.step, metrics))

    def journal_metrics(self) -> None:
        """Journal the metrics of the step just completed, even if that must wait for the device."""
        self._context.recording.call(lambda: self.reporter.send(self._journal, self._counters.step, wait=True))

    @property
    def wanted(self) -> SaveRequest | None:
        """The save that was requested for the next boundary."""
        return self._wanted

    @property
    def must_wait(self) -> bool:
        """True if the next boundary waits until its snapshot is durable."""
        return self._wanted is not None and self._wanted.wait

    def want(self, milestone: bool, wait: bool, *, explicit: bool = True) -> None:
        """Request a save at the next boundary. See `save` for the arguments."""
        before = self._wanted or SaveRequest(False, False, False)
        self._wanted = SaveRequest(milestone or before.milestone, wait or before.wait, explicit or before.explicit)

    def save_wanted(self, *, milestone: bool = False) -> None:
        """Serve the request of `want`, if there is one."""
        wanted, self._wanted = self._wanted, None
        if wanted is not None:
            self.save(wanted.milestone or milestone, wanted.wait, explicit=wanted.explicit)

    def save_wanted_late(self) -> None:
        """Serve a request that came after the step's boundary, when the state may have changed since."""
        if self._wanted is None or self.num_unsaved:
            self.save_wanted()
            return
        # A step has only one state root, so it cannot be saved again as a milestone. The next step becomes one instead.
        wait, self._wanted = self._wanted.wait, self._wanted if self._wanted.milestone else None
        self.save(False, wait)

    def save(self, milestone: bool, wait: bool, *, explicit: bool = True) -> None:
        """Save now; with `wait`, return when it is durable or raise SaveFailed.

        All ranks call it, and an agent that dies meanwhile is replaced, once. Cost of that with `wait`: two small gathers.
        An `explicit` save is the script's own, and raises TypeError for a value that cannot be stored.
        """
        if self._replay is not None and not self._replay.keeps(self._counters.step):
            return
        failure: SaveFailed | None = None
        try:
            self._save_once(milestone, wait, explicit)
        except SaveFailed as error:
            failure = error
        if wait and self._replaces_agent():
            self._save_once(milestone, wait, explicit)
        elif failure is not None:
            raise failure

    def _save_once(self, milestone: bool, wait: bool, explicit: bool) -> None:
        taken = self._snapshot(milestone=milestone, wait_s=DRAIN_TIMEOUT_S, explicit=explicit)
        is_incomplete = wait and self._drops_incomplete_snapshot()
        if is_incomplete or (wait and not taken):
            raise SaveFailed(f"no snapshot of step {self._counters.step} could be taken, see the warning; older checkpoints are untouched")
        if wait and self._unconfirmed is not None:
            step, is_milestone = self._unconfirmed
            self._context.link.wait_for_step(step, DRAIN_TIMEOUT_S, milestone=is_milestone)

    def hand_over(self) -> None:
        """Snapshot this step and wait for the agent to process all messages, so that a later `Run` resumes here. Best effort."""
        is_alone = self._context.exchange.world_size == 1  # else others may wait for this rank to be started again
        try:
            if self._snapshot(milestone=False, wait_s=LEAVE_WAIT_S if is_alone else SLOT_WAIT_S):
                self._context.phase()
        except (UnbrokenError, OSError) as error:  # training continues, because an older snapshot exists
            warnings.warn(f"step {self._counters.step} was not kept: {error}", SaveWarning, stacklevel=4)

    def note(self, event: EventRecord, *, is_last: bool = False) -> None:
        """Journal an event. With `is_last`, all ranks exit at this boundary after making its snapshot durable."""
        self._journal.event(event)
        if is_last and self._replace_lost_agent(self._context.config.is_milestone(event.step), wait=True):
            self._journal.event(event)  # repeat it in the new agent's journal

    def owed(self) -> Owed:
        """Return the snapshots that this rank does not know to be complete."""
        step, link = self._counters.step, self._context.link
        link.poll()
        is_open = self._saved_step == step and self._unconfirmed is not None and not link.has_committed(step, milestone=False)
        is_milestone = self._milestone_step == step and not link.has_committed(step, milestone=True)
        return Owed(self._schedule.due or self._schedule.is_overdue or is_open, is_milestone)

    def handover(self) -> Handover:
        """Return what the next checkpointer needs, on this rank or on one that receives its state."""
        self.journal_metrics()
        return Handover(self._journal.backlog, self._saved_step, self._schedule.saved_s, self._clock.monotonic(), boot_id())

    def take_over(self, handover: Handover, owed: Owed, *, is_attached: bool) -> None:
        """Continue another checkpointer's work. Call on all ranks. With `is_attached`, they have just opened this one's generation."""
        shift_s = 0.0 if handover.boot_id == boot_id() else self._clock.monotonic() - handover.now_s
        self._journal.inherit(handover.backlog_shifted(shift_s))
        self._journal.is_muted, self._has_slots = True, False
        if is_attached:
            self._journal = self._journal.continued(self._context.link, self._plan)
        step, self._unconfirmed = self._counters.step, None
        self._saved_step, self._schedule.saved_s = min(handover.saved_step, step - 1), handover.saved_s + shift_s
        self._schedule.due |= owed.periodic
        position[:] = [step + 1, self._plan.generation]
        if owed.milestone:
            self._milestone_step = step
            self._attach_group()
            if not (self._plan.milestone and self._plan.step == step):
                self._snapshot(milestone=True, wait_s=DRAIN_TIMEOUT_S)

    def record(self, event: EventRecord) -> None:
        """Journal an event with its step, even while detached."""
        self._journal.record(event)

    def give_up_snapshots(self) -> None:
        """Stop expecting a checkpoint of this generation's snapshots, because they may be corrupt."""
        self._settle(wait=True)
        self._unconfirmed = None

    def leave(self) -> None:
        """Release this generation's slots and metric sinks before the process opens the next one."""
        self._tuner.close()
        self._snapshots.close()
        self.reporter.end(complete=False)

    def close(self, timeout_s: float = DRAIN_TIMEOUT_S, *, whole: bool = True) -> None:
        """Save the state if it is consistent (`whole`), wait until it is durable, and report failed saves.

        A dead agent is replaced only at world size 1, because other ranks may not be closing. Also waits briefly for `copy_to`, except
        after a stop request, when time is short. On slow storage, a followed loop without `lose_at_most` leaves these waits to its exit.
        """
        if self._context.policy.continues:  # it is too late to regroup, so any loss must end the waits below
            self._context.launcher.on_notice = lambda notice: self._context.exchange.interrupt()
        if whole:
            with contextlib.suppress(ExchangeFailed):
                self._attach_group()
        whole = whole and self._has_slots
        if self._context.is_followed and not self._is_durable() and has_turned_off(self._context.exchange):
            whole, self._unconfirmed = False, None  # the newest snapshot may lack that rank's part
        self._tuner.close()
        try:
            self._settle(wait=True)
            is_alone = whole and self._context.exchange.world_size == 1
            if is_alone and not self._is_durable():
                self._replaces_agent()
            if whole:
                self._snapshot(milestone=False, wait_s=timeout_s)
            if is_alone and not self._is_durable(self._patience_s(timeout_s)) and self._replaces_agent():
                self._snapshot(milestone=False, wait_s=timeout_s)
            if whole and self._leaves_write_to_exit(timeout_s):
                self._journal_end()  # the agent then cancels an older write
                self._context.watchdog.stop()
                wait_later(self._context.run_key, partial(self._wait_at_exit, self._context.link.hand_off()))
                return
            self._context.link.settle(self._unconfirmed, timeout_s, aloud=self._rank == 0)
            if whole:
                self.protection.review(self._counters.step, last=True)
                self._wait_for_upkeep(self._context.link, timeout_s)
                self._journal_end()
        finally:
            self._snapshots.close()
            self.reporter.end()

    def _patience_s(self, timeout_s: float) -> float:
        """Return how long the end of the loop may still wait for the last write. A script with its own loop has more to do after it."""
        if not (self._context.is_followed and self._context.config.is_paced) or self._was_asked:
            return timeout_s
        if self._tuner.write_s > SLOW_WRITE_S:
            return 0.0
        return min(timeout_s, max(0.0, self._schedule.saved_s + SLOW_WRITE_S - self._clock.monotonic()))

    def _leaves_write_to_exit(self, timeout_s: float) -> bool:
        """Return True if the last snapshot is still being written when the script's patience is over."""
        link, patience_s = self._context.link, self._patience_s(timeout_s)
        if self._unconfirmed is None or patience_s >= timeout_s or self._is_durable(patience_s):
            return False
        return link.lost is None and not link.knows_outcome(*self._unconfirmed)

    def _wait_at_exit(self, link: AgentClient) -> None:
        with contextlib.closing(link):
            link.settle(self._unconfirmed, DRAIN_TIMEOUT_S, aloud=False)
            self._wait_for_upkeep(link, DRAIN_TIMEOUT_S)

    def _wait_for_upkeep(self, link: AgentClient, timeout_s: float) -> None:
        """Wait briefly until old checkpoints are deleted and the last one is copied, except after a stop request."""
        if self._rank != 0 or self._was_asked:
            return
        wait_for_removal(link, self._clock, min(timeout_s, REMOVAL_WAIT_S))
        if self._context.config.copies_to:
            wait_for_copy(link, self._clock, min(timeout_s, COPY_WAIT_S))

    def _journal_end(self) -> None:
        """Record an orderly end, so that readers can tell it from a crash."""
        now_s = self._clock.monotonic()
        facts: Closed = {"evaluation_s": self._timer.lap(now_s)}
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", SaveWarning)  # the loss of the agent no longer matters
            self._journal.write(CLOSED.record(self._counters.step, facts, at={"end": now_s}))

    def _is_durable(self, wait_s: float = 0.0) -> bool:
        """Return True if the current step is on disk, waiting up to `wait_s`. `close` reports any failure."""
        link = self._context.link
        link.poll()
        if self._unconfirmed is None or self._saved_step != self._counters.step:
            return self._unconfirmed is None and self._saved_step == self._counters.step
        if wait_s:
            with contextlib.suppress(SaveFailed):
                link.wait_for_step(self._unconfirmed[0], wait_s, milestone=self._unconfirmed[1])
        return link.has_committed(*self._unconfirmed)

    def _settle(self, *, wait: bool) -> None:
        """Forget the newest snapshot if its background copy has failed."""
        if not self._snapshots.settle(wait=wait):
            self._journal.event(SNAPSHOT_SKIPPED.record(self._saved_step, {}))
            self._saved_step, self._unconfirmed = -1, None

    @without_collections()
    def _snapshot(self, *, milestone: bool, wait_s: float, explicit: bool = False, overlap: bool = False) -> bool:
        """Take a snapshot. Returns True if this step is now in memory or durable."""
        self._attach_group()
        capture = partial(self._capture, milestone=milestone, wait_s=wait_s, explicit=explicit, overlap=overlap)
        return bool(self._context.saving.call(capture))

    def _capture(self, *, milestone: bool, wait_s: float, explicit: bool, overlap: bool) -> bool:
        if not self._has_slots:
            return False
        self._settle(wait=True)
        if self._saved_step == self._counters.step and not milestone:
            return True
        if self._replay is not None and not self._replay.keeps(self._counters.step):
            return False
        self.journal_metrics()
        began_s = self._clock.monotonic()
        try:
            pieces = self._pieces(cautious=not overlap and not self.integrity.is_compared)
        except TypeError as error:  # something unstorable has come into the state since the start; save() lets it pass
            if explicit:
                raise
            warnings.warn(f"no snapshot at step {self._counters.step}, training continues: {error}", SaveWarning, stacklevel=4)
            self._journal.event(SAVE_FAILED.record(self._counters.step, {"reason": str(error)}))
            self.protection.reject(self._counters.step, str(error), UNSTORABLE)
            if self._saved_step < 0:  # a new agent does not have the earlier snapshot, so `close` must not wait for it
                self._unconfirmed = None
            return False
        taken = self._snapshots.take(pieces, self._counters.step, milestone=milestone, wait_s=wait_s, overlap=overlap)
        if taken is None:
            self._journal.event(SNAPSHOT_SKIPPED.record(self._counters.step, {}))
            if self._context.link.lost is None and self._snapshots.error:
                self.protection.reject(self._counters.step, self._snapshots.error, NO_MEMORY)
            if self._context.link.lost is None and not self._snapshots.has_room():
                self._schedule.missed()
            return False
        if self._schedule.is_overdue and self._rank == 0:
            logger.warning(f"storage is too slow for lose_at_most: {self.num_unsaved} steps were at risk before step {taken.step}")
        self._saved_step, self._unconfirmed = taken.step, (taken.step, milestone)
        self._schedule.saved()
        self._tuner.saved(self._record(taken, began_s), self.generation)
        return True

    @without_collections()
    def _snapshot_in_memory(self) -> None:
        """Take a snapshot that is not persisted, unless it would have to wait for a slot."""
        if self._journal.is_muted:  # the other replicas are the copies meanwhile
            return
        self._attach_group()
        self._context.saving.call(self._capture_in_memory)

    def _capture_in_memory(self) -> None:
        self._settle(wait=True)
        if self._counters.step != self._saved_step:
            began_s = self._clock.monotonic()
            self.journal_metrics()
            self.memory.take(began_s)

    def _record(self, taken: Taken, began_s: float) -> float:
        """Journal a snapshot and account for its cost. Returns the stall, which includes the walk over the state."""
        stall_s = self._clock.monotonic() - began_s
        self._journal.captured(replace(taken, stall_s=stall_s))
        if taken.size_bytes:  # else a memory snapshot of this step was promoted, at no cost
            self.memory.schedule.took(taken.step, stall_s - taken.setup_s)
        return stall_s

    def _replace_lost_agent(self, milestone: bool, *, wait: bool, may_defer: bool = False) -> bool:
        """Check for an agent failure at the final boundary, which no later step would reveal. Returns True if a new agent took over.

        `wait` first waits for the snapshot, as `close` would. Pass False if a stop has yet to be journalled. Costs two small gathers.
        """
        link = self._context.link
        link.poll()
        if wait:
            self._drops_incomplete_snapshot()
        wait_s = self._patience_s(DRAIN_TIMEOUT_S) if wait and may_defer else DRAIN_TIMEOUT_S
        if wait and wait_s and self._unconfirmed is not None:
            with contextlib.suppress(SaveFailed):  # `close` reports it
                link.wait_for_step(self._unconfirmed[0], wait_s, milestone=self._unconfirmed[1])
        if not self._replaces_agent():
            return False
        self._snapshot(milestone=milestone, wait_s=DRAIN_TIMEOUT_S)
        return True

    def _drops_incomplete_snapshot(self) -> bool:
        """Stop expecting a checkpoint, and return True, if only some ranks have a snapshot of this step. Call on all ranks.

        The others would otherwise wait for a commit that cannot come.
        """
        has_snapshot = self._saved_step == self._counters.step
        try:
            answers = set(self._context.exchange.share(has_snapshot, bool))
        except ExchangeFailed:  # a rank has exited, and the agent fails the checkpoint with that rank's error
            if has_turned_off(self._context.exchange):  # that rank stays connected, so no outcome would come
                self._unconfirmed = None
                raise
            return False
        if len(answers) == 1:
            return False
        self._unconfirmed = None
        return True

    def _replaces_agent(self) -> bool:
        """Replace the agent and return True if any rank has lost it. Call on all ranks. An unresponsive agent is not replaced."""
        link = self._context.link
        with contextlib.suppress(ExchangeFailed):  # the launcher handles a rank that exited early; existing snapshots are unaffected
            if any(self._context.exchange.share(link.lost is not None and not link.is_silent, bool)):
                self._reattach()
                self._saved_step = -1
                return True
        return False

    def _attach_group(self) -> None:
        """After a regrouping, open a generation and get slots, unless that is done. Call on all ranks."""
        if self._journal.is_muted:
            self._reattach()
        if not (self._has_slots or self._journal.is_muted):
            self.reserve(0)
            self._has_slots = True

    def _reattach(self) -> None:
        """Start a new agent and generation. If that fails, continue training without saving for now."""
        try:
            self._plan = self._open_next().plan
        except (UnbrokenError, OSError) as error:
            warnings.warn(f"no agent could be started, nothing is saved for now: {error}", SaveWarning, stacklevel=4)
            self.protection.reject(self._counters.step, f"no agent could be started: {error}", STORAGE)
            return
        self._journal = self._journal.continued(self._context.link, self._plan)
        self._snapshots.move(self._context.link, self._plan.generation)
        position[1], self.memory.outline = self._plan.generation, None

    @unchanging()
    def _pieces(self, *, cautious: bool = False) -> list[Item]:
        items = [*self._context.pieces(self._counters), *self._context.facts()]
        return self._context.differences.as_stored(items, cautious=cautious)
