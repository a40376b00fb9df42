"""What each recovery policy pays for a snapshot and for a failure.

`policy_for` turns a name in `POLICIES` and a `Scenario` into times. The cost model
(`strategies.py`) and the simulator share these figures.

A *replica* is a set of GPUs that hold one copy of the model. A *shadow* is a redundant replica,
which repeats the work of one of the others, the *primaries*.
"""

from __future__ import annotations

import math

from msgspec import Struct

from unbroken.planner.formulas import HOUR_S, best_interval_s
from unbroken.planner.scenario import Scenario

POLICIES = {
    "full": "blocking full checkpoints; every failure restarts the job through the scheduler",
    "incremental": (
        "memory snapshots, incremental checkpoints in the background; a lost node requeues the job"
    ),
    "barrier": (
        "as incremental, but all ranks wait in the job until a spare or the repaired node joins"
    ),
    "async": "the other replicas continue while the failed one heals",
    "shadow": "as async, and one redundant replica takes over",
}

NEED_REPLICAS = frozenset({"async", "shadow"})
_REPLICATED_INTERVAL_S = 600.0
"""Live replicas cover ordinary failures, so their snapshots only guard against the loss of the
whole job.
"""
_MAX_INTERVAL_S, _MIN_INTERVAL_STALLS = HOUR_S, 10
"""The best interval is capped at an hour, or at 10 stalls if that is longer.

Small jobs fail so rarely that the optimum is many hours. But they are also preempted, cancelled and
run out of time.
"""


class Policy(Struct, frozen=True, kw_only=True):
    """A policy's times in one scenario.

    `restart_s` applies if no node is lost, `replace_s` otherwise.

    Attributes:
        interval_s, stall_s: The training time between checkpoints, and the wait for each.
        snapshot_s: The training time between snapshots of any kind.
        delays: The waits for all snapshots, and whatever else slows a healthy job down, by cause.
            Each is a multiple of the training time.
        rescue_share: The share of failures that cost only the step in progress.
    """

    name: str
    interval_s: float
    stall_s: float
    restart_s: float
    replace_s: float
    restore_s: float
    snapshot_s: float
    delays: dict[str, float]
    rescue_share: float

    @property
    def overhead(self) -> float:
        """The sum of the delays."""
        return sum(self.delays.values())

    @property
    def continues(self) -> bool:
        """True if surviving replicas keep their state and continue to train."""
        return self.name in NEED_REPLICAS


def policy_for(name: str, scenario: Scenario) -> Policy:
    """Work out a policy's times, at the best snapshot interval unless the scenario sets one.

    Raises:
        ValueError: If the policy is unknown, or needs replicas that the job does not have.
    """
    if name not in POLICIES:
        raise ValueError(f"--policy {name!r}: choose one of {', '.join(POLICIES)}")
    if name in NEED_REPLICAS and scenario.replicas < 2:
        raise ValueError(
            f"--policy {name} needs at least 2 data-parallel replicas, and this job has 1: pass "
            "--set replicas=2"
        )
    blocks = name == "full"  # training waits for each whole write
    stall_s = scenario.write_s if blocks else scenario.stall_s
    best_s = (
        _REPLICATED_INTERVAL_S
        if name in NEED_REPLICAS
        else best_interval_s(scenario.failures_per_s, stall_s)
    )
    best_s = min(best_s, max(_MAX_INTERVAL_S, _MIN_INTERVAL_STALLS * stall_s))
    # "full" ignores a measured interval. With blocking checkpoints, nobody would save as often as
    # a run that saves in the background.
    if scenario.interval_s and not (blocks and scenario.has_measured_interval):
        steps = math.floor(scenario.interval_s / scenario.step_s + 1e-9)
    else:
        steps = max(
            round(best_s / scenario.step_s),
            0 if blocks else math.ceil(scenario.write_s / scenario.step_s),
        )
    interval_s = max(1, steps) * scenario.step_s
    # A snapshot waits for the slot that storage is still reading. A run's own stalls include that.
    if not scenario.has_measured_interval:
        stall_s = max(stall_s, scenario.write_s - interval_s)
    restarts_from_memory = not blocks and name not in NEED_REPLICAS
    snapshot_s = (
        min(interval_s, _automatic_interval_s(scenario)) if restarts_from_memory else interval_s
    )
    # Each interval has one checkpoint, and its other snapshots stay in memory.
    delays = {
        "snapshot": (stall_s + (interval_s / snapshot_s - 1) * _memory_stall_s(scenario))
        / interval_s,
        "overhead": 0.0 if blocks else scenario.overhead_ratio,
        "stragglers": scenario.straggler_ratio,
        "evaluation": scenario.evaluation_ratio,
    }
    return Policy(
        name=name,
        interval_s=interval_s,
        stall_s=stall_s,
        snapshot_s=snapshot_s,
        delays={cause: ratio for cause, ratio in delays.items() if ratio or cause == "snapshot"},
        rescue_share=scenario.rescue_share if restarts_from_memory else 0.0,
        restart_s=scenario.requeue_s if blocks else scenario.restart_s,
        replace_s=scenario.requeue_s if name in ("full", "incremental") else scenario.restart_s,
        restore_s=scenario.read_s if blocks else scenario.restore_s,
    )


def _automatic_interval_s(scenario: Scenario) -> float:
    """Return the training time between memory snapshots, or infinity if there are none."""
    if scenario.snapshot_s:
        return max(scenario.snapshot_s, scenario.step_s)
    if scenario.interval_s or not scenario.snapshot_share:
        return math.inf
    # The next snapshot waits for the budget, and for the copy of this one, which takes about as
    # long as a restore.
    gap_s = max(_memory_stall_s(scenario) / scenario.snapshot_share, scenario.restore_s)
    return max(1, math.ceil(gap_s / scenario.step_s)) * scenario.step_s


def _memory_stall_s(scenario: Scenario) -> float:
    return min(scenario.stall_s, scenario.trailing_stall_s)


def lost_share(scenario: Scenario, policy: Policy) -> float:
    """Return the share of the step in progress that the loss of one replica discards, if the others
    continue.

    Unsharded survivors keep their gradients, and a shadow has those of one primary.
    """
    if scenario.replicas < scenario.gpus:
        return 1.0
    primaries = scenario.replicas - (policy.name == "shadow")
    return (1 - (policy.name == "shadow") / primaries) / primaries


def alarm_costs_s(scenario: Scenario) -> tuple[float, float]:
    """Return the training time lost by leaving a node after an alarm, and by its unexpected
    failure.

    An alarm is worth acting on if the probability of a failure exceeds their ratio.
    """
    policy = policy_for("incremental", scenario)
    alarm_s = scenario.stall_s + min(scenario.migration_s, policy.restart_s + policy.restore_s)
    return alarm_s, scenario.detect_s + policy.replace_s + policy.restore_s + policy.interval_s / 2
