"""Compare the recovery policies with the closed-form model, and recommend one, for `unbroken plan`.

A `Strategy` is a policy with its best interval, its number of spares and its cost. `ettr` is the
share of the wall time spent on steps that are kept.

The spares are the *pool*. A spare's GPUs are idle, but without a spare the job's GPUs are idle
until a node is repaired.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from unbroken.core.limits import KEEP_NEWEST, NUM_SLOTS
from unbroken.planner.faults import job_down_shares, pool_size
from unbroken.planner.formulas import ETTR_FORMULA, HOUR_S, best_interval_s, expected_ettr
from unbroken.planner.policies import NEED_REPLICAS, POLICIES, Policy, policy_for
from unbroken.planner.quantities import Money
from unbroken.planner.sanity import plan_warnings
from unbroken.planner.scenario import Scenario

FORMULAS = (
    "rate = nodes * failure_rate * (1 - recall) + crashes",
    ETTR_FORMULA,
    "interval = the maximum of ETTR, near sqrt(2 * stall / rate), in whole steps, up to an hour; "
    "at least a background write",
    "incremental and barrier: interval = rescue_share * step_s + (1 - rescue_share) * the time "
    "between memory snapshots, in ETTR",
    "async and shadow: interval = step_s and join_s added, times (1 - idle replicas / replicas) * "
    "interval / (interval + stall)",
    "overhead_ratio, straggler_ratio and evaluation_ratio add to the stall, in proportion to the "
    "interval",
    "predictor: ETTR is multiplied by exp(-migration_s * node faults per second * recall / "
    "precision)",
    "waiting = the share of the job that stands still while repairs outnumber the spares; it "
    "lowers ETTR in proportion",
    "spares = the pool with the lowest cost, from simulated faults with bursts and relapses",
    "cost = price * hours * (gpus * (1 - ETTR) + GPUs of the spares) + storage_price * stored GB "
    "* months",
)
_MAX_JOIN_S = 30 * 24 * HOUR_S
_CHAIN = 10
"""Checkpoints from one full checkpoint to the next."""

_SNAPSHOTS_PER_WRITE, _MAX_LOSS_S = 10, HOUR_S
"""With memory snapshots, `lose_at_most` is this many of the recommended intervals, up to this
limit.
"""


class Strategy(Struct, frozen=True, kw_only=True):
    """The forecast for one policy.

    `cost` is the sum of the three costs after it, over the whole job.

    `waiting` is the share of the time that is lost to repairs for which no spare is left. `ettr`
    allows for it.
    """

    name: str
    description: str
    ettr: float
    interval_s: float
    recovery_s: float
    work_at_risk_s: float
    memory_bytes_per_node: int
    storage_bytes: int
    cost: float
    lost_time_cost: float
    spares_cost: float
    storage_cost: float
    spares: int
    waiting: float


class MemorySnapshots(Struct, frozen=True, kw_only=True):
    """A variant of the recommended strategy in which most snapshots stay in memory."""

    snapshot_every: int
    lose_at_most_s: float
    command: str


class WithRun(Struct, frozen=True, kw_only=True):
    """A policy that needs `unbroken.Run`, and what it would save compared with the
    recommended one.
    """

    policy: str
    spares: int
    saving: float
    command: str


class Plan(Struct, frozen=True, kw_only=True):
    """The strategies that fit the job, and the cheapest one that any script can use.

    Attributes:
        spares: The number of spare nodes in the recommended strategy.
        command: Starts a script that uses `follow`, a callback or `Run`.
        attach_command: Starts an unchanged command with the same settings.
        cost_without_spares: The recommended strategy's cost if the job waits for every repair.
        warnings: Inputs that look like mistakes.
        current: The forecast for a measured run that keeps its own intervals.
    """

    gpus: int
    nodes: int
    days: float
    mtbf_s: float | None
    price: Money
    spares: int
    strategies: list[Strategy]
    recommended: str
    command: str
    memory_snapshots: MemorySnapshots | None = None
    attach_command: str
    cost_without_spares: float
    with_run: WithRun | None
    warnings: list[str]
    current: Strategy | None = None


def make_plan(scenario: Scenario, price: Money) -> Plan:
    """Compare the policies for a job whose GPUs cost `price` per hour each."""
    asked, scenario = scenario, replace(scenario, gpus_per_node=_ranks_per_node(scenario))
    shares = job_down_shares(scenario)
    current = None
    # A measured run's intervals give only `current`. The strategies choose their own.
    if scenario.has_measured_interval:
        current = _forecast(scenario, policy_for("barrier", scenario), shares, price.amount)
        scenario = replace(scenario, interval_s=0.0)
    if scenario.sources.get("snapshot_s") == "measured":
        scenario = replace(scenario, snapshot_s=0.0)
    names = [name for name in POLICIES if name not in NEED_REPLICAS or scenario.replicas > 1]
    strategies = {
        name: _forecast(scenario, policy_for(name, scenario), shares, price.amount)
        for name in names
    }
    # "full" is only the baseline, and "async" and "shadow" need `unbroken.Run`.
    best = min(strategies["barrier"], strategies["incremental"], key=lambda one: one.cost)
    without_spares = _forecast(
        replace(scenario, spares=0), policy_for(best.name, scenario), shares, price.amount
    )
    return Plan(
        gpus=scenario.gpus,
        nodes=scenario.nodes,
        days=scenario.days,
        mtbf_s=1 / scenario.failures_per_s if scenario.failures_per_s else None,
        price=price,
        spares=best.spares,
        strategies=list(strategies.values()),
        recommended=best.name,
        command=_command(scenario, best, best.interval_s),
        memory_snapshots=_memory_snapshots(scenario, best),
        attach_command=_command(scenario, best, best.interval_s, "--attach runs/NAME -- COMMAND"),
        cost_without_spares=without_spares.cost,
        with_run=_with_run(
            scenario, best, [one for one in strategies.values() if one.name in NEED_REPLICAS]
        ),
        warnings=plan_warnings(asked, scenario, price, best.memory_bytes_per_node),
        current=current,
    )


def _ranks_per_node(scenario: Scenario) -> int:
    """Every node starts the same number of ranks, so that number must divide the job's."""
    return max(
        ranks for ranks in range(1, scenario.gpus_per_node + 1) if scenario.gpus % ranks == 0
    )


