"""Journal the steps that `OwnLoop` has finished.

For each step, the ranks' reports are combined, `StepChecks` judges the total, and it is counted.

    meeting | quiet | quiet | ... | meeting

The ranks talk only at a *meeting*, whose flags also say how many *quiet* steps follow. A quiet step
keeps its loss and its number of samples, and its boundary does nothing. Long steps always meet.
Quiet steps that take much longer than planned end early; see `overdue_meeting`.

A step is also quiet if DDP has not finished reducing its gradients, as when one rank's batch has
not used a parameter. The other ranks still wait in their backward pass, and would never come to a
meeting. So this rank goes on to its next forward pass, where torch names the cause. No error is
raised here, because torch raises none after the last step of a training.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from itertools import count, pairwise
from typing import Any, TypeVar

from msgspec.structs import replace

from unbroken.agent.heartbeat import Phase
from unbroken.core.codec.losses import all_loss_bits
from unbroken.core.interpreter.meter import unmetered
from unbroken.core.ports import failpoint
from unbroken.training.collectives.flags import Flags
from unbroken.training.collectives.together import as_connection_lost
from unbroken.training.own_loops.loop_state import LoopState
from unbroken.training.own_loops.overdue_meeting import OverdueMeeting
from unbroken.training.own_loops.quiet_steps import QuietStep, add_quiet_steps, gather_quiet_steps
from unbroken.training.own_loops.rank_step import RankStep
from unbroken.training.own_loops.step_checks import StepChecks
from unbroken.training.own_loops.step_report import ReportGatherer, StepTotal, add_reports
from unbroken.training.progress import Applied
from unbroken.training.session.interval_tuner import MAX_QUIET_S
from unbroken.training.session.session import Session
from unbroken.training.snapshots.decision import num_quiet_steps, quiet_flags

T = TypeVar("T")

OVERDUE_S = 2 * MAX_QUIET_S
"""If quiet steps go on for this long after a meeting, the next meeting is brought forward."""


class StepQueue:
    """The steps that a rank has finished since the last meeting, on their way into the journal.

    All ranks call `record`, `keep` and `catch_up` for the same steps.

    Attributes:
        flags: The combined flags of all ranks, which decide what the last step's boundary does.
        quiet: The quiet steps since the last meeting, oldest first.
        num_quiet: How many further steps are quiet, from the one in progress on. It is equal on all
            ranks.
        sends_each_step: A quiet step sends its report too, and waits for nothing. A script with
            `Controls` needs that, because one rank alone may ask for `loss` or leave the loop.
        is_held_back: DDP has not finished reducing the last step, so peers may be blocked.
    """

    def __init__(self, session: Session, state: LoopState, checks: StepChecks) -> None:
        self.flags = Flags()
        self.quiet: list[QuietStep] = []
        self.num_quiet = 0
        self.sends_each_step = False
        self.is_held_back = False
        self._session = session
        self._state = state
        self._checks = checks
        self._now = session.context.settings.clock.monotonic
        self._device = session.exchange.device
        self._bad_steps = session.context.bad_steps
        self._loss = float("nan")
        self._met_s = 0.0
        self._overdue: OverdueMeeting | None = None
        world_size = session.exchange.world_size
        self._is_divided = state.has_stages or state.parts.divider is not None
        self._world_size = world_size
        # The ranks outside a smaller group would not be blocked, and would hold the meeting.
        self._reducers = [
            ddp
            for ddp in state.reducers
            if hasattr(ddp, "reducer") and ddp.process_group.size() == world_size
        ]
        # A run without this option always gathers, so that its journals stay comparable.
        is_small = world_size <= session.generation.plan.options.get("gathered_ranks", world_size)
        self._gatherer = ReportGatherer() if is_small else None

    @property
    def loss(self) -> float:
        """The loss of the last step, or NaN. Without `sends_each_step`, the last meeting's."""
        if self.is_held_back:
            own = self.quiet[-1]
            return own.own_loss() if own.losses is not None or own.read_losses else math.nan
        read = self.quiet[-1].read if self.quiet else None
        if read is None:
            return self._loss
        return self._applied([self._read(read)], is_uneven=False)[0].loss

    def hold_back_if_unreduced(self, step: RankStep) -> bool:
        """Keep a step without any collective, and return True, if DDP has not finished reducing it.

        The next step is then a meeting, if the script gets that far.
        """
        reduced = list(filter(_has_finished, self._reducers))
        is_still_due = self.is_held_back and step.skipped  # it has had no forward pass
        if len(reduced) == len(self._reducers) and not is_still_due:
            return False
        self._reducers = reduced  # the others can make no further step
        if not self.quiet:
            self.flags = quiet_flags(self.flags)
        kept = QuietStep.of(step, self._device, self._now())
        if self.sends_each_step:
            send = partial(self._send, step, self.flags, is_read_later=True)
            # `send` returns the function that reads the total.
            kept.read = lambda: send()()  # noqa: PLW0108  (it must not send now)
        self.quiet.append(kept)
        self.num_quiet = 0
        self.is_held_back = True
        return True

    def keep(self, step: RankStep) -> None:
        """Keep a quiet step for the next meeting."""
        if not self.quiet:
            self.flags = quiet_flags(self.flags)
        self.num_quiet -= 1
        kept = QuietStep.of(step, self._device, self._now())
        if self.sends_each_step:
            kept.read = self._send(step, self.flags, is_read_later=True)
        self.quiet.append(kept)
        if self.num_quiet and kept.ended_s - self._met_s > OVERDUE_S:
            self._bring_meeting_forward()

    def _bring_meeting_forward(self) -> None:
        session = self._session
        last_meeting = session.counters.step
        step = last_meeting + len(self.quiet)
        if self._overdue is None:
            self._overdue = OverdueMeeting(session.exchange.store, self._world_size, last_meeting)
        with session.heartbeat.within(Phase.COLLECTIVE):
            meeting = self._overdue.after(step)
        if meeting is not None:
            self.num_quiet = min(self.num_quiet, meeting - step - 1)

    def catch_up(self, *, judges: bool = True) -> None:
        """Journal the quiet steps, and make the next step a meeting.

        A loop that has ended can no longer act on a judgement, and passes `judges=False`.
        """
        if not self.quiet:
            return
        self.num_quiet = 0
        self.is_held_back = False
        totals = self._read(self._combine_quiet_steps)
        steps = self._applied(totals, is_uneven=False)
        journal = self._session.journal
        journal.flush_metrics()
        with journal.in_one_message():
            if not judges or self._checks.pass_if_calm(steps, totals):
                self._count_quiet(steps)
                return
            for applied, total in zip(steps, totals, strict=True):
                self._checks.judge_values(applied, self.quiet[0].own_loss, total)
                self._count_quiet([applied])

    def record(self, step: RankStep, *, is_uneven: bool = False) -> None:
        """Hold a meeting: journal a step with those before it, and learn its boundary's flags."""
        session = self._session
        self.catch_up()
        flags = session.checkpointer.flags(session.stop.requested)
        flags = replace(flags, checks_deferred=not self._checks.is_affordable())
        total = self._read(self._send(step, flags, is_read_later=False))
        with self._connected():
            self._state.check_restore()
        self.flags = total.flags
        self.num_quiet = 0

        (applied,) = self._applied([total], is_uneven=is_uneven)
        if not is_uneven:
            self._checks.judge(applied, step, total)
        self._loss = applied.loss
        session.counters.advance(applied)
        self._met_s = self._now()
        self._overdue = None
        session.checkpointer.stepped(0, applied, self._met_s)
        session.checkpointer.log(step.metrics)
        if self._checks.can_wait:
            self.num_quiet = num_quiet_steps(total.flags)

    def _count_quiet(self, steps: list[Applied]) -> None:
        """Count and journal the oldest quiet steps.

        A step's metrics must follow it at once, so the steps go in batches that end at such a step.
        """
        session = self._session
        kept = self.quiet[: len(steps)]
        ends = [number for number, step in enumerate(kept, 1) if step.metrics]
        for start, end in pairwise(sorted({0, *ends, len(steps)})):
            del self.quiet[: end - start]
            for applied in steps[start:end]:
                session.counters.advance(applied)
            ends_s = [step.ended_s for step in kept[start:end]]
            session.checkpointer.stepped_quietly(steps[start:end], ends_s)
            if metrics := kept[end - 1].metrics:
                session.journal.log(metrics)
                session.journal.flush_metrics()
        self._loss = steps[-1].loss

    def _combine_quiet_steps(self) -> list[StepTotal]:
        if reads := [step.read for step in self.quiet if step.read is not None]:
            return [read() for read in reads]
        combine = add_quiet_steps if self._gatherer is None else gather_quiet_steps
        return combine(self._session.exchange, self.quiet)

    def _send(
        self, step: RankStep, flags: Flags, *, is_read_later: bool
    ) -> Callable[[], StepTotal]:
        """Start the collective for a step's report. Returns the function that reads the total."""
        exchange = self._session.exchange
        report, losses = step.report(exchange.device, flags)
        failpoint("step.reduce")
        with self._connected():
            if self._gatherer is None:
                return add_reports(exchange, report, losses, step.norm)
            return self._gatherer(exchange, report, losses, step.norm, is_read_later=is_read_later)

    def _read(self, read: Callable[[], T]) -> T:
        with self._connected():
            return _wait_for(read) if self._device.type != "cpu" else read()

    def _connected(self) -> AbstractContextManager[None]:
        step = self._session.counters.step + len(self.quiet) + 1
        return as_connection_lost(f"step {step} was applied, but")

    def _applied(self, totals: list[StepTotal], *, is_uneven: bool) -> list[Applied]:
        """Return the journal's entries for the next steps that it counts.

        A loss is the mean over all ranks that can have one.
        """
        # In a pipeline or a `Join` block, only some ranks have a loss.
        needed = 1 if is_uneven or self._is_divided else self._world_size
        losses = [
            total.loss_sum / total.num_losses if total.num_losses >= needed else None
            for total in totals
        ]
        first = self._session.counters.step + 1
        return [
            Applied(
                loss=math.nan if loss is None else loss,
                loss_bits=bits,
                status="skipped" if total.skipped else "applied",
                num_samples=total.samples // self._state.ranks_per_batch,
                units=total.units,
                reason=self._bad_steps.reason(step) if total.skipped else "",
            )
            for step, total, loss, bits in zip(count(first), totals, losses, all_loss_bits(losses))
        ]


def _has_finished(ddp: Any) -> bool:
    try:
        ddp._check_reducer_finalized()
    except RuntimeError:
        return False
    return True


@unmetered
def _wait_for(read: Callable[[], T]) -> T:
    """Wait for the device without charging our budget, because the script would soon wait too.

    The meter would count the CPU time in which the device's driver spins.
    """
    return read()
