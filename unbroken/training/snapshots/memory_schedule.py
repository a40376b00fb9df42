"""Decide when to take a snapshot that stays in memory.

Each rank measures what its own snapshots cost, and sends one flag with each step while it cannot
afford the next. A snapshot is taken at the first boundary at which no rank has sent it. All ranks
thus choose the same boundaries, at the pace of the slowest.

A snapshot's *stall* is the time for which training waits at its boundary. Its *cost* also includes
later delays (`add_hidden`). A snapshot that *trails*, or is copied during the next step, costs far
less than one at the boundary, so the two kinds have separate lists of recent costs.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence
from typing import Literal

from unbroken.core.interpreter.meter import METER
from unbroken.core.ports import Clock
from unbroken.training.snapshots.slowdown import Slowdown

BUDGET = 0.01
"""The share of the training time that automatic snapshots may cost, together with the work at every
step.
"""

RESERVED = 0.005
"""The share of the training time that snapshots keep, however much step records cost.

A job with replicas reserves half as much. A rescue then covers every kill except one during the
update.
"""

SHORT_STEPS_GAP_S = 3.8
"""Short steps have no step records, so snapshots are their only protection.

After this gap, a snapshot may take the whole budget. With the wait for the next meeting, under 5 s
are then at risk. One comes sooner only if all our metered work since the last one fits the budget.
"""

EARLY_BUDGET = 0.0025
"""The further share for the snapshots before evaluations and saves."""

FIRST_AFTER_S = 2.0
"""The training time before each of the first snapshots, whose usual cost is not known yet."""

SAMPLING_S = 0.25
"""What the first snapshots may cost together beyond the budget, not counting the slowest one."""

FIRST_TRAILING_S = 0.01
"""The assumed cost of the first snapshot that is copied behind a step."""

GAP_PER_NODE_S = 0.01
"""The coordinator hears of each snapshot from every node.

The time between two grows with the nodes, which bounds its load.
"""

COST_LIFETIME_S = 60.0
"""After this long without a trailing snapshot, all but the last of their costs are forgotten.