def _with_run(
    scenario: Scenario, recommended: Strategy, candidates: list[Strategy]
) -> WithRun | None:
    best = min(candidates, key=lambda one: one.cost, default=None)
    if best is None or best.cost >= recommended.cost:
        return None
    command = _command(scenario, best, best.interval_s)
    return WithRun(
        policy=best.name, spares=best.spares, saving=recommended.cost - best.cost, command=command
    )


def _memory_snapshots(scenario: Scenario, strategy: Strategy) -> MemorySnapshots | None:
    """Snapshot at the best interval for the stall alone, and write rarely."""
    if scenario.interval_s:
        return None
    steps = max(
        1, round(best_interval_s(scenario.failures_per_s, scenario.stall_s) / scenario.step_s)
    )
    lose_at_most_s = min(_MAX_LOSS_S, _SNAPSHOTS_PER_WRITE * strategy.interval_s)
    if lose_at_most_s < 2 * max(steps * scenario.step_s, scenario.write_s):
        return None
    command = (
        f"UNBROKEN_SNAPSHOT_EVERY='{steps} steps' {_command(scenario, strategy, lose_at_most_s)}"
    )
    return MemorySnapshots(snapshot_every=steps, lose_at_most_s=lose_at_most_s, command=command)


def _forecast(
    scenario: Scenario, policy: Policy, shares: NDArray[np.float64], price: float
) -> Strategy:
    """Apply `FORMULAS` to one policy.

    Element k of `shares` is the share of the time for which k nodes are in repair.
    """
    rate = scenario.failures_per_s
    node_share = scenario.node_faults_per_s * (1 - scenario.recall) / rate if rate else 0.0
    replace_s = policy.replace_s + (policy.restore_s if scenario.nodes > 1 else scenario.read_s)
    # The mean time until failed ranks train again, over the losses of nodes and the crashes.
    repair_s = node_share * replace_s + (1 - node_share) * (policy.restart_s + policy.restore_s)
    if policy.continues:
        has_shadow = policy.name == "shadow"
        # The probability that the shadow is not still standing in for an earlier failure.
        shadow_ready = has_shadow * math.exp(-rate * (scenario.detect_s + repair_s))
        pause_s = shadow_ready * scenario.takeover_s + (1 - shadow_ready) * scenario.regroup_s
        # The mean number of replicas that add no progress: those that heal, or else the shadow.
        idle = min(scenario.replicas, max(has_shadow, rate * max(0.0, repair_s - pause_s)))
        recovery_s, at_risk_s = scenario.detect_s + pause_s, scenario.step_s
        ettr = expected_ettr(rate, at_risk_s, 0, recovery_s + scenario.join_s) * (
            1 - idle / scenario.replicas
        )
        ettr /= 1 + policy.overhead
    else:
        recovery_s = scenario.detect_s + policy.rescue_share * scenario.rescue_s + repair_s
        at_risk_s = (
            policy.rescue_share * scenario.step_s + (1 - policy.rescue_share) * policy.snapshot_s
        )
        ettr = expected_ettr(rate, at_risk_s, policy.overhead * at_risk_s, recovery_s)
    ettr *= math.exp(
        -scenario.migration_s * scenario.node_faults_per_s * scenario.recall / scenario.precision
    )
    spares = choose_spares(scenario, policy, shares, ettr)
    waiting = float(waiting_shares(scenario, policy, shares)[min(spares, len(shares) - 1)])
    ettr *= 1 - waiting

    is_full = policy.name == "full"
    # An incremental checkpoint needs the earlier ones of its chain, on average half a chain.
    stored = KEEP_NEWEST if is_full else 1 + scenario.delta_ratio * (KEEP_NEWEST - 1 + _CHAIN / 2)
    peer_copies = 2 if scenario.replicas == 1 and scenario.nodes > 1 else 1
    memory_bytes = (
        NUM_SLOTS * peer_copies * scenario.state_bytes * scenario.replicas / scenario.nodes
    )
    gpu_cost = scenario.days * 24 * price
    lost_time_cost = gpu_cost * scenario.gpus * (1 - ettr)
    spares_cost = gpu_cost * spares * scenario.gpus_per_node
    storage_cost = scenario.days / 30 * scenario.storage_price * stored * scenario.state_bytes / 1e9
    return Strategy(
        name=policy.name,
        description=POLICIES[policy.name],
        ettr=ettr,
        interval_s=policy.interval_s,
        recovery_s=recovery_s,
        work_at_risk_s=at_risk_s,
        memory_bytes_per_node=0 if is_full else int(memory_bytes),
        storage_bytes=int(stored * scenario.state_bytes),
        cost=lost_time_cost + spares_cost + storage_cost,
        lost_time_cost=lost_time_cost,
        spares_cost=spares_cost,
        storage_cost=storage_cost,
        spares=spares,
        waiting=waiting,
    )


