"""The node faults that the simulator replays or draws, and the spare nodes that they call for.

`resample` fits a recorded `Trace` to a job, and `synthesize` draws faults from a scenario's rates.
A *burst* takes several nodes at once, and a *relapse* is a fault within a day of a repair. The
*pool* is the number of spares, and its *coverage* the share of the time for which they suffice.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from unbroken.planner.formulas import DAY_S, HOUR_S, binomial_spares
from unbroken.planner.scenario import Scenario

MAX_FAULTS = 500_000
"""Faults in one trace or one replication."""

_WARM_UP_REPAIRS = 50
"""Synthetic faults begin this many mean repair times before the job, so that relapses come at their
usual rate.
"""


class Fault(NamedTuple):
    """A failure of one or more nodes.

    `num_nodes` nodes are down from `start_s` to `end_s`. `node` is the name, if the source has one.
    """

    start_s: float
    end_s: float
    num_nodes: int = 1
    node: str = ""


class Trace(Struct, frozen=True, kw_only=True):
    """Recorded faults of a cluster of `nodes` nodes, from time 0 to `span_s`.

    Rates are stated per `days` of observation.

    `planned` holds the maintenance that is not among the faults, and `warnings` what the user
    should check.
    """

    faults: list[Fault]
    nodes: int
    span_s: float
    days: float
    planned: list[Fault] = []
    warnings: list[str] = []


class SparePool(Struct, frozen=True):
    """A pool size, and the share of the time for which it was large enough."""

    spares: int
    coverage: float


class TraceSummary(Struct, frozen=True, kw_only=True):
    """Statistics of a trace.

    Both spare pools are sized on its first half and scored on its second half. `fitted_pool` uses
    the observed numbers of nodes down, and `binomial_pool` assumes that nodes fail independently.
    """

    faults: int
    nodes: int
    days: float
    rate_per_1000_node_days: float
    down_mean: float
    down_p99: int
    fitted_pool: SparePool
    binomial_pool: SparePool
    planned_outages: int = 0
    planned_node_hours: float = 0


def without_overlaps(faults: Sequence[Fault]) -> list[Fault]:
    """Merge the faults that begin on a node that is already down."""
    merged: list[Fault] = []
    for fault in sorted(faults, key=lambda fault: (fault.node, fault.start_s)):
        if (
            fault.node
            and merged
            and merged[-1].node == fault.node
            and fault.start_s < merged[-1].end_s
        ):
            merged[-1] = merged[-1]._replace(end_s=max(merged[-1].end_s, fault.end_s))
        else:
            merged.append(fault)
    return merged


def down_shares(faults: Sequence[Fault], start_s: float, end_s: float) -> NDArray[np.float64]:
    """Return an array whose element k is the share of the period in which exactly k nodes are down.

    Faults must not overlap.
    """
    counts = [fault.num_nodes for fault in faults]
    times = np.clip(
        [start_s, *(fault.start_s for fault in faults), *(fault.end_s for fault in faults), end_s],
        start_s,
        end_s,
    )
    # Go through the times in order. A fault's start adds its nodes, and its end subtracts them.
    order = np.argsort(times, kind="stable")
    down = np.cumsum(np.array([0, *counts, *(-count for count in counts), 0])[order])
    return np.bincount(down[:-1], np.diff(times[order])) / (end_s - start_s)


def pool_size(shares: NDArray[np.float64], coverage: float) -> int:
    """Return the smallest number of spares that is enough for a share `coverage` of the time."""
    return int(np.searchsorted(np.cumsum(shares), coverage - 1e-9))


def summarize(trace: Trace, coverage: float = 0.99) -> TraceSummary:
    """Compute the failure rate and the nodes down, and test two rules for the spare pool on data
    that they have not seen.
    """
    faults, half_s = without_overlaps(trace.faults), trace.span_s / 2
    whole, first, second = (
        down_shares(faults, *period)
        for period in ((0, trace.span_s), (0, half_s), (half_s, trace.span_s))
    )
    fitted = pool_size(first, coverage)
    binomial = binomial_spares(trace.nodes, float(first @ np.arange(len(first))), coverage)
    count = sum(fault.num_nodes for fault in trace.faults if fault.start_s >= 0)
    return TraceSummary(
        faults=count,
        nodes=trace.nodes,
        days=trace.days,
        rate_per_1000_node_days=1000 * count / trace.nodes / trace.days,
        down_mean=float(whole @ np.arange(len(whole))),
        down_p99=pool_size(whole, 0.99),
        fitted_pool=SparePool(fitted, float(second[: fitted + 1].sum())),
        binomial_pool=SparePool(binomial, float(second[: binomial + 1].sum())),
        planned_outages=len(trace.planned),
        planned_node_hours=sum(min(one.end_s, trace.span_s) - one.start_s for one in trace.planned)
        / HOUR_S,
    )


def resample(trace: Trace, nodes: int, rng: np.random.Generator) -> list[Fault]:
    """Fit a trace to a job of `nodes` nodes.

    A smaller job gets a random subset of nodes; a larger one adds copies rotated in time.
    """
    copies, recorded = nodes / trace.nodes, without_overlaps(trace.faults)
    require_few(math.ceil(copies) * len(recorded))
    faults: list[Fault] = []
    for copy in range(math.ceil(copies)):
        draws: dict[str, float] = defaultdict(rng.random)
        # Each node draws once. For 2.5 copies, the first two keep all nodes and the third half.
        kept = [fault for fault in recorded if draws[fault.node] < copies - copy]
        if copy == 0:
            faults += kept
            continue
        shift_s = rng.uniform(0, trace.span_s)
        for by_s in (shift_s, shift_s - trace.span_s):
            faults += [
                Fault(max(0, fault.start_s) + by_s, min(fault.end_s, trace.span_s) + by_s)
                for fault in kept
            ]
    return faults


def synthesize(scenario: Scenario, span_s: float, rng: np.random.Generator) -> list[Fault]:
    """Draw node faults with bursts, switch losses, lognormal repairs and relapses.

    All nodes are good at time 0.
    """
    warm_up_s = _WARM_UP_REPAIRS * (scenario.repair_s + scenario.relapse * DAY_S)
    require_few(scenario.node_faults_per_s * (warm_up_s + span_s))
    # Only first faults are drawn here. Each pass of the loop draws the relapses of the pass before.
    starts = (
        arrivals(scenario.node_faults_per_s * (1 - scenario.relapse), warm_up_s + span_s, rng)
        - warm_up_s
    )
    faults: list[Fault] = []
    while size := len(starts):
        is_switch = rng.random(size) < scenario.switch_share
        is_burst = rng.random(size) < scenario.burst_share
        counts = np.select(
            [is_switch, is_burst], [scenario.switch_nodes, scenario.burst_nodes], 1
        ).clip(max=scenario.nodes)
        repairs = scenario.repair_s * rng.lognormal(
            -(scenario.repair_sigma**2) / 2, scenario.repair_sigma, size
        )
        ends = starts + np.where(is_switch, scenario.switch_repair_s, repairs)
        inside = (starts >= 0) & (starts < span_s)
        faults += map(
            Fault, starts[inside].tolist(), ends[inside].tolist(), counts[inside].tolist()
        )
        starts = (ends + rng.uniform(0, DAY_S, size))[rng.random(size) < scenario.relapse]
    return faults


def spares_for(scenario: Scenario, trace: Trace | None = None) -> int:
    """Return the scenario's spare pool.

    If none is given, size it on the trace or on a long stretch of synthetic faults.
    """
    if scenario.spares >= 0:
        return scenario.spares
    if trace is not None:
        rng = np.random.default_rng(0)
        return pool_size(
            down_shares(resample(trace, scenario.nodes, rng), 0, trace.span_s),
            scenario.spare_coverage,
        )
    return pool_size(job_down_shares(scenario), scenario.spare_coverage)


def job_down_shares(scenario: Scenario) -> NDArray[np.float64]:
    """Return the `down_shares` of a job that starts on good nodes, from a long stretch of synthetic
    faults that is cut into such jobs.
    """
    has_repairs = scenario.repair_s > 0 or scenario.switch_share * scenario.switch_repair_s > 0
    if not scenario.node_faults_per_s or not has_repairs:
        return np.ones(1)
    # Draw the faults of 30 jobs, within limits that keep this fast.
    enough_faults = np.clip(30 * scenario.node_faults_per_s * scenario.wall_s, 20_000, 100_000)
    span_s = float(enough_faults) / scenario.node_faults_per_s
    # Each job starts on good nodes, so a repair ends with the job in which its fault began.
    faults = [
        fault._replace(
            end_s=min(fault.end_s, (fault.start_s // scenario.wall_s + 1) * scenario.wall_s)
        )
        for fault in synthesize(scenario, span_s, np.random.default_rng(0))
    ]
    return down_shares([fault for fault in faults if fault.end_s >= fault.start_s], 0, span_s)


def arrivals(rate_per_s: float, span_s: float, rng: np.random.Generator) -> NDArray[np.float64]:
    """Draw the times of a Poisson process, in no particular order."""
    require_few(rate_per_s * span_s)
    return rng.uniform(0, span_s, rng.poisson(rate_per_s * span_s))


def require_few(faults: float) -> None:
    """Raise ValueError if a replication would have more than `MAX_FAULTS` faults."""
    if faults > MAX_FAULTS:
        raise ValueError(
            f"this needs {faults:,.0f} faults, and the limit is {MAX_FAULTS:,}: lower --days, "
            "--gpus, a failure rate or repair_s"
        )
