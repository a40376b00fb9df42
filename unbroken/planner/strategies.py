"""Compare the recovery policies with the closed-form model, and recommend one."""

from __future__ import annotations

import math

from msgspec import Struct

from unbroken.core.limits import KEEP_NEWEST, NUM_SLOTS
from unbroken.planner.faults import spares_for
from unbroken.planner.formulas import ETTR_FORMULA, HOUR_S, best_interval_s, expected_ettr
from unbroken.planner.policies import NEED_REPLICAS, POLICIES, Policy, policy_for
from unbroken.planner.quantities import Money
from unbroken.planner.scenario import Scenario

FORMULAS = (
    "rate = nodes * failure_rate * (1 - recall) + crashes",
    ETTR_FORMULA,
    "interval = the maximum of ETTR, near sqrt(2 * stall / rate), in whole steps; at least write_s if written in the background",
    "async and shadow: interval = step_s and join_s added, times (1 - idle replicas / replicas) * interval / (interval + stall)",
    "predictor: ETTR is multiplied by exp(-migration_s * node faults per second * recall / precision)",
    "spares = the spare_coverage quantile of the nodes in repair, with bursts and relapses; ETTR assumes that the pool is never empty",
    "cost = price * hours * (gpus * (1 - ETTR) + GPUs of the spares) + storage_price * stored GB * months",
)
_NEED_SPARES = frozenset({"barrier", *NEED_REPLICAS})
_CHAIN = 10
"""Checkpoints from one full checkpoint to the next."""

_SNAPSHOTS_PER_WRITE, _MAX_LOSS_S = 10, HOUR_S
"""With memory snapshots, `lose_at_most` is this many of the recommended intervals, up to this limit."""


class Strategy(Struct, frozen=True, kw_only=True):
    """The forecast for one policy. `cost` is that of lost time, spares and storage over the whole job."""

    name: str
    description: str
    ettr: float
    interval_s: float
    recovery_s: float
    work_at_risk_s: float
    memory_bytes_per_node: int
    storage_bytes: int
    cost: float


class MemorySnapshots(Struct, frozen=True, kw_only=True):
    """A variant of the recommended strategy in which most snapshots stay in memory."""

    snapshot_every: int
    lose_at_most_s: float
    command: str


class Plan(Struct, frozen=True, kw_only=True):
    """The strategies that fit the job, the cheapest that can be run today, and the command line that selects it."""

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


def make_plan(scenario: Scenario, price: Money) -> Plan:
    """Compare the policies for a job whose GPUs cost `price` per hour each."""
    spares = spares_for(scenario)
    names = [name for name in POLICIES if name not in NEED_REPLICAS or scenario.replicas > 1]
    strategies = [_forecast(scenario, policy_for(name, scenario), spares, price.amount) for name in names]
    runnable = [one for one in strategies if one.name not in _NEED_SPARES or (scenario.nodes > 1 and spares)]
    best = min(runnable, key=lambda one: one.cost)
    return Plan(
        gpus=scenario.gpus,
        nodes=scenario.nodes,
        days=scenario.days,
        mtbf_s=1 / scenario.failures_per_s if scenario.failures_per_s else None,
        price=price,
        spares=spares,
        strategies=strategies,
        recommended=best.name,
        command=_command(scenario, best, best.interval_s),
        memory_snapshots=_memory_snapshots(scenario, best),
    )


def _memory_snapshots(scenario: Scenario, strategy: Strategy) -> MemorySnapshots | None:
    """Snapshot at the best interval for the stall alone, and write rarely, because snapshots are skipped during a write."""
    if strategy.name in ("full", *NEED_REPLICAS) or scenario.interval_s:  # async and shadow do not resume from snapshots
        return None
    steps = max(1, round(best_interval_s(scenario.failures_per_s, scenario.stall_s) / scenario.step_s))
    lose_at_most_s = min(_MAX_LOSS_S, _SNAPSHOTS_PER_WRITE * strategy.interval_s)
    if lose_at_most_s < 2 * max(steps * scenario.step_s, scenario.write_s):
        return None
    command = f"UNBROKEN_SNAPSHOT_EVERY='{steps} steps' {_command(scenario, strategy, lose_at_most_s)}"
    return MemorySnapshots(snapshot_every=steps, lose_at_most_s=lose_at_most_s, command=command)


