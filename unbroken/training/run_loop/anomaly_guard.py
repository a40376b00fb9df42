"""Decide whether a step may be applied, and roll back when the state has become non-finite
("poisoned").

All ranks see a bad loss before the update, and skip the step. A bad gradient with a finite loss, or
an update that overflows, is detected at the next loss or by the agent before it commits a snapshot.
All ranks then roll back and do a *careful* replay up to the point of detection, checking the
gradients before each update and the state after it. This finds and skips the responsible step, with
the same result as immediate detection.

A *window* is a range of steps that is *passed over*: committed as skipped, without being computed.
A replay passes over the steps around a loss spike in this way. *Steering* is the option `steer`,
which may distrust the newest steps and ask for a rollback.
"""

from __future__ import annotations

import math
import warnings
from dataclasses import replace
from typing import Any, NamedTuple, NoReturn

import numpy as np

from unbroken.core.errors import AnomalyWarning, GaveUp, NoCheckpoint, StepLost
from unbroken.core.journal.events import SPIKE
from unbroken.core.log import logger
from unbroken.core.ports import failpoint
from unbroken.training.anomalies import (
    Action,
    Anomalies,
    Watch,
    Window,
    divergence_rule,
    judge,
    window_of,
)
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.together import as_step_lost
from unbroken.training.progress import Applied
from unbroken.training.run_loop.step.reduce import Reduced
from unbroken.training.run_loop.verification.verifier import Coverage
from unbroken.training.session.causes import Rollback
from unbroken.training.session.rollback import (
    DISTRUSTED,
    KEEP_MORE,
    find_poison,
    roll_back,
    try_elsewhere,
)
from unbroken.training.session.session import Session
from unbroken.worker.link import Skippable, tell


class _Pending(NamedTuple):
    """A rollback to step `at_most` or earlier, for an anomaly detected at step `seen`.

    The replay skips `window`, a range of steps. The ranks in `suspects` fail after the rollback, so
    that the launcher tries the steps again, and then on other devices.
    """

    seen: int
    at_most: int
    reason: str
    window: Window | None = None
    suspects: frozenset[int] = frozenset()


