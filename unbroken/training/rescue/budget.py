"""Decide whether a rank can afford a step record at each boundary.

For example, a record that costs 1 ms needs steps of about 0.15 s to stay within 0.7 % of the
training time. If records cost more than their share, the length of the steps decides:

- *Short* steps, below `LONG_STEP_S`, get no records. Repeating a few of them costs little, so
  snapshots take the whole budget.
- Longer steps are recorded until an allowance is used up. Records then *pause* until it is back.
"""

from __future__ import annotations

import statistics
from collections import deque

from unbroken.core.ports import Clock

RECORD_SHARE = 0.007
"""The largest share of the training time that step records may take.

Automatic snapshots get what records and reports leave of 1 %.
"""

REPLICATED_SHARE = 0.02
REPLICATED_STEP_S = 0.25
"""Records may take the larger share if the job has replicas, and its steps take at least this long.

With replicas, a rescue also covers a killed rank. Shorter steps gain more from being quiet, without
records and without the ranks' meetings.
"""

ALLOWANCE_S = 2.0
"""What records may cost beyond their share, before they pause."""

LONG_STEP_S = 1.0
TRIAL_STEPS = 12
TRIAL_S = 0.05
"""No step counts as short during a trial, because the first steps say little about the later ones.

The trial ends once there are `TRIAL_STEPS` records and they have exceeded their share by `TRIAL_S`,
or as soon as they have used up `ALLOWANCE_S`.
"""

REPLICATED_TRIAL_STEPS = 25
REPLICATED_TRIAL_S = 0.2
"""With replicas, the trial's records also save the steps of a killed rank, so it may cost more."""

_NUM_RECENT = 9

REPORT_S = 0.002
"""The assumed host time of a step's report, which the ranks exchange at a meeting.

It cannot be timed, because it includes the wait for the device and the slowest rank.
"""


class Budget:
    """The time that a rank may spend on step records, as a token bucket that each step fills.

    Once it is empty, records pause until it is full again, because records are useful only in steps
    in which all ranks make one.

    Attributes:
        has_replicas: Other ranks hold this rank's state.
        share: The share of the training time that records may take.
        are_steps_short: The steps do not pay for their records, and are not worth a rescue.
    """

    def __init__(self, clock: Clock) -> None:
        self.has_replicas = False
        self.share = RECORD_SHARE
        self._clock = clock
        self._left_s = ALLOWANCE_S
        self._looked_s = clock.monotonic()
        self._is_paused = False
        self._charge_s = 0.0

        self.are_steps_short = False
        self._boundary_s = self._looked_s
        self._steps_s: deque[float] = deque(maxlen=_NUM_RECENT)
        self._costs_s: deque[float] = deque(maxlen=_NUM_RECENT)
        self._num_records = 0
        self._is_on_trial = True

    def stepped(self, num_steps: int = 1) -> None:
        """Call once at each boundary, with or without a record. `num_steps` have passed since the
        last call, which is more than one after quiet steps.
        """
        now_s = self._clock.monotonic()
        self._steps_s.append((now_s - self._boundary_s) / num_steps)
        self._boundary_s = now_s
        step_s = statistics.median_high(self._steps_s)
        is_worth_more = self.has_replicas and step_s >= REPLICATED_STEP_S
        self.share = REPLICATED_SHARE if is_worth_more else RECORD_SHARE
        if not self._is_on_trial:
            paying_step_s = statistics.median_low(self._costs_s) / self.share
            self.are_steps_short = step_s < min(LONG_STEP_S, paying_step_s)

    def allows(self) -> bool:
        """Refill the bucket for the time that has passed, and return False while records pause."""
        now_s = self._clock.monotonic()
        refill_s = min(ALLOWANCE_S - self._left_s, self.share * (now_s - self._looked_s))
        self._left_s = self._left_s + refill_s
        self._looked_s = now_s
        self._is_paused = self._left_s < (0.99 * ALLOWANCE_S if self._is_paused else 0)
        self._charge_s += refill_s if self._is_paused else REPORT_S
        return not self._is_paused

    def spend(self, seconds: float) -> None:
        """Take the cost of one record from the bucket."""
        self._left_s -= seconds
        self._charge_s += seconds
        self._costs_s.append(seconds)
        self._num_records += 1
        num_steps, trial_s = TRIAL_STEPS, TRIAL_S
        if self.has_replicas:
            num_steps, trial_s = REPLICATED_TRIAL_STEPS, REPLICATED_TRIAL_S
        limit_s = trial_s if self._num_records >= num_steps else ALLOWANCE_S
        if ALLOWANCE_S - self._left_s > limit_s:
            self._is_on_trial = False

    def take_charge(self) -> float:
        """Return what the steps since the last call have taken from the snapshots' budget.

        A pause is charged the records' share and no reports, because snapshots are then the only
        protection.
        """
        charge_s = self._charge_s
        self._charge_s = 0.0
        return charge_s
