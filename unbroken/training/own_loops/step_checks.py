"""Check the steps of a script's or trainer's loop for faulty devices, NaN and spikes.

`OwnLoop` and its `StepQueue` call these methods, in this order:

    before_forward   starts to record the gradient norm, and to recompute operators (`verify`)
    judge            judges those operators, then applies the rules for NaN, spikes and divergence
    after_step       acts on differing replicas, a NaN in a snapshot, or a requested rollback
    before_commit    tests the devices, compares the replicas and scans the live state for NaN

The hardware comes first each time, so that no data is dropped for a faulty device. A check that
fails raises StepLost or GaveUp, because only a restart can rewind such a loop.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch

from unbroken.core.codec.losses import NO_LOSS
from unbroken.core.errors import StepLost
from unbroken.core.journal.corruption import SILENT_CORRUPTION
from unbroken.core.order.ledger import UNKNOWN_PART, UNKNOWN_UNIT
from unbroken.core.ports import COST_CLOCK
from unbroken.state.finite import first_poison
from unbroken.training.collectives.flags import Flags
from unbroken.training.collectives.together import as_connection_lost, as_step_lost
from unbroken.training.own_loops.check_budget import CheckBudget
from unbroken.training.own_loops.gradient_norm import GradientNorm
from unbroken.training.own_loops.joins import JoinWatcher
from unbroken.training.own_loops.operator_check import OperatorCheck
from unbroken.training.own_loops.own_anomalies import MAX_DROPPED, OwnAnomalies
from unbroken.training.own_loops.rank_step import RankStep
from unbroken.training.own_loops.safeguard import Safeguard, guarded
from unbroken.training.own_loops.spike_watch import StepValues
from unbroken.training.own_loops.step_report import StepTotal
from unbroken.training.progress import Applied
from unbroken.training.recomputed import batches_of
from unbroken.training.session.session import Session


class StepChecks:
    """Runs the checks of an external loop's step in their order.

    All ranks make the same calls, except for `before_forward` and `suspend`.

    Args:
        abandon: Makes sure that nothing of the live state is saved any more.
        is_state_guessed: The job runs under `--loops`, which has to guess what the state is.

    Attributes:
        budget: Pays for the optional checks: our own gradient norm, and the digests of `--loops`.
        may_check: Whether the step in progress gets the optional checks. It is equal on all ranks.
    """

    def __init__(
        self,
        session: Session,
        safeguard: Safeguard,
        joins: JoinWatcher,
        abandon: Callable[[], None],
        *,
        is_state_guessed: bool,
    ) -> None:
        self.safeguard = safeguard
        self._session = session
        self._joins = joins
        self._abandon = abandon
        self._live = session.context.live
        self._checks_nan = session.context.config.anomalies.nan != "ignore"
        with as_connection_lost("at the start,"):
            self._anomalies = OwnAnomalies(session, abandon, is_state_guessed=is_state_guessed)
        self._operators = OperatorCheck(session, self._anomalies.spikes.repeated_step)
        exchange = session.exchange
        self._device = exchange.device
        self.budget = CheckBudget(COST_CLOCK)
        self.may_check = True
        self._norm = GradientNorm(self._live.state, exchange.rank, exchange.world_size, self.budget)
        if self._anomalies.is_watching:
            self._norm.install()

    @property
    def can_wait(self) -> bool:
        """Whether the next steps may be quiet, and so be judged only at the next meeting."""
        context = self._session.context
        is_careful = self._completed < context.bad_steps.nan_scan_until
        return not (self._is_norm_needed or is_careful or context.config.verify)

    def is_affordable(self) -> bool:
        """Return this rank's vote on the next step's optional checks."""
        return self.budget.has_time_left()

    def before_forward(self, step: int) -> None:
        self._norm.begin(may_compute=self.may_check)
        self._operators.begin(step)

    def before_quiet_forward(self) -> None:
        """A quiet step has a norm only if the loop computes one."""
        self._norm.begin(may_compute=False)

    def take_norm(self) -> torch.Tensor | None:
        """Return this rank's gradient norm of the step, without waiting for the device."""
        return self._norm.take(self._device)

    def judge(self, applied: Applied, own: RankStep, total: StepTotal) -> None:
        """Check a step before it is counted and journalled."""
        self._require_intact(lambda: self._operators.end(self._completed + 1))
        self._operators.steer(total.flags.verify_ppm)
        self.judge_values(applied, own.own_loss, total)

    def pass_if_calm(self, steps: Sequence[Applied], totals: Sequence[StepTotal]) -> bool:
        """Check quiet steps together. If that returns False, `judge_values` must see each."""
        if "skipped" in [step.status for step in steps]:
            return False
        losses = [step.loss for step in steps if step.loss_bits != NO_LOSS]
        norms = [total.norm for total in totals if total.norm is not None]
        last = steps[-1]
        loss = None if last.loss_bits == NO_LOSS else last.loss
        values = StepValues(UNKNOWN_PART, last.num_samples, loss, totals[-1].norm)
        return self._anomalies.take_if_calm(losses, norms, values)

    def judge_values(
        self, applied: Applied, own_loss: Callable[[], float], total: StepTotal
    ) -> None:
        """Check a step's loss and gradient norm, which is all that is left of a quiet step."""
        loss = None if applied.loss_bits == NO_LOSS else applied.loss
        if applied.status != "applied":
            self._anomalies.dropped(loss, own_loss)
            return
        # With loss scaling, an infinite norm comes from a dropped update in this step: no spike.
        parts = self._live.state.parts
        has_overflowed = total.norm == math.inf and (parts.scaler is not None or parts.engines)
        norm = None if has_overflowed else total.norm
        batches = UNKNOWN_PART if UNKNOWN_UNIT in total.units else batches_of(total.units)
        values = StepValues(batches, applied.num_samples, loss, norm)
        self._anomalies.judge(values, own_loss)

    def after_step(self, flags: Flags) -> None:
        """Act on what the step's flags say about earlier states."""
        self.may_check = self._is_norm_needed or not (flags.steps_short or flags.checks_deferred)
        self._require_intact(lambda: self._session.checkpointer.integrity.check_flags(flags))
        if self._checks_nan and flags.poisoned:
            self._anomalies.poisoned()
        if flags.distrusted:
            self._anomalies.distrusted(flags.distrusted)

    def before_commit(self, *, last: bool) -> None:
        """Check the live state before the last snapshot, or one that the script waits for.

        For any other snapshot, the next step's flags carry the results of these checks.
        """
        session = self._session
        is_final = last and session.can_store()
        if not self._completed:
            return
        if is_final:
            self._require_intact(lambda: self._operators.conclude(self._completed))
            self._require_intact(session.checkpointer.integrity.check_live_state)
        must_scan = self._checks_nan and (is_final or session.checkpointer.must_wait)
        if must_scan and (found := first_poison(self._live.pieces(session.counters))):
            self._anomalies.found_alone(found)

    def suspend(self) -> None:
        """Stop recomputing operators, because this step will not be judged."""
        self._operators.stop()

    def close(self) -> None:
        self._norm.close()
        self.suspend()

    # What only some drivers can see

    @guarded
    def on_any_shard(self, found: bool) -> bool:
        """Return True if `found` is true for any rank's shard, as when its weights have changed.

        Call on all ranks. Replicas need no collective.
        """
        if not self._live.state.is_sharded or self._joins.is_inside:
            return found
        with as_connection_lost(f"in step {self._completed + 1},"):
            return any(self._session.exchange.share(found, bool))

    @guarded
    def report_unprotected(self, reason: str, remedy: str) -> None:
        """Report that the work in progress cannot be saved.

        Raises GaveUp if the run must stop then.
        """
        protection = self._session.checkpointer.protection
        protection.reject(self._completed + 1, reason, remedy)
        protection.stop_if_asked()

    def restart_from(self, step: int, reason: str) -> NoReturn:
        """Discard the later steps, and raise StepLost. Call on all ranks."""
        with as_step_lost(f"the run could not go back to step {step}"):
            self._anomalies.restart_from(self._completed, step, reason, discards=True)

    @guarded
    def expect_differences(self) -> None:
        """Save each rank's weights from now on, because the loop updates them with unreduced
        gradients. Call on all ranks.
        """
        with as_connection_lost(f"in step {self._completed + 1},"):
            self._session.checkpointer.integrity.expect_differences()

    @guarded
    def keeps_overflowing(self, losses: Sequence[Any]) -> None:
        """Report that a GradScaler has dropped `MAX_DROPPED` updates inside this step, with this
        rank's losses. Call on all ranks.
        """
        if not self._joins.is_inside:
            num_bad = sum(not math.isfinite(float(loss)) for loss in losses)
            self._anomalies.trace_dropped(self._completed + 1, is_suspect=num_bad >= MAX_DROPPED)

    @property
    def _is_norm_needed(self) -> bool:
        """The user has asked for the watch, or a spike is being repeated."""
        return self._session.context.config.is_watch_set or self._anomalies.spikes.repeated_step > 0

    @property
    def _completed(self) -> int:
        return self._session.counters.step

    def _require_intact(self, finds_corruption: Callable[[], bool]) -> None:
        """After a corruption, discard the suspect snapshots and raise StepLost, because only a
        restart can rewind the loop.
        """
        with as_step_lost(f"the replicas could not be compared after step {self._completed}"):
            if not finds_corruption():
                return
        self._abandon()
        self._session.leave_corruption()
        step = self._session.generation.plan.step
        raise StepLost(
            f"{SILENT_CORRUPTION} was detected. A restart resumes from the verified step {step}"
        )