One cheap snapshot is then enough to lower the median, and to make them frequent again.
"""

RETRY_S = 60.0
"""The pause after a snapshot has failed."""

_NUM_COSTS = 5


def is_affordable(
    costs_s: Sequence[float],
    trained_s: float,
    num_nodes: int = 1,
    spent_s: float = 0.0,
) -> bool:
    """Return True if the training time since the last snapshot pays for another.

    With a budget of 1 %, a snapshot that costs 0.2 s is affordable after 20 s of training.

    Args:
        costs_s: The training time that each of the recent snapshots has cost. Their median counts,
            so that one outlier causes no long gap.
        trained_s: The time since the last snapshot ended.
        num_nodes: The size of the job.
        spent_s: What other protection has taken from the budget in that time.
    """
    needed_s = (statistics.median_low(costs_s) + spent_s) / BUDGET if costs_s else FIRST_AFTER_S
    return trained_s >= max(needed_s, GAP_PER_NODE_S * (num_nodes - 1))


def _needs_more_samples(costs_s: Sequence[float]) -> bool:
    """Return True while too few snapshots have been timed to trust their cost.

    The first snapshot also lays out the state, and the next ones are the first in their slots.

    A slow one would cause a gap of 100 times its cost, in which no other sample corrects it.
    """
    return len(costs_s) < _NUM_COSTS and sum(sorted(costs_s)[:-1]) < SAMPLING_S


class MemorySchedule:
    """Tracks what one rank's snapshots cost, checkpoints included, and when it can afford more.

    Args:
        every: The option `snapshot_every`. None chooses the boundaries automatically.
        clock: The source of the training time.
        num_nodes: The size of the job.
        cores: The number of cores that share the background work.
        has_replicas: Other ranks hold this rank's state.
        on_accelerator: Trailing snapshots also take time on a device; see `Slowdown`.

    Attributes:
        are_steps_short: The ranks' last vote for `Flags.steps_short`.
    """

    def __init__(
        self,
        every: int | Literal["off"] | None,
        clock: Clock,
        *,
        num_nodes: int = 1,
        cores: float = 1.0,
        has_replicas: bool = True,
        on_accelerator: bool = False,
    ) -> None:
        self._every = every
        self._clock = clock
        self._num_nodes = num_nodes
        self._cores = cores
        # The recent costs, by whether the snapshot has trailed.
        self._costs_s: dict[bool, deque[float]] = {
            trails: deque(maxlen=_NUM_COSTS) for trails in (False, True)
        }
        self._has_trailed = False  # the last snapshot did
        self._ended_s = clock.monotonic()
        self._retry_s = self._ended_s
        self._early_due_s = self._ended_s
        self._trailed_s = self._boundary_s = self._ended_s
        self._slowdown = Slowdown()
        self._on_accelerator = on_accelerator
        # The step in progress follows no snapshot, a trailing one, or one at the boundary.
        self._step_kind: Literal["plain", "trailed", "other"] = "other"
        self._spent_s = 0.0  # what `charge` has taken since the last snapshot
        self._metered_s = METER.total_s  # before the last snapshot's stall
        self._max_spent_share = BUDGET - (RESERVED / 2 if has_replicas else RESERVED)
        self.are_steps_short = False

    @property
    def slowdown_s(self) -> float:
        """What a trailing snapshot has been shown to add to its step, on the device too."""
        return self._slowdown.seconds

    def charge(self, seconds: float) -> None:
        """Take the time of other protection, such as step records, out of the snapshots' budget.

        No debt builds up, so snapshots return soon after that work has stopped.
        """
        self._spent_s = min(
            self._spent_s + seconds,
            self._max_spent_share * (self._clock.monotonic() - self._ended_s),
        )

    def can_afford(self, *, trails: bool = False) -> bool:
        """Return True if this rank is ready for an automatic snapshot at the coming boundary.

        `trails` says which kind it would be. Always False if `snapshot_every` is set.
        """
        now_s = self._clock.monotonic()
        if self._every is not None or now_s < self._retry_s:
            return False
        # `Slowdown` needs a step without a snapshot now and then, to compare the others with.
        if (
            self._on_accelerator
            and self._step_kind == "trailed"
            and self._slowdown.needs_plain_step
        ):
            return False
        costs_s = self._expected_costs_s(trails)
        trained_s = now_s - self._ended_s
        # Each checkpoint resets `trained_s`, so count from the last trailing snapshot if that is
        # old. A cost that no interval pays for would otherwise never be measured again.
        if trails and now_s - self._trailed_s >= COST_LIFETIME_S:
            trained_s = now_s - self._trailed_s
        spent_s = self._spent_s
        if self.are_steps_short:
            is_paid_for = bool(costs_s) and METER.total_s - self._metered_s <= BUDGET * trained_s
            if trained_s < SHORT_STEPS_GAP_S and not is_paid_for:
                return False
            spent_s = 0.0  # only their first steps had records
        # Ignore the first few costs. Without costs, `is_affordable` asks for `FIRST_AFTER_S`.
        if not trails and trained_s >= FIRST_AFTER_S and _needs_more_samples(costs_s):
            costs_s = []
        return is_affordable(costs_s, trained_s, self._num_nodes, spent_s)

    def describe_cost(self, *, trails: bool) -> str:
        """Say why `can_afford` is False."""
        cost_s = statistics.median_low(self._expected_costs_s(trails) or [0.0])
        if GAP_PER_NODE_S * (self._num_nodes - 1) > cost_s / BUDGET:
            return (
                f"{self._num_nodes} nodes take at most one every "
                f"{GAP_PER_NODE_S * (self._num_nodes - 1):.2g} s"
            )
        return (
            f"one costs {cost_s:.2f} s, and they may take {100 * BUDGET:.2g}% of the training "
            "time unless UNBROKEN_SNAPSHOT_EVERY is set"
        )

    def _expected_costs_s(self, trails: bool) -> Sequence[float]:
        if not trails:
            return self._costs_s[False]
        return [
            max(cost_s, self._slowdown.seconds)
            for cost_s in self._costs_s[True] or [FIRST_TRAILING_S]
        ]

    def can_afford_early(self) -> bool:
        """Return True if this rank is ready for a snapshot before the evaluation or save of the
        coming step.
        """
        if self._every is not None:
            return self._every != "off"
        return self._clock.monotonic() >= max(self._early_due_s, self._retry_s)

    def took_early(self, cost_s: float) -> None:
        """Record an early snapshot. It has its own budget, so it does not delay the others."""
        self._early_due_s = self._clock.monotonic() + max(
            cost_s / EARLY_BUDGET, GAP_PER_NODE_S * (self._num_nodes - 1)
        )

    def reached_boundary(self) -> None:
        """Call at each boundary, before its snapshot."""
        now_s = self._clock.monotonic()
        if self._on_accelerator and self._step_kind != "other":
            self._slowdown.add(now_s - self._boundary_s, was_trailed=self._step_kind == "trailed")
        self._boundary_s = now_s
        self._step_kind = "plain"

    def took(self, step: int, stall_s: float, *, trails: bool = False) -> None:
        """Record a snapshot whose stall has just ended."""
        self._ended_s = self._retry_s = self._clock.monotonic()
        self._spent_s = 0.0
        self._metered_s = METER.total_s
        self._has_trailed = trails
        self._step_kind = "trailed" if trails else "other"
        # The first trailing snapshot also lays out the state, so its cost alone must not delay the
        # second.
        if trails and not self._costs_s[trails]:
            self._costs_s[trails].append(0.0)
        elif trails and self._ended_s - self._trailed_s >= COST_LIFETIME_S:
            self._costs_s[trails] = deque([self._costs_s[trails][-1]], _NUM_COSTS)
        if trails:
            self._trailed_s = self._ended_s
        # The initial state has no optimizer state, so it tells little about later ones.
        if step > 0:
            self._costs_s[trails].append(stall_s)

    def failed(self) -> None:
        """Pause automatic snapshots for `RETRY_S`, or until a checkpoint's has succeeded."""
        self._retry_s = self._clock.monotonic() + RETRY_S

    def add_hidden(self, delay_s: float, cpu_s: float) -> None:
        """Add to the cost of the last snapshot: a later delay of training, and CPU time in the
        background.
        """
        if costs_s := self._costs_s[self._has_trailed]:
            # Snapshots trail only while cores are free.
            costs_s[-1] += delay_s if self._has_trailed else delay_s + cpu_s / self._cores
