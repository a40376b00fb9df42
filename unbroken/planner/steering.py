"""The decision behind `--steer`, which adapts a running job to its failures and its nodes' health.

`decide` chooses the snapshot interval. For a node at risk, it also asks for a snapshot now and for
more checks against silent corruption (the `verify` share, or *budget*). After uncorrected memory
errors it asks for a rollback. It is a pure function, which `health/job/advisor.py` calls.
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.readable.amounts import abbreviate
from unbroken.planner.formulas import DAY_S, best_interval_s
from unbroken.planner.quantities import duration
from unbroken.planner.scenario import build_scenario
from unbroken.planner.simulator import simulate
from unbroken.planner.tuning import HYSTERESIS, Observed, published_rate

RECENT_FAILURES = 5
"""The failure rate is measured over this many failures, so it follows a change after a few
of them.
"""

MIN_GAIN = 0.05
"""The interval changes only if the simulator expects to save this share of the avoidable loss."""

BUDGET_FACTOR = 4.0
LIKELY = 0.2
"""A failure is likely on a node with at least this daily risk."""

UNNOTICED_S = 60.0
"""How long a memory error may have existed before it was reported."""

_SIMULATED_FAILURES = 500
_MAX_NODES_NAMED = 3


class Risk(Struct, frozen=True):
    """A node that is more likely to fail than a healthy one without a recent repair.

    Attributes:
        daily: The probability that it fails within a day.
        corrupt_since_s: When it reported uncorrected memory errors, in Unix time.
    """

    node: str
    daily: float
    corrupt_since_s: float | None = None


class Situation(Struct, frozen=True, kw_only=True):
    """What a decision is based on. Times are in Unix seconds.

    Attributes:
        seen: The measured costs. Its `restarts` and `trained_s` are not used.
        recovery_s: The duration of the latest start.
        started_s: When steering began.
        failures_s: The times of the recent failures, ascending.
        max_interval_s: The user's `lose_at_most`.
        budget: The user's `verify` share.
    """

    now_s: float
    step: int
    seen: Observed
    recovery_s: float
    started_s: float
    failures_s: tuple[float, ...] = ()
    max_interval_s: float
    budget: float = 0.0
    risks: tuple[Risk, ...] = ()


class Decision(Struct, frozen=True, kw_only=True):
    """What to do from `step` on.

    Attributes:
        interval_s: The snapshot interval, or None for `lose_at_most`.
        budget_factor: What the `verify` share is multiplied by.
        snapshot: Take a snapshot now.
        distrusted: Roll back to before this step, or 0.
        forecast_loss: The share of time that the simulator expects to be lost.
        previous_forecast, outcome_loss: The previous decision's forecast, and the share that was
            lost since.
        risky, corrupt: The nodes that have been acted on.
    """

    time_s: float
    step: int
    interval_s: float | None
    budget_factor: float
    snapshot: bool
    distrusted: int
    reason: str
    forecast_loss: float
    previous_forecast: float | None
    outcome_loss: float | None
    risky: tuple[str, ...]
    corrupt: tuple[str, ...]


def decide(now: Situation, previous: Decision | None) -> Decision:
    """Choose the interval, the verification budget and any precaution.

    Each risk causes at most one snapshot and one rollback.
    """
    rate, source = _failure_rate(now)
    current_s = min(
        (previous.interval_s if previous else None) or now.max_interval_s, now.max_interval_s
    )
    interval_s, loss = _best_interval(now, rate, current_s)
    verb = (
        "keep" if interval_s == current_s else "shorten" if interval_s < current_s else "lengthen"
    )
    reasons = [
        f"{verb} the interval: {duration(interval_s)} for one failure per {duration(1 / rate)} "
        f"({source})"
    ]

    risky = [risk.node for risk in now.risks if risk.daily >= LIKELY]
    corrupt = {
        risk.node: risk.corrupt_since_s for risk in now.risks if risk.corrupt_since_s is not None
    }
    newly_risky = [node for node in risky if previous is None or node not in previous.risky]
    newly_corrupt = [
        node
        for node, since_s in corrupt.items()
        if since_s > now.started_s and not (previous and node in previous.corrupt)
    ]
    distrusted = 0
    if newly_corrupt:
        suspect_s = now.now_s - min(corrupt[node] for node in newly_corrupt) + UNNOTICED_S
        distrusted = max(1, now.step - int(suspect_s / now.seen.step_s))
        reasons.append(
            f"distrust the steps from {distrusted} on: uncorrected memory errors on "
            f"{abbreviate(newly_corrupt, _MAX_NODES_NAMED)}"
        )
    elif newly_risky:
        reasons.append(
            f"snapshot now: a failure is likely on {abbreviate(newly_risky, _MAX_NODES_NAMED)}"
        )
    budget_factor = min(BUDGET_FACTOR, 1 / now.budget) if risky and now.budget else 1.0
    if budget_factor > 1:
        reasons.append(
            f"verify {now.budget * budget_factor:.2%} of the units while "
            f"{abbreviate(risky, _MAX_NODES_NAMED)} is at risk"
        )
    return Decision(
        time_s=now.now_s,
        step=now.step,
        interval_s=interval_s if interval_s < now.max_interval_s else None,
        budget_factor=budget_factor,
        snapshot=bool(newly_risky) and not distrusted,
        distrusted=distrusted,
        reason="; ".join(reasons),
        forecast_loss=loss,
        previous_forecast=previous.forecast_loss if previous else None,
        outcome_loss=_lost_since(previous, now) if previous else None,
        risky=tuple(risky),
        corrupt=tuple(corrupt),
    )


def _failure_rate(now: Situation) -> tuple[float, str]:
    """Return the measured or the predicted failures per second, whichever is more, and its name."""
    since_s, *failures_s = (now.started_s, *now.failures_s)[-RECENT_FAILURES - 1 :]
    measured = len(failures_s) / max(1.0, now.now_s - since_s)
    predicted = published_rate(now.seen.nodes) + sum(risk.daily for risk in now.risks) / DAY_S
    return (
        (measured, "measured")
        if measured > predicted
        else (predicted, "health risks" if now.risks else "a published rate")
    )


def _best_interval(now: Situation, rate: float, current_s: float) -> tuple[float, float]:
    """Simulate the current interval and some around the analytic optimum.

    Returns the one to use, and its loss.
    """
    seen = now.seen
    best_s, shortest_s = best_interval_s(rate, seen.stall_s), max(seen.step_s, seen.write_s)
    candidates = {
        min(max(best_s * factor, shortest_s), now.max_interval_s)
        for factor in (1 / HYSTERESIS, 1, HYSTERESIS)
    }
    losses = {
        interval_s: _simulated_loss(now, rate, interval_s)
        for interval_s in (current_s, *sorted(candidates))
    }
    chosen_s = min(losses, key=losses.__getitem__)
    # No interval can avoid the loss that remains with a free snapshot after every step.
    unavoidable = _simulated_loss(now, rate, seen.step_s, stalls=False)
    if losses[current_s] - losses[chosen_s] <= MIN_GAIN * (losses[current_s] - unavoidable):
        chosen_s = current_s
    return chosen_s, losses[chosen_s]


def _simulated_loss(
    now: Situation, rate: float, interval_s: float, *, stalls: bool = True
) -> float:
    seen = now.seen
    crashes = {
        "failure_rate": 0,
        "crashes_per_day": rate * DAY_S,
        "days": min(3650, _SIMULATED_FAILURES / rate / DAY_S),
    }
    recovery = {
        "restart_s": min(now.recovery_s, DAY_S),
        "detect_s": 0,
        "restore_s": 0,
        "requeue_s": 0,
        "operator_s": 0,
    }
    snapshots = {
        "interval_s": min(interval_s, DAY_S),
        "stall_s": seen.stall_s * stalls,
        "write_s": seen.write_s * stalls,
    }
    scenario = build_scenario(crashes | recovery | snapshots | {"step_s": max(seen.step_s, 1e-6)})
    return 1 - simulate(scenario, "barrier", replications=2).ettr


def _lost_since(previous: Decision, now: Situation) -> float:
    productive_s = (now.step - previous.step) * now.seen.step_s
    return min(1.0, max(0.0, 1 - productive_s / max(now.now_s - previous.time_s, 1e-9)))
