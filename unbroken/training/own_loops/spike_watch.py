"""Report the spikes of an external loop, and repeat a suspect step to tell the hardware from the
data.

For example, the loss jumps from 2 to 40 in step 900. The job goes back and computes that step
again. The same loss points to the data, and a normal loss to a faulty device.

A repeat is a rollback and a restart, so the first result is stored beside the health reports. The
history of the detector is stored only then. It is in no checkpoint, because a run must have the
same state root with and without the watch.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.host.os import process_age_s
from unbroken.core.journal.corruption import Corruption
from unbroken.core.journal.spikes import SPIKES_FILE, Outcome, RecentSpikes, SpikeRecord
from unbroken.core.log import logger
from unbroken.core.order.ledger import UNKNOWN_PART
from unbroken.core.ports import environment, unix_time
from unbroken.core.tensors.rounding import TOLERANCE, are_close
from unbroken.health.files import read_json, write_json
from unbroken.training.own_loops.spike_detector import LEVEL_STEPS, Rise, SpikeDetector
from unbroken.training.session.session import Session
from unbroken.worker.link import Ask, tell
from unbroken.worker.standby.parking import was_standby

MAX_RECENT = 20
MAX_LOGGED = 5

MIN_REPEAT_S = 60.0
MAX_REPEAT_S = 3600.0
"""The budget for repeats is charged at least `MIN_REPEAT_S` and at most this time for each.

A longer repeat has waited for something else, such as a queue.
"""

OVERDRAFT_S = 180.0
"""A severe spike is repeated until the budget is overdrawn by this much, so that a young run is
protected too.
"""

MIN_RESTARTS = 5
"""With a smaller `--max-restarts`, repeats could end a healthy job."""

MAX_VALUE = 3e38
"""Stands for an infinite norm, which JSON lacks.

