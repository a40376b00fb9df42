"""Apply the rules for NaN, spikes and divergence to a loop that belongs to the script or a
framework.

`StepChecks` passes each step's loss here. Such a loop has applied its update before the loss is
known, and only a restart can rewind it. So the ranks record which steps to leave out, roll the run
back, and exit.

A non-finite loss may come from the gradient of an earlier step. Unless the state before the step is
known to be finite, the next start therefore repeats the steps, scans the state for NaN after each,
and finds the first bad one. Without permission to skip it, that step fails like any other: the
launcher repeats it, then moves its rank, and only then stops.

Terms in this module:

- A *poisoned* state has a NaN or an infinity.
- A *dropped* update is one that a loss scaler or ZeRO has not applied, after an overflow.
- A *refusal* is the reason why a step may not be skipped, or "" if it may.
- `own_loss` returns this rank's loss instead of the mean over all ranks.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import Any, NoReturn

import torch

from unbroken.core.errors import GaveUp, NoCheckpoint, StepLost
from unbroken.core.journal.spikes import SpikeRecord
from unbroken.core.log import logger
from unbroken.core.restarts.bad_steps import MAX_RANKS, Skip, num_before
from unbroken.diagnosis.ranks import name_ranks
from unbroken.training.anomalies import Spike, Watch, divergence_rule, judge, window_of
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.together import as_step_lost, on_rank_0
from unbroken.training.own_loops.spike_watch import MAX_VALUE, SpikeWatch, StepValues
from unbroken.training.session.rollback import (
    DISTRUSTED,
    KEEP_MORE,
    find_poison,
    roll_back,
    try_elsewhere,
)
from unbroken.training.session.session import Session
from unbroken.worker.link import Ask, Blamed, Skippable, tell

MAX_DROPPED = 8
"""After this many dropped updates in a row with a non-finite loss on the same few ranks, their
devices are suspected.
"""


class OwnAnomalies:
    """Rolls an external loop back after a NaN, a spike or a divergence, as its rules say.

    All ranks make the same calls and reach the same decisions, except in `found_alone`.

    Args:
        abandon: Makes sure that nothing of the live state is saved any more.
        is_state_guessed: The job runs under `--loops`, which has to guess what the state is.
    """

    def __init__(
        self, session: Session, abandon: Callable[[], None], *, is_state_guessed: bool
    ) -> None:
        self._session = session
        self._context = session.context
        self._abandon = abandon
        self._rules = session.context.config.anomalies
        self._bad_steps = session.context.bad_steps
        self._dropped_step = -1
        self._num_dropped = 0
        self._is_always_own = True
        self.is_watching = self._rules.watch != "off" and self._rules.nan != "ignore"
        self.spikes = SpikeWatch(session, is_state_guessed=is_state_guessed)
        self._unsaved_watch = Watch()
        """The loss history for a divergence that is only reported.

        It stays out of the checkpoints, because reporting must not change the state root.
        """

    def judge(self, values: StepValues, own_loss: Callable[[], float]) -> None:
        """Check a step that has just been applied, before it is journalled.

        Raises StepLost to leave it out, or GaveUp.
        """
        step = self._session.counters.step + 1
        loss = values.loss
        # In a search for the first bad step, the state before this one was scanned and is finite.
        is_careful = step <= self._bad_steps.nan_scan_until
        is_finite = loss is None or math.isfinite(loss)
        try:
            if not is_finite:
                # A GradScaler drops such an update by itself.
                if self._context.live.state.parts.scaler is not None:
                    self.dropped(loss, own_loss)
                elif self._skips_nan or (self._rules.nan == "skip" and find_poison(self._session)):
                    # Unless steps may be skipped, the state must be poisoned too: a batch without
                    # labels has a NaN loss, but leaves the state finite.
                    self._leave_out(
                        step,
                        f"the loss is {loss}",
                        is_proven=is_careful,
                        is_suspect=not math.isfinite(own_loss()),
                    )
            else:
                self._judge_curve(step, values, own_loss)
            if is_careful and (found := find_poison(self._session)):
                self._leave_out(
                    step, f"its update makes the state non-finite: {found}", is_proven=True
                )
        except ExchangeFailed as error:  # like `as_step_lost`, in fewer calls
            raise StepLost(f"step {step} could not be checked: {error}") from error

    def take_if_calm(self, losses: list[float], norms: list[float], last: StepValues) -> bool:
        """Record several applied steps and return True, if no rule can concern any of them.

        Otherwise `judge` must see them one by one.
        """
        rules = self._rules
        # These two rules keep a history in the checkpoints, and must see each step.
        has_own_rules = rules.spike is not None or rules.divergence == "rollback"
        are_finite = sum(map(abs, losses + norms)) < MAX_VALUE
        if has_own_rules or not are_finite:
            return False
        if not self.is_watching:
            return True
        watch = self._unsaved_watch
        if not (watch.is_usual(losses) and self.spikes.take_if_calm(losses, norms, last)):
            return False
        watch.add_usual(losses)
        return True

    def dropped(self, loss: float | None, own_loss: Callable[[], float]) -> None:
        """Check a step whose update a loss scaler or ZeRO has dropped.

        The state stays finite, so nothing else would notice a device that keeps computing NaN.
        """
        step = self._session.counters.step + 1
        if loss is None or math.isfinite(loss):
            return
        if step != self._dropped_step + 1:
            self._num_dropped = 0
            self._is_always_own = True
        self._dropped_step = step
        self._num_dropped += 1
        self._is_always_own &= not math.isfinite(own_loss())
        if self._num_dropped == MAX_DROPPED:
            self.trace_dropped(step - MAX_DROPPED + 1, is_suspect=self._is_always_own)

    def trace_dropped(self, first: int, *, is_suspect: bool) -> None:
        """Go back to before step `first` and fail, if at most half of the ranks are suspects.

        `is_suspect` means that this rank's loss has been non-finite in all dropped updates.
        """
        step, exchange = self._session.counters.step + 1, self._context.exchange
        if self._rules.nan == "ignore":
            return
        with as_step_lost(f"step {step} could not be checked"):
            num_suspects = sum(exchange.share(is_suspect, bool))
            is_singled_out = 0 < num_suspects <= exchange.world_size / 2
            if not is_singled_out or not self._may_be_hardware(first):
                return
            reason = (
                f"the loss has not been finite on this rank for {MAX_DROPPED} updates, which were "
                "dropped"
            )
            # Without an older checkpoint they stay dropped, as they would without us.
            with contextlib.suppress(GaveUp):
                self._go_back(step, first - 1, reason)
            if is_suspect:
                # If it follows the data, the launcher lets the engine drop these updates.
                tell(Skippable(first))
            try_elsewhere(self._session, first, reason, is_suspect=is_suspect)

    def poisoned(self) -> NoReturn:
        """Handle the agent's report that an earlier state was not finite.

        A step's flags only say that some rank has got a report, so the ranks share it first.
        """
        link = self._context.connections.link
        with as_step_lost("the run could not go back"):
            heard = self._context.exchange.share((link.poisoned_step, link.poison), tuple[int, str])
        step, why = min(report for report in heard if report[0])
        if self._rules.nan != "skip":
            self._give_up(why + self._saved_since(step), self._bad_steps.refusal(step))
        with as_step_lost(f"the run could not go back from step {step}"):
            self._leave_out(step, why, is_proven=False)

    def distrusted(self, first: int) -> NoReturn:
        """Discard the steps from `first` on, because steering has asked for a rollback.

        If no checkpoint is that old, discard those since the newest snapshot.
        """
        step = self._session.counters.step
        with as_step_lost(f"the run could not go back from step {step}"):
            try:
                self.restart_from(step, first - 1, DISTRUSTED)
            except GaveUp:
                self.restart_from(step, step, DISTRUSTED)

    def found_alone(self, why: str) -> NoReturn:
        """Handle a non-finite state at a boundary, which other ranks may not have seen."""
        step = self._session.counters.step
        refusal = self._bad_steps.refusal(step)
        why += self._saved_since(step)
        if (
            (refusal and not _can_repeat())
            or self._rules.nan != "skip"
            or step <= self._bad_steps.nan_scan_until
        ):
            self._give_up(why, refusal)
        self._abandon()
        self._bad_steps.request_nan_scan(step)
        raise StepLost(f"step {step}: {why}. A restart looks for the step that causes it")

    @property
    def _skips_nan(self) -> bool:
        return self._rules.nan == "skip" and self._context.config.skip_bad_steps > 0

    def _judge_curve(self, step: int, values: StepValues, own_loss: Callable[[], float]) -> None:
        """Apply the rules for spikes and divergence.

        The hardware is ruled out before any data is dropped.
        """
        rules = self._rules
        watch = self._session.counters.watch
        action, reason = judge(values.loss, watch.losses, rules)
        drops_data = action in ("skip", "rollback")
        if self.is_watching and (
            spike := self.spikes.judge(step, values, own_loss, reason if drops_data else "")
        ):
            self.restart_from(step, step - 1, f"{spike.reason}, so the step is repeated")
        if values.loss is None:
            return
        if rules.spike is not None:
            if drops_data:
                self._drop(step, rules.spike, reason)
            if action == "warn" and not self.spikes.has_reported(step):
                self.spikes.report(SpikeRecord(step=step, reason=reason))
            watch.applied(values.loss, rules.spike)
        if rules.divergence == "rollback":
            if reason := watch.diverges(values.loss, rules.patience):
                self._drop(step, divergence_rule(rules), reason)
        elif self.is_watching and (
            reason := self._unsaved_watch.diverges(values.loss, rules.patience)
        ):
            self.spikes.report(
                SpikeRecord(
                    step=step,
                    reason=f"{reason} (UNBROKEN_ANOMALIES=divergence=rollback would go back)",
                )
            )

    def restart_from(
        self, seen: int, at_most: int, reason: str, *, discards: bool = False
    ) -> NoReturn:
        """Exit, so that a restart resumes from step `at_most` or earlier.

        `seen` is the step in which the problem has shown. `discards` means that the later steps
        were wrong, so their repeats may differ.
        """
        base = self._go_back(seen, at_most, reason, discards=discards)
        # Without the step, the launcher would mistake several rollbacks to one snapshot for one
        # step that keeps failing.
        tell(Blamed(seen))
        # A barrier, because the launcher may end this process as soon as a peer exits.
        self._context.exchange.share(None, None)
        # With a cause, no traceback is printed.
        raise StepLost(
            f"step {seen}: {reason}. A restart resumes from step {base}"
        ) from FloatingPointError(reason)

    def _drop(self, step: int, rule: Spike, reason: str) -> NoReturn:
        """Go back, and restart without the step or the window of steps that `rule` leaves out."""
        skips = self._bad_steps.skips
        first = last = step
        if rule.action == "rollback":
            first, last, _ = window_of(
                step, rule, [(skip.first, skip.last) for skip in skips if skip.last < step], reason
            )
        most = self._rules.max_rollbacks if rule.action == "rollback" else self._rules.max_skipped
        if num_before(skips, first) >= most:
            self._give_up(reason, f"{most} spikes right before it were left out already")
        self._go_back(step, first - 1, reason)
        self._restart_without(
            Skip(first=first, last=last, reason=f"step {step}: {reason}", is_spike=True)
        )

    def _leave_out(
        self, step: int, reason: str, *, is_proven: bool, is_suspect: bool = True
    ) -> NoReturn:
        """Go back and exit, because this step's loss or state is not finite. The next start:

        - repeats the step, if it may not be skipped or if a device may be to blame;
        - looks for an earlier cause, if the state before the step may have been poisoned already;
        - otherwise skips the step.

        Args:
            is_proven: The state before the step is known to be finite.
            is_suspect: This rank may be the origin, as when its own loss is not finite.
        """
        exchange = self._context.exchange
        ranks = [rank for rank, suspects in enumerate(exchange.share(is_suspect, bool)) if suspects]
        if refusal := self._bad_steps.refusal(step):
            self._repeat(step, reason, ranks, refusal, is_proven=is_proven)
        if self._go_back(step, step - 1, reason) == step - 1 or is_proven:
            if self._may_be_hardware(step):
                is_suspect = is_suspect or not ranks
                if is_suspect:
                    self._bad_steps.record_data_error(step, f"FloatingPointError: {reason}")
                try_elsewhere(self._session, step, reason, is_suspect=is_suspect)
            self._restart_without(
                Skip(first=step, last=step, reason=reason, ranks=tuple(ranks[:MAX_RANKS]))
            )
        self._look_for_cause(step, reason)

    def _repeat(
        self, step: int, reason: str, ranks: list[int], refusal: str, *, is_proven: bool
    ) -> NoReturn:
        """Go back and fail, because the step may not be skipped. `ranks` are the suspects."""
        exchange = self._context.exchange
        is_singled_out = 0 < len(ranks) < exchange.world_size
        if is_singled_out:
            reason += f" on {name_ranks(ranks)}"
        if not all(exchange.share(_can_repeat(), bool)):
            self._give_up(
                f"NaN or infinity in step {step}: {reason}{self._saved_since(step)}", refusal
            )
        base = self._go_back(step, step - 1, reason)
        is_cause = base == step - 1 or is_proven or is_singled_out
        if exchange.rank == 0:
            saved = self._saved_since(step if is_cause else base + 1)
            logger.warning(
                f"step {step}: {reason}. The run goes back to step {base} and tries again{saved}."
            )
        if not is_cause:
            self._look_for_cause(step, reason)
        tell(Blamed(step))
        try_elsewhere(self._session, step, reason, is_suspect=exchange.rank in ranks or not ranks)

    def _look_for_cause(self, step: int, reason: str) -> NoReturn:
        """Exit, so that the next start scans the state after each step up to this one."""
        on_rank_0(self._context.exchange, lambda: self._bad_steps.request_nan_scan(step))
        raise StepLost(f"step {step}: {reason}. A restart looks for the step that causes it")

    def _saved_since(self, first: int) -> str:
        """Return a further sentence that names the trainer's checkpoints from this step on,
        or "".
        """
        steps = sorted({step for step in self._session.checkpointer.trainer_saves if step >= first})
        if not steps:
            return ""
        return (
            f". What the trainer has saved at step {', '.join(map(str, steps))} may not be finite"
        )

    def _may_be_hardware(self, step: int) -> bool:
        exchange = self._context.exchange
        answer = on_rank_0(exchange, lambda: self._bad_steps.may_be_hardware(step))
        return bool(exchange.share(answer, bool | None)[0])

    def _restart_without(self, skip: Skip) -> NoReturn:
        on_rank_0(self._context.exchange, lambda: self._bad_steps.skip(skip))
        raise StepLost(f"step {skip.first} is left out after a restart: {skip.reason}")

    def _go_back(self, seen: int, at_most: int, reason: str, *, discards: bool = False) -> int:
        """Make the newest finite state up to step `at_most` the one that a restart resumes from.

        Returns its step.
        """
        self._abandon()
        self._session.checkpointer.give_up_snapshots()
        try:
            return roll_back(self._session, seen, at_most, reason, scans=True, discards=discards)
        except NoCheckpoint as error:
            raise GaveUp(f"step {seen}: {reason}; {error}. {KEEP_MORE}") from error

    def _give_up(self, why: str, refusal: str) -> NoReturn:
        self._abandon()
        advice = (
            f'{refusal}, and anomalies="ignore" would continue'
            if refusal
            else 'anomalies="ignore" would continue'
        )
        raise GaveUp(
            f"after step {self._session.counters.step}: {why}. The newest checkpoint is from "
            f"before it; {advice}"
        )


def _can_repeat() -> bool:
    """Return True under our launcher, which bounds the repeats."""
    return tell(Ask()) is not None


class Overflows:
    """Notices a GradScaler that drops update after update.

    To `follow`, that looks like one step whose gradients keep accumulating.
    """

    def __init__(self, scaler: Any) -> None:
        self._scaler = (
            scaler if isinstance(scaler, torch.amp.GradScaler) and scaler.is_enabled() else None
        )
        self._scale: Any = None
        self.updated()

    def updated(self) -> None:
        """Remember the scale, without waiting for the device."""
        if self._scaler is not None:
            scale = self._scaler._scale
            self._scale = self._scaler.get_scale() if scale is None else scale.clone()

    def is_lasting(self, iterations: int, usual: int | None) -> bool:
        """Return True once, on all ranks, when `MAX_DROPPED` updates have been dropped.

        Each dropped update multiplies the scale by the backoff factor. Reading the scale waits for
        the device, so it is not read until the step has had its `usual` number of iterations.
        """
        if self._scaler is None or self._scale is None or iterations < max(MAX_DROPPED, usual or 0):
            return False
        if (
            self._scaler.get_scale()
            > float(self._scale) * self._scaler.get_backoff_factor() ** MAX_DROPPED
        ):
            return False
        self._scale = None
        return True