def _command(
    scenario: Scenario, strategy: Strategy, interval_s: float, program: str = "train.py"
) -> str:
    def seconds(value: float) -> str:
        return f"{math.ceil(value)}s" if value >= 5 else f"{math.ceil(value * 1000)}ms"

    words = [
        f"UNBROKEN_LOSE_AT_MOST={seconds(interval_s)}",
        f"UNBROKEN_FULL_EVERY={seconds(_CHAIN * interval_s)}",
    ]
    words.append(f"unbroken run --nproc-per-node {scenario.gpus_per_node}")
    if scenario.nodes > 1:
        # With --nnodes N:N, any further launchers become spares.
        size = (
            scenario.nodes
            if strategy.name == "incremental"
            else f"{scenario.nodes}:{scenario.nodes}"
        )
        words.append(f"--nnodes {size} --rdzv-backend c10d --rdzv-endpoint $MASTER_ADDR:29400")
    if strategy.name in NEED_REPLICAS:
        words.append(f"--policy {strategy.name}")
        if scenario.nodes > 1:  # by default, the survivors give up on a lost node after 10 minutes
            words.append(
                "--rdzv-conf "
                f"join_timeout={math.ceil(min(max(scenario.wall_s, HOUR_S), _MAX_JOIN_S))}"
            )
    return " ".join([*words, program])


def choose_spares(
    scenario: Scenario, policy: Policy, shares: NDArray[np.float64], ettr: float
) -> int:
    """Return the pool with which the fewest GPUs are idle, unless the scenario gives its size or
    coverage.

    Args:
        scenario: The job.
        policy: Decides whether the job continues while it is short of nodes.
        shares: The share of the time for which 0, 1, 2, ... nodes are in repair.
        ettr: The job's ETTR while it has all its nodes.
    """
    if scenario.spares >= 0:
        return scenario.spares
    if scenario.sources.get("spare_coverage") == "given":
        return pool_size(shares, scenario.spare_coverage)
    idle_gpus = (
        scenario.gpus * ettr * waiting_shares(scenario, policy, shares)
        + np.arange(len(shares)) * scenario.gpus_per_node
    )
    return int(np.argmin(idle_gpus))


def waiting_shares(
    scenario: Scenario, policy: Policy, shares: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Return, for each pool from 0 to the most nodes ever down, the share of the job's capacity
    that waits for a repair.
    """
    short = np.arange(len(shares))
    if policy.continues:
        stopped = np.minimum(
            1.0, np.ceil(short * scenario.replicas / scenario.nodes) / scenario.replicas
        )
    else:
        stopped = np.minimum(1.0, short)
    # With p spares and p + k nodes down, the job lacks k nodes. Element p is therefore the sum over
    # k of shares[p + k] * stopped[k].
    return np.correlate(shares, stopped, "full")[len(shares) - 1 :].clip(0, 1)