Even finite gradients have an infinite norm if their squares overflow.
"""


class StepValues(Struct, frozen=True):
    """What all ranks know of a step: a digest of its batches, and its loss and gradient norm if the
    loop has them.
    """

    batches: str
    num_samples: int
    loss: float | None
    norm: float | None

    def has_batches_of(self, other: StepValues) -> bool:
        """Return True unless the digests differ. A quiet step has none, and matches any batches."""
        both = self.batches, other.batches
        return UNKNOWN_PART in both or self.batches == other.batches

    def equals(self, other: StepValues) -> bool:
        """Return True for the same bits."""
        return self.has_batches_of(other) and replace(self, batches=other.batches) == other

    def is_close_to(self, other: StepValues | None) -> bool:
        if other is None or not self.has_batches_of(other):
            return False
        pairs = (self.loss, other.loss), (self.norm, other.norm)
        # A short step may have had no norm.
        return all(now is None or then is None or are_close(now, then) for now, then in pairs)


class Suspect(Struct, frozen=True, kw_only=True):
    """The first result of a step that is being repeated.

    Attributes:
        before: The values of the step before, which show whether the replay is reproducible.
        losses: The loss of each rank.
        detector: The detector as it was before the step.
    """

    spike: SpikeRecord
    values: StepValues
    before: StepValues | None
    losses: list[float]
    detector: SpikeDetector
    time_s: float


class _Stored(RecentSpikes, kw_only=True):
    suspect: Suspect | None = None
    spent_s: float = 0.0


class Verdict(NamedTuple):
    """What a repeat has shown, and the ranks whose loss was wrong."""

    outcome: Outcome
    ranks: tuple[int, ...] = ()


def judge_repeat(
    first: Suspect,
    values: StepValues,
    before: StepValues | None,
    losses: list[float],
    *,
    has_spike: bool,
) -> Verdict:
    """Compare a repeat with the first result.

    Nondeterministic kernels change the last bits, but do not remove a spike.

    Args:
        first: The first result.
        values, losses: The repeated step's values, and the loss of each rank.
        before: The values of the step before it, if this process has computed that too.
        has_spike: The repeat has a spike as well.
    """
    if not values.has_batches_of(first.values) or len(losses) != len(first.losses):
        return Verdict("inconclusive")
    if values.is_close_to(first.values):
        return Verdict("data")
    # Another spike proves nothing. Nor does a replay that has differed before the step.
    if has_spike or not (before is None or before.is_close_to(first.before)):
        return Verdict("inconclusive")
    is_exact = before is None or (first.before is not None and before.equals(first.before))
    tolerance = 0.0 if is_exact else TOLERANCE
    changed = tuple(
        rank
        for rank, loss in enumerate(losses)
        if not are_close(loss, first.losses[rank], tolerance)
    )
    # At least half of the ranks have reproduced their loss, so any others are to blame.
    if values.loss is not None and len(changed) <= len(losses) / 2:
        return Verdict("hardware", changed)
    # Nothing was reproduced, so a random generator may be missing from the state.
    if before is None:
        return Verdict("inconclusive")
    return Verdict("hardware", changed if len(losses) == 1 else ())


class SpikeWatch:
    """Reports a sudden rise of the loss or the gradient norm, and has a suspect step repeated.

    All ranks make the same calls and reach the same decisions.

    Only a step with a spike costs collectives.
    """

    def __init__(self, session: Session, *, is_state_guessed: bool) -> None:
        self._is_state_guessed = is_state_guessed
        self._session = session
        self._context = session.context
        self._rules = session.context.config.anomalies
        self._path = session.checkpointer.integrity.folder / SPIKES_FILE
        self._stored = self._load()
        self._detector = SpikeDetector()
        if self._stored.suspect is not None:
            self._detector = self._stored.suspect.detector
        self._before: StepValues | None = None
        # A restart repeats this process's set-up, unless a standby has done that.
        set_up_s = 0.0 if was_standby() else process_age_s(os.getpid())
        self._restart_s = min(max(set_up_s, MIN_REPEAT_S), MAX_REPEAT_S)
        self._quiet_until = 0
        """Up to this step, a rise that is not severe counts as part of the last spike."""
        self._num_logged = 0
        self._first: tuple[int, float] | None = None
        """The first step of this process, and when it ended."""

    @property
    def repeated_step(self) -> int:
        """The step that is being repeated, or 0."""
        return self._stored.suspect.spike.step if self._stored.suspect else 0

    def judge(
        self, step: int, values: StepValues, own_loss: Callable[[], float], refusal: str = ""
    ) -> SpikeRecord | None:
        """Check an applied step. Returns its spike if the run must go back to repeat it.

        Args:
            refusal: Why another rule is about to drop the step's data, or "". That makes it a
                severe spike.
        """
        values = replace(values, loss=_storable(values.loss), norm=_storable(values.norm))
        self._first = self._first or (step, self._context.settings.clock.monotonic())
        if step < self.repeated_step:  # the detector has seen it
            self._before = values
            return None

        rises = self._detector.judge(values.loss, values.norm, self._rules.watch_threshold)
        is_severe = bool(refusal) or any(rise.is_severe for rise in rises.values())
        is_new = is_severe or (bool(rises) and step > self._quiet_until)
        if is_new or step == self.repeated_step:
            losses = self._context.exchange.share(_storable(own_loss()) or 0.0, float)
            if step == self.repeated_step:
                self._settle(values, losses, has_spike=is_new)
            elif spike := self._found(step, values, losses, rises, refusal, is_severe=is_severe):
                return spike
        if rises:  # the steps in which a spike decays belong to it
            self._quiet_until = step + LEVEL_STEPS
        self._detector.add(values.loss, values.norm)
        self._before = values
        return None

    def take_if_calm(self, losses: list[float], norms: list[float], last: StepValues) -> bool:
        """Record several steps and return True, if none of them can be a spike.

        Otherwise `judge` must see them one by one. All values are finite.
        """
        threshold = self._rules.watch_threshold
        loss = self._detector.loss.if_calm(losses, threshold)
        norm = self._detector.norm.if_calm(norms, threshold)
        if loss is None or norm is None:
            return False
        self._detector = SpikeDetector(loss, norm)
        self._before = last
        return True

    def has_reported(self, step: int) -> bool:
        """Return True if this step is among the recent spikes."""
        return any(spike.step == step for spike in self._stored.spikes)

    def report(self, spike: SpikeRecord) -> None:
        """Journal, store and log a spike."""
        stored = self._stored
        stored.spikes = [*(one for one in stored.spikes if one.step != spike.step), spike][
            -MAX_RECENT:
        ]
        self._session.journal.add_event(spike.event(), with_step=True)
        if self._context.exchange.rank != 0:
            return
        self._store()
        self._num_logged += 1
        if self._num_logged <= MAX_LOGGED or spike.outcome != "applied":
            logger.warning(
                f"{spike}."
                + " `unbroken report` lists further spikes." * (self._num_logged == MAX_LOGGED)
            )

    def _found(
        self,
        step: int,
        values: StepValues,
        losses: list[float],
        rises: dict[str, Rise],
        refusal: str,
        *,
        is_severe: bool,
    ) -> SpikeRecord | None:
        """Handle a new spike. Returns it if all ranks agree to repeat its step.

        A spike that an earlier repeat has not blamed on the hardware is ignored, and so is its
        decay in the following steps.
        """
        explained = [
            one.step for one in self._stored.spikes if one.outcome in ("data", "inconclusive")
        ]
        if step in explained or (
            step <= self._quiet_until and any(0 < step - one <= LEVEL_STEPS for one in explained)
        ):
            return None
        first = self._session.counters.samples
        parts = [
            f"the {name} spikes from {rise.level:.4g} to {rise.value:.4g}"
            for name, rise in rises.items()
        ]
        spike = SpikeRecord(
            step=step,
            reason=refusal or ", and ".join(parts),
            rank=_outlier(losses) if "loss" in rises else None,
            samples=(first, first + values.num_samples - 1) if values.num_samples else None,
        )
        exchange = self._context.exchange
        now_s = unix_time(self._context.settings.clock)
        self._stored.suspect = Suspect(
            spike=spike,
            values=values,
            before=self._before,
            losses=losses,
            detector=self._detector,
            time_s=now_s,
        )
        agrees = self._may_repeat() and (
            exchange.rank != 0 or (self._can_afford(step, is_severe=is_severe) and self._store())
        )
        if all(exchange.share(agrees, bool)):
            spike = replace(spike, outcome="repeating")
            self.report(spike)
            return spike
        self._stored.suspect = None
        if not refusal:
            self.report(spike)
        return None

    def _settle(self, values: StepValues, losses: list[float], *, has_spike: bool) -> None:
        """Judge the step that has just been repeated, and report the outcome."""
        suspect = self._stored.suspect
        assert suspect is not None
        self._stored.suspect = None
        outcome, ranks = judge_repeat(suspect, values, self._before, losses, has_spike=has_spike)
        spike = replace(
            suspect.spike, outcome=outcome, rank=ranks[0] if ranks else suspect.spike.rank
        )
        if outcome == "hardware":
            reason = f"{spike.reason}, but not in a repeat"
            found = Corruption(
                step=spike.step, kind="gradient", reason=reason, verified_step=spike.step - 1
            )
            self._session.checkpointer.integrity.record_repair(
                replace(found, ranks=ranks, evidence="replay") if ranks else found
            )
        else:  # the budget only limits the repeats that find nothing
            took_s = unix_time(self._context.settings.clock) - suspect.time_s
            self._stored.spent_s += min(max(took_s, MIN_REPEAT_S), MAX_REPEAT_S)
        self.report(spike)

    def _may_repeat(self) -> bool:
        """Return True if our launcher would restart this rank, and the resume would be exact.

        Under `--loops`, or in a command without a rank, the user must also have set `watch`.
        """
        config = self._context.config
        if (
            self._rules.watch != "repeat"
            or config.trial is not None
            or self._context.live.source.grade == "order-only"
        ):
            return False
        max_restarts = environment("TORCHELASTIC_MAX_RESTARTS")
        if (self._is_state_guessed or not max_restarts) and not config.is_watch_set:
            return False
        return int(max_restarts or MIN_RESTARTS) >= MIN_RESTARTS and tell(Ask()) is not None

    def _can_afford(self, step: int, *, is_severe: bool) -> bool:
        """Return True if a recent state exists to go back to, and the budget allows it.

        The budget is the share `repeat_budget` of the training time. A repeat costs a restart and
        the steps since the last checkpoint. Call on rank 0.
        """
        assert self._first is not None
        first_step, first_s = self._first
        step_s = (self._context.settings.clock.monotonic() - first_s) / max(1, step - first_step)
        committed = self._context.connections.link.committed
        plan = self._session.generation.plan
        if committed is None and plan.source == "fresh":
            return False
        replay_s = (step - (plan.step if committed is None else committed.step)) * step_s
        trained_s = (step - plan.first_step) * step_s
        balance_s = self._rules.repeat_budget * trained_s - self._stored.spent_s
        if is_severe and replay_s < MAX_REPEAT_S:
            return balance_s - self._restart_s >= -OVERDRAFT_S
        return balance_s >= self._restart_s + replay_s

    def _load(self) -> _Stored:
        plan = self._session.generation.plan
        exchange = self._context.exchange
        empty = _Stored(run_id=plan.run_id)
        if plan.source == "fresh":
            return empty
        stored: _Stored | None = exchange.share(
            read_json(self._path, _Stored) if exchange.rank == 0 else None, _Stored | None
        )[0]
        if stored is None or stored.run_id != plan.run_id:
            return empty
        if stored.suspect is not None and stored.suspect.spike.step <= plan.step:
            stored.suspect = None
        return stored

    def _store(self) -> bool:
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_json(self._path, self._stored)
        except OSError:  # a step whose first result is not stored would be repeated for ever
            return False
        return True


def _storable(value: float | None) -> float | None:
    """Return a value that JSON can hold. NaN becomes None, because another rule handles it."""
    if value is None or -MAX_VALUE < value < MAX_VALUE:
        return value
    return None if math.isnan(value) else math.copysign(MAX_VALUE, value)


def _outlier(losses: list[float]) -> int | None:
    """Return the rank with the highest loss, unless all have the same."""
    highest = max(losses)
    return None if len(losses) > 1 and highest == min(losses) else losses.index(highest)