def _forecast(scenario: Scenario, policy: Policy, spares: int, price: float) -> Strategy:
    rate = scenario.failures_per_s
    node_share = scenario.node_faults_per_s * (1 - scenario.recall) / rate if rate else 0.0
    replace_s = policy.replace_s + (policy.restore_s if scenario.nodes > 1 else scenario.read_s)
    repair_s = node_share * replace_s + (1 - node_share) * (policy.restart_s + policy.restore_s)
    if policy.continues:
        has_shadow = policy.name == "shadow"
        shadow_ready = has_shadow * math.exp(-rate * (scenario.detect_s + repair_s))
        pause_s = shadow_ready * scenario.takeover_s + (1 - shadow_ready) * scenario.regroup_s
        idle = min(scenario.replicas, max(has_shadow, rate * max(0.0, repair_s - pause_s)))
        recovery_s, at_risk_s = scenario.detect_s + pause_s, scenario.step_s
        ettr = expected_ettr(rate, at_risk_s, 0, recovery_s + scenario.join_s) * (1 - idle / scenario.replicas)
        ettr *= policy.interval_s / (policy.interval_s + policy.stall_s)
    else:
        recovery_s, at_risk_s = scenario.detect_s + repair_s, policy.interval_s
        ettr = expected_ettr(rate, policy.interval_s, policy.stall_s, recovery_s)
    ettr *= math.exp(-scenario.migration_s * scenario.node_faults_per_s * scenario.recall / scenario.precision)

    is_full = policy.name == "full"
    stored = KEEP_NEWEST if is_full else 1 + scenario.delta_ratio * (KEEP_NEWEST - 1 + _CHAIN / 2)  # a delta keeps its bases
    peer_copies = 2 if scenario.replicas == 1 and scenario.nodes > 1 else 1
    memory_bytes = NUM_SLOTS * peer_copies * scenario.state_bytes * scenario.replicas / scenario.nodes
    idle_gpus = scenario.gpus * (1 - ettr) + spares * scenario.gpus_per_node
    return Strategy(
        name=policy.name,
        description=POLICIES[policy.name],
        ettr=ettr,
        interval_s=policy.interval_s,
        recovery_s=recovery_s,
        work_at_risk_s=at_risk_s,
        memory_bytes_per_node=0 if is_full else int(memory_bytes),
        storage_bytes=int(stored * scenario.state_bytes),
        cost=scenario.days * (24 * price * idle_gpus + scenario.storage_price * stored * scenario.state_bytes / 1e9 / 30),
    )


def _command(scenario: Scenario, strategy: Strategy, interval_s: float) -> str:
    def seconds(value: float) -> str:
        return f"{math.ceil(value)}s" if value >= 5 else f"{math.ceil(value * 1000)}ms"

    words = [f"UNBROKEN_LOSE_AT_MOST={seconds(interval_s)}"]
    if strategy.name != "full":
        words.append(f"UNBROKEN_FULL_EVERY={seconds(_CHAIN * interval_s)}")
    words.append(f"unbroken run --nproc-per-node {min(scenario.gpus, scenario.gpus_per_node)}")
    if scenario.nodes > 1:
        size = f"{scenario.nodes}:{scenario.nodes}" if strategy.name in _NEED_SPARES else scenario.nodes  # further launchers are spares
        words.append(f"--nnodes {size} --rdzv-backend c10d --rdzv-endpoint $MASTER_ADDR:29400")
    if strategy.name in NEED_REPLICAS:
        words.append(f"--policy {strategy.name}")
    return " ".join([*words, "train.py"])
