"""The way of an external loop's step into the journal: send its report, read all ranks' total, have
it judged, and count it.

Reading waits for the device. Short steps therefore only send, and are read together about once a
second. Their boundaries do nothing. Every step still has its collective, so a rank can catch up
alone, as when its script asks for the loss.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import NamedTuple

from unbroken.core.codec.losses import loss_bits
from unbroken.core.ports import failpoint
from unbroken.training.collectives.flags import Flags
from unbroken.training.collectives.together import as_connection_lost
from unbroken.training.own_loops.loop_state import LoopState
from unbroken.training.own_loops.rank_step import RankStep
from unbroken.training.own_loops.step_checks import StepChecks
from unbroken.training.own_loops.step_report import ReportGatherer, StepTotal, add_reports
from unbroken.training.progress import Applied
from unbroken.training.session.session import Session
from unbroken.training.snapshots.decision import idle_flags, unread_steps


class SentStep(NamedTuple):
    """A step whose total has not been read."""

    own: RankStep
    read: Callable[[], StepTotal]
    ended_s: float


class StepQueue:
    """All ranks call `record` and `defer` for the same steps.

    Attributes:
        flags: Those of all ranks, for the last step's boundary.
        unread: The deferred steps, oldest first.
    """

    def __init__(self, session: Session, state: LoopState, checks: StepChecks) -> None:
        self.flags = Flags()
        self.unread: deque[SentStep] = deque()
        self._session = session
        self._state = state
        self._checks = checks
        self._now = session.context.settings.clock.monotonic
        self._num_deferrable = 0
        self._loss = float("nan")
        world_size = session.exchange.world_size
        # A run without this option always gathers, so that its journals stay comparable.
        is_small = world_size <= session.generation.plan.options.get("gathered_ranks", world_size)
        self._gatherer = ReportGatherer() if is_small else None

    @property
    def may_defer(self) -> bool:
        """Whether the step in progress need not be read. Equal on all ranks."""
        return self._num_deferrable > 0 and self._checks.can_wait and self._state.buffers is None

    @property
    def loss(self) -> float:
        """That of the last step, or NaN."""
        if not self.unread:
            return self._loss
        return self._applied(self._read(self.unread[-1].read), is_uneven=False).loss

    def defer(self, step: RankStep) -> None:
        """Send a step's report, and wait for nothing."""
        self._num_deferrable -= 1
        self.flags = idle_flags(self.flags)
        read = self._send(step, self.flags, is_read_later=True)
        self.unread.append(SentStep(step, read, self._now()))

    def catch_up(self, *, judges: bool = True) -> None:
        """Journal the deferred steps.

        A loop that has ended can no longer act on a judgement, and passes `judges=False`.
        """
        while self.unread:
            step, read, ended_s = self.unread.popleft()
            total = self._read(read)
            applied = self._applied(total, is_uneven=False)
            if judges:
                self._checks.judge(applied, step, total)
            self._session.journal.flush_metrics()
            self._count(applied, step, ended_s)

    def record(self, step: RankStep, *, is_uneven: bool = False) -> None:
        """Journal a step with those before it, and learn the flags for its boundary."""
        session = self._session
        if self.unread:
            self.catch_up()
            session.journal.flush_metrics()
        flags = session.checkpointer.flags(session.stop.requested)
        total = self._read(self._send(step, flags, is_read_later=False))
        with self._connected():
            if total.wrote_buffers and self._state.buffers is not None:
                self._state.buffers.settle()
            self._state.check_restore()
        self.flags = total.flags
        self._num_deferrable = unread_steps(total.flags)

        applied = self._applied(total, is_uneven=is_uneven)
        if not is_uneven:
            self._checks.judge(applied, step, total)
        self._count(applied, step, self._now())

    def _send(
        self, step: RankStep, flags: Flags, *, is_read_later: bool
    ) -> Callable[[], StepTotal]:
        exchange = self._session.exchange
        buffers = self._state.buffers
        wrote_buffers = buffers is not None and buffers.were_written()
        report, losses = step.report(exchange.device, flags, wrote_buffers=wrote_buffers)
        failpoint("step.reduce")
        with self._connected():
            if self._gatherer is None:
                return add_reports(exchange, report, losses, step.norm)
            return self._gatherer(exchange, report, losses, step.norm, is_read_later=is_read_later)

    def _read(self, read: Callable[[], StepTotal]) -> StepTotal:
        with self._connected():
            return self._session.context.meter.leave_out(read)

    def _connected(self) -> AbstractContextManager[None]:
        step = self._session.counters.step + len(self.unread) + 1
        return as_connection_lost(f"step {step} was applied, but")

    def _count(self, applied: Applied, step: RankStep, ended_s: float) -> None:
        checkpointer = self._session.checkpointer
        self._loss = applied.loss
        self._session.counters.advance(applied)
        checkpointer.stepped(0, applied, ended_s)
        checkpointer.log(step.metrics)

    def _applied(self, total: StepTotal, *, is_uneven: bool) -> Applied:
        """Return the step's journal entry.

        The loss is the mean over all ranks that can have one.
        """
        is_divided = self._state.has_stages or self._state.parts.divider is not None
        has_ranks_without_loss = is_uneven or is_divided
        needed = 1 if has_ranks_without_loss else self._session.exchange.world_size
        loss = total.loss_sum / total.num_losses if total.num_losses >= needed else None
        return Applied(
            loss=float("nan") if loss is None else loss,
            loss_bits=loss_bits(loss),
            status="skipped" if total.skipped else "applied",
            num_samples=total.samples // self._state.ranks_per_batch,
            units=total.units,
            reason=self._session.context.bad_steps.reason(self._session.counters.step + 1),
        )