class AnomalyGuard:
    """Applies the anomaly rules across generations.

    All ranks make the same calls and reach the same decisions.

    Costs 10 us per step, plus 30 us with a spike rule. A non-finite loss and each step of a careful
    replay cost a scan of the state and a small gather. It also schedules the rollbacks that
    `IntegrityMonitor` and steering (`--steer`) ask for.

    Attributes:
        coverage: The state of gradient verification.
    """

    def __init__(self, rules: Anomalies) -> None:
        self.rules = rules
        self.gave_up = False
        self.coverage = Coverage(0.0)
        self._back: _Pending | None = None
        self._keeps_coverage = False
        self._distrusted = 0  # steering asks for a rollback to before this step
        self._doubt = False  # a manual update has had a non-finite loss
        self._careful_until = 0
        self._planned: list[Window] = []  # the windows ahead, which a rollback must not forget
        self._num_back = 0  # the rollbacks since `_best` last grew
        self._best = -1  # the highest committed step that a rollback has seen
        self._suspects: frozenset[int] | None = None
        """The ranks whose loss has not been finite in any step since the last applied one."""
        self._warned: set[str] = set()

    def enter(self, session: Session) -> None:
        """Attach to a new generation, at startup or after a rollback."""
        context, counters = session.context, session.counters
        self._session = session
        self._context = context
        self._counters = counters
        self._checkpointer = session.checkpointer
        # A new rank may have joined, and all ranks must schedule the same checks.
        if not self._keeps_coverage:
            self.coverage = Coverage(context.config.verify or 0.0)
        elif self.coverage.verified_step is not None:
            self.coverage.verified_step = min(self.coverage.verified_step, counters.step)
        self._keeps_coverage = False

    @property
    def must_go_back(self) -> bool:
        """True while a rollback is pending."""
        return (
            self._back is not None
            or self._distrusted > 0
            or self._checkpointer.integrity.corruption is not None
        )

    @property
    def checks_norm(self) -> bool:
        """True if a step with a non-finite clip norm is skipped."""
        return self.rules.nan != "ignore"

    def is_careful(self) -> bool:
        """Return True if the next step is part of a replay that checks every gradient."""
        return self._counters.step < self._careful_until

    def passes_over(self, step: int) -> str:
        """Return the reason to skip this step without computing it, or ""."""
        for window in self._planned:
            if window.first <= step <= window.last:
                return window.reason
        known = any(first <= step <= last for first, last in self._counters.watch.windows)
        return (
            "part of a window that is passed over"
            if known
            else self._context.bad_steps.reason(step)
        )

    def judge(self, reduced: Reduced) -> tuple[Action, str]:
        """Return the action for the current step, and the reason.

        May raise GaveUp, or ExchangeFailed if a collective fails.
        """
        step = self._counters.step + 1
        rules = self.rules
        watch = self._counters.watch
        if self._is_told(reduced):
            return "rollback", ""
        loss = reduced.loss
        action, reason = judge(loss, watch.losses, rules)
        # If the batch has caused a non-finite loss, skipping it is enough. If the state after
        # `step - 1` is already bad, the run must go back to `step - 2` or earlier.
        if loss is not None and action == "skip" and not math.isfinite(loss):
            if self._checkpointer.integrity.check_live_state():
                return "rollback", ""
            found = find_poison(self._session)
            if found:
                self._plan_back(_Pending(step, step - 2, f"the loss is {loss}, because {found}"))
                return "rollback", ""
        if action in ("skip", "stop") and loss is not None:
            reason += _whose(reduced)
            ranks = frozenset(_not_finite(reduced)["rank"].tolist())
            self._suspects = ranks if self._suspects is None else self._suspects & ranks
        if action == "stop":
            self._give_up(f"step {step}: {reason}")
        rule = rules.spike
        if action in ("apply", "warn") and (
            divergence := self._divergence(loss, replace(watch, high=list(watch.high)))
        ):
            action = "rollback"
            reason = divergence
            rule = divergence_rule(rules)
        if action == "rollback" and rule is not None:
            window = window_of(step, rule, watch.windows, f"step {step}: {reason}")
            self._plan_back(_Pending(step, window.first - 1, window.reason, window))
        elif action == "warn":
            self._checkpointer.journal.add_event(SPIKE.record(step, {"reason": reason}))
            self._say(f"step {step}: {reason}; it is applied", "spike")
        return action, reason

    def _divergence(self, loss: float | None, watch: Watch) -> str:
        """Add a loss to `watch`, which is a copy until the step is committed.

        Returns the reason for a rollback, or "".
        """
        if self.rules.divergence != "rollback" or loss is None or not math.isfinite(loss):
            return ""
        return watch.diverges(loss, self.rules.patience)

    def reduced(self, reduced: Reduced) -> None:
        """Check one pass of a manual update, which cannot be skipped.

        Raises GaveUp under `nan="stop"`.

        A non-finite loss schedules a scan of the state after the update. A report of earlier
        non-finite state schedules a rollback.
        """
        loss = reduced.loss
        with as_step_lost(f"the replicas could not be compared in step {self._counters.step + 1}"):
            is_told = self._is_told(reduced)
        if is_told or self.rules.nan == "ignore" or loss is None or math.isfinite(loss):
            return
        if self.rules.nan == "stop":
            self._give_up(f"step {self._counters.step + 1}: the loss is {loss}{_whose(reduced)}")
        self._doubt = True

    def _is_told(self, reduced: Reduced) -> bool:
        """Schedule a rollback and return True if any rank reports that an earlier state was corrupt
        or non-finite.
        """
        step = self._counters.step + 1
        flags = reduced.facts.flags
        self.coverage.budget = flags.verify_ppm / 1e6 or self.coverage.budget
        self._distrusted = flags.distrusted
        if self._checkpointer.integrity.check_flags(flags) or self._distrusted:
            return True
        first = flags.poisoned or (step - 1 if flags.bad_norm else 0)
        if self.rules.nan == "ignore" or not first:
            return False
        reason = (
            self._context.connections.link.poison
            or f"the gradient or the state of step {first} was not finite"
        )
        self._plan_back(_Pending(step, first - 1, reason))
        return True

    def committed(self, applied: Applied, action: Action) -> None:
        """Record a committed step and the `action` that `judge` chose.

        Raises GaveUp after too many consecutive skipped steps.
        """
        step, watch = self._counters.step, self._counters.watch
        if applied.status == "applied":
            self._suspects = None
            watch.applied(applied.loss, self.rules.spike)
            self._divergence(applied.loss, watch)
        if not applied.reason:
            return
        # If `judge` did not choose the skip, the gradient turned out to be non-finite. Under
        # `nan="stop"`, `judge` itself skips only spikes.
        if self.rules.nan == "stop" and action != "skip":
            self._give_up(f"step {step}: {applied.reason}")
        watch.streak += 1
        if watch.streak > self.rules.max_skipped:
            why = (
                f"{watch.streak} steps in a row could not be applied, the last is step {step}: "
                f"{applied.reason}"
            )
            if not self._suspects or not self._may_be_hardware(step, self._suspects):
                self._give_up(why)
            self._plan_back(_Pending(step, step - watch.streak, why, suspects=self._suspects))
            return
        if self._context.live.state.parts.scaler is not None and not math.isfinite(applied.loss):
            return  # occasional overflows are normal with a GradScaler
        most = f"at most {self.rules.max_skipped} in a row"
        self._say(
            f"step {step} is not applied: {applied.reason}. The weights are unchanged, and its "
            f"data counts as used ({most})",
            "skipped",
        )

    def _may_be_hardware(self, step: int, suspects: frozenset[int]) -> bool:
        """Return True if at most half of the ranks are `suspects`, and the launcher has yet to rule
        out their devices.
        """
        context = self._context
        if len(suspects) > context.exchange.world_size / 2:
            return False
        with as_step_lost(f"step {step} could not be checked"):
            return all(context.exchange.share(context.bad_steps.may_be_hardware(step), bool))

    def passed_over(self) -> None:
        """Record a step that was committed without being computed."""
        step, watch = self._counters.step, self._counters.watch
        for window in self._planned:
            if window.first <= step <= window.last:
                watch.entered(window)

    def finds_poison(self, *, asked: bool, bad_norm: bool) -> bool:
        """Scan the state for non-finite values if a scan is due.

        Returns True if a rollback is needed. Call on all ranks at a boundary. A scan is due during
        a careful replay, before a skipped window, and after a manual update with a bad loss.

        Args:
            asked: Scan in any case. That is for the final step, which no later loss would check,
                and for a checkpoint that the loop waits for.
            bad_norm: The last step's clip norm was not finite, which counts as a finding of the
                scan.
        """
        with as_step_lost(f"the replicas could not be compared after step {self._counters.step}"):
            # A manual update only schedules its rollback.
            if self.must_go_back or (asked and self._checkpointer.integrity.check_live_state()):
                return True
        step = self._counters.step
        asked = asked or self._doubt
        self._doubt = False
        is_careful = 0 < step <= self._careful_until
        is_before_window = bool(self.passes_over(step + 1)) and not self.passes_over(step)
        if self.rules.nan == "ignore" or not step or not (is_careful or is_before_window or asked):
            return False
        with as_step_lost(f"the state after step {step} could not be compared"):
            found = find_poison(
                self._session, "the norm of the gradient was not finite" if bad_norm else ""
            )
        if found:
            reason = f"after step {step} {found}"
            window = (
                Window(step, step, f"the update of this step makes the state non-finite: {found}")
                if is_careful
                else None
            )
            self._plan_back(_Pending(step, step - 1, reason, window))
        return bool(found)

    def go_back(self) -> None:
        """Restore the newest state before the anomaly, in a new generation on all ranks.

        A corruption takes precedence over an anomaly, and an anomaly over a request from steering.
        Raises GaveUp if rollbacks do not help.
        """
        back, context = self._back, self._context
        failpoint("rollback.begin")
        self._keeps_coverage = True
        if (corruption := self._checkpointer.integrity.corruption) is not None:
            # `gave_up` stays set if `leave_corruption` raises, so that nothing more is saved.
            self._back = None
            self._distrusted = 0
            self.gave_up = True
            self._session.leave_corruption()
            self.gave_up = False
            self.coverage.full_until = corruption.step
            return
        if back is None:
            self._go_back_as_precaution()
            return
        try:
            known = context.connections.link.committed
            # All ranks use rank 0's value.
            committed = context.exchange.share(-1 if known is None else known.step, int)[0]
            if committed > self._best:
                self._best = committed
                self._num_back = 0
            self._num_back += 1
            # `nan="stop"` allows only the rollbacks of the spike and divergence rules.
            if self.rules.nan == "stop" and (
                (self.rules.spike is None and self.rules.divergence == "warn")
                or back.window is None
            ):
                self._give_up(back.reason)
            if self._num_back > self.rules.max_rollbacks:
                self._give_up(
                    f"rolling back {self.rules.max_rollbacks} times brought no new checkpoint; "
                    f"step {back.seen}: {back.reason}"
                )
            scans = self.rules.nan != "ignore"
            step = roll_back(self._session, back.seen, back.at_most, back.reason, scans=scans)
        except ExchangeFailed as error:
            raise StepLost(f"the run could not go back from step {back.seen}: {error}") from error
        except NoCheckpoint as error:
            self._give_up(f"step {back.seen}: {back.reason}; {error}. {KEEP_MORE}")
        failpoint("rollback.opened")
        if back.suspects:
            self._try_elsewhere(back)
        self._careful_until = max(self._careful_until, back.seen)
        windows = [*self._planned, back.window] if back.window is not None else self._planned
        self._planned = [window for window in windows if window.last > step]
        self._back = None
        self._distrusted = 0
        if context.exchange.rank == 0:
            logger.warning(f"step {back.seen}: {back.reason}: back to step {step}")

    def _try_elsewhere(self, back: _Pending) -> NoReturn:
        """Make the suspect ranks fail, so that the launcher finds out if their devices are bad.

        If the failure follows the data, the launcher names the step as bad, and the next attempt
        gives up.
        """
        context = self._context
        self.gave_up = True
        context.connections.launcher.report("leaves")
        is_suspect = context.exchange.rank in back.suspects
        if is_suspect:
            tell(Skippable(back.seen))
        try_elsewhere(self._session, back.seen, back.reason, is_suspect=is_suspect)

    def _go_back_as_precaution(self) -> None:
        """Discard the steps that steering distrusts or, if no checkpoint is that old, those since
        the newest snapshot.
        """
        step = self._counters.step
        at_most = self._distrusted - 1
        self._distrusted = 0
        with as_step_lost(f"the run could not roll back from step {step}"):
            try:
                roll_back(self._session, step, at_most, DISTRUSTED, scans=False)
            except NoCheckpoint:
                self._session.recover(Rollback(step))

    def _plan_back(self, back: _Pending) -> None:
        known = {(window.first, window.last) for window in self._planned}
        # The rollback restores an older `watch`, which lacks the windows that were entered since.
        self._planned += [
            Window(*w, "part of a window that is passed over")
            for w in self._counters.watch.windows
            if w not in known
        ]
        self._back = back

    def _give_up(self, why: str) -> NoReturn:
        self.gave_up = True
        raise GaveUp(
            f"{why}. The newest checkpoint is from before it; pass anomalies= to change this "
            "behaviour"
        )

    def _say(self, text: str, kind: str) -> None:
        """Warn once per kind of anomaly. The journal records every occurrence."""
        if self._context.exchange.rank == 0 and kind not in self._warned:
            self._warned.add(kind)
            warnings.warn(
                f"{text}; further ones are journalled without a warning",
                AnomalyWarning,
                stacklevel=5,
            )


def _not_finite(reduced: Reduced) -> Any:
    units = reduced.facts.units
    return units[(units["weight"] > 0) & ~np.isfinite(units["loss"])]


def _whose(reduced: Reduced) -> str:
    """Name the unit whose loss is not finite, and the rank that computed it."""
    found = _not_finite(reduced)
    if not len(found):
        return ""
    first, more = found[0], f" and of {len(found) - 1} more" if len(found) > 1 else ""
    return f" (that of unit {first['unit']} on rank {first['rank']} is {first['loss']}{more})"
