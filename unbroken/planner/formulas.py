"""The planner's closed formulas, which assume independent failures at a constant rate.

The ETTR (effective training time ratio) is the share of the wall time spent on steps that are kept.
"""

from __future__ import annotations

import math

HOUR_S = 3600.0
DAY_S = 86400.0

ETTR_FORMULA = (
    "ETTR = rate * interval * exp(-rate * recovery) / (exp(rate * (interval + stall)) - 1)"
)


def expected_ettr(rate_per_s: float, interval_s: float, stall_s: float, recovery_s: float) -> float:
    """Return the effective training time ratio of a job that rolls back to its last snapshot after
    each failure.

    This is the renewal form. It allows for failures during recovery, so it also holds when losses
    are large.

    Args:
        rate_per_s: Failures of the whole job per second.
        interval_s: Training time between snapshots.
        stall_s: Time that training waits for each snapshot.
        recovery_s: Mean time from a failure until training resumes.
    """
    cycle_s = interval_s + stall_s
    if rate_per_s * cycle_s == 0:
        return interval_s / cycle_s
    return (
        rate_per_s
        * interval_s
        * math.exp(-rate_per_s * (recovery_s + cycle_s))
        / -math.expm1(-rate_per_s * cycle_s)
    )


def best_interval_s(rate_per_s: float, stall_s: float) -> float:
    """Return the interval, at most a day, that maximises `expected_ettr`.

    It does not depend on the recovery time.
    """
    low, high = 0.0, DAY_S
    for _ in range(60):  # bisect on the sign of the derivative
        middle = (low + high) / 2
        is_rising = rate_per_s * middle <= -math.expm1(-rate_per_s * (middle + stall_s))
        low, high = (middle, high) if is_rising else (low, middle)
    return high


def binomial_spares(nodes: int, mean_down: float, coverage: float) -> int:
    """Return the smallest pool that is enough for a share `coverage` of the time, if nodes are down
    independently.
    """
    down = mean_down / nodes
    if not 0 < down < 1:
        return nodes if down else 0
    total, log_mass = 0.0, nodes * math.log1p(-down)
    for spares in range(nodes):
        total += math.exp(log_mass)
        if total >= coverage:
            return spares
        log_mass += math.log((nodes - spares) / (spares + 1) * down / (1 - down))
    return nodes


def memory_loss_probability(nodes: int, lost: int, copies: int) -> float:
    """Estimate the probability that `lost` random nodes hold all `copies` of some shard."""
    if lost >= nodes:
        return 1.0
    if lost < copies:
        return 0.0
    one_shard = math.prod((lost - i) / (nodes - i) for i in range(copies))
    return 1 - math.pow(1 - one_shard, nodes / copies)
