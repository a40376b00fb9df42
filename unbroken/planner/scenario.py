"""The inputs of the cost model and the simulator, with their limits and the source of each value.

A user gives a few, such as `--gpus` and `--params`. `build_scenario` takes the others from a
measured run, from published figures or from assumptions, and `--explain` lists them all.
"""

from __future__ import annotations

import difflib
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, Literal

import numpy as np
from msgspec import Struct

from unbroken.planner.formulas import DAY_S, HOUR_S

Source = Literal["given", "measured", "published", "assumed"]

MAX_GPUS = 1 << 20
PRESETS = {"good": 1.3, "meta-rsc2": 2.34, "llama3": 3.79, "meta-rsc1": 6.5}
"""Published interruptions per 1,000 node-days: ByteRobust's dense job, Meta's two research
clusters, and Llama 3 405B.
"""

_PUBLISHED_GPUS = (2048, 4096, 8192, 16384)
_PUBLISHED_S = {"restart_s": (46, 51, 54, 65), "requeue_s": (454, 545, 635, 768)}
_SHARD_BYTES = 4e9
_RESCUED_FROM_REPLICAS = 0.9
"""The default `rescue_share` with replicas. It assumes that a tenth of a step is the update.

Without replicas the share is 0, because a shard is lost with its node.
"""
_PCIE_BYTES_PER_S = 55.6e9
_NIC_BYTES_PER_S = 50e9
_NODE_STORAGE_BYTES_PER_S = 2e9
_LLAMA3_STORAGE_BYTES_PER_S, _LLAMA3_GPUS = 2e12, 16384


def _input(
    default: float, low: float, high: float, meaning: str, source: Source = "assumed"
) -> Any:
    return field(
        default=default, metadata={"low": low, "high": high, "meaning": meaning, "source": source}
    )


class Input(Struct, frozen=True):
    """One input of a scenario, as `--explain` lists it."""

    name: str
    value: float
    source: Source
    meaning: str


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A job on a cluster.

    Use `build_scenario`, which checks the values and fills in those that depend on the job's size.
    """

    gpus: int = _input(8, 1, MAX_GPUS, "GPUs of the job")
    gpus_per_node: int = _input(8, 1, 1024, "GPUs in a node")
    days: float = _input(30.0, 1e-4, 3650, "wall time of the job")
    params: float = _input(70e9, 1, 1e15, "model parameters")
    state_bytes: float = _input(0.0, 1, 1e17, "weights and optimizer state; 14 bytes per parameter")
    replicas: int = _input(
        1, 1, MAX_GPUS, "data-parallel replicas; as many as leave at most 4 GB of state on a GPU"
    )
    step_s: float = _input(5.0, 1e-6, DAY_S, "duration of a step")

    failure_rate: float = _input(
        6.5,
        0,
        1e6,
        "node faults per 1,000 node-days, relapses included (see --preset)",
        "published",
    )
    crashes_per_day: float = _input(0.0, 0, 1e6, "failures of the job that lose no node")
    burst_share: float = _input(
        0.04, 0, 1, "share of node faults that hit several nodes", "published"
    )
    burst_nodes: int = _input(3, 2, 4096, "nodes lost in a burst")
    switch_share: float = _input(0.01, 0, 1, "share of node faults that are the loss of a switch")
    switch_nodes: int = _input(32, 1, 4096, "nodes behind a switch", "published")
    switch_repair_s: float = _input(HOUR_S, 0, 1e8, "time to repair a switch")
    relapse: float = _input(
        0.22,
        0,
        0.9,
        "share of repaired nodes that fail again within a day (InfiniteHBD trace)",
        "published",
    )
    repair_s: float = _input(
        133 * HOUR_S,
        0,
        1e8,
        "mean time to repair or replace a node (InfiniteHBD trace)",
        "published",
    )
    repair_sigma: float = _input(
        1.94, 0, 3, "lognormal spread of repairs, from that trace's median of 20 h", "published"
    )
    spares: int = _input(
        -1,
        -1,
        MAX_GPUS,
        "replacement nodes; -1 is the cheapest pool in plan, and spare_coverage in simulate",
    )
    spare_coverage: float = _input(
        0.99, 0, 1, "share of the time for which the pool must be large enough"
    )

    detect_s: float = _input(
        10.0, 0, DAY_S, "time to detect a failure; 10 to 30 s in well-run fleets", "published"
    )
    restart_s: float = _input(
        0.0,
        0,
        DAY_S,
        "restart on warm nodes (ByteRobust, 2,048 to 16,384 GPUs; extrapolated outside)",
    )
    requeue_s: float = _input(0.0, 0, DAY_S, "restart through the scheduler (ByteRobust, likewise)")
    regroup_s: float = _input(24.0, 0, DAY_S, "rebuilding the communicators of running processes")
    takeover_s: float = _input(
        0.0,
        0,
        DAY_S,
        "promoting a shadow replica; regroup_s, because the communicators are rebuilt",
    )
    join_s: float = _input(
        0.0, 0, DAY_S, "pause when a replacement joins running replicas; regroup_s"
    )
    recovery_sigma: float = _input(
        1.0, 0, 3, "lognormal spread of recovery times around their mean"
    )
    operator_s: float = _input(
        HOUR_S, 0, 1e7, "time until a job is resubmitted after the launcher has given up"
    )

    interval_s: float = _input(0.0, 0, DAY_S, "training time between snapshots; 0 chooses the best")
    snapshot_s: float = _input(
        0.0, 0, DAY_S, "training time between memory snapshots; 0 follows snapshot_share"
    )
    overhead_ratio: float = _input(
        0.0, 0, 1e9, "unbroken's own work in the steps, apart from stalls, per second of training"
    )
    straggler_ratio: float = _input(0.0, 0, 1e9, "extra time of slow steps, likewise")
    evaluation_ratio: float = _input(0.0, 0, 1e9, "time of evaluations, likewise")
    unsaved_s: float = _input(
        0.0,
        0,
        DAY_S,
        "training time since the last snapshot, if the simulation begins in a running job",
    )
    stall_s: float = _input(0.0, 0, 1e7, "wait for a memory snapshot; a GPU's state at 55.6 GB/s")
    restore_s: float = _input(0.0, 0, 1e7, "restore from a peer's memory; a GPU's state at 50 GB/s")
    trailing_stall_s: float = _input(
        0.015, 0, 1e7, "stall of a memory snapshot that is copied behind the next step"
    )
    snapshot_share: float = _input(
        0.01,
        0,
        1,
        "share of the training time for automatic memory snapshots, unless interval_s is set",
    )
    rescue_share: float = _input(
        0.0,
        0,
        1,
        "share of failures whose last finished step is rescued; 0.9 with replicas, else 0",
    )
    rescue_s: float = _input(
        0.0, 0, 1e7, "duration of a rescue; twice stall_s, for hashing and copying"
    )
    storage_bytes_per_s: float = _input(
        100e9,
        1e3,
        1e15,
        "shared storage; from 100 GB/s to Llama 3's 2 TB/s by size, at most 2 GB/s per node",
    )
    write_s: float = _input(0.0, 0, 1e14, "writing a checkpoint at that bandwidth")
    read_s: float = _input(0.0, 0, 1e14, "reading a checkpoint once at that bandwidth")
    delta_ratio: float = _input(
        0.78, 0, 1, "size of a lossless incremental checkpoint relative to a full one"
    )
    storage_price: float = _input(0.023, 0, 1e9, "price of a GB-month, in the currency of --price")

    recall: float = _input(0.0, 0, 1, "share of node faults that a predictor announces in time")
    precision: float = _input(
        0.854, 0.01, 1, "share of the predictor's alarms that are right (ByteDance)", "published"
    )
    migration_s: float = _input(
        20.0,
        0,
        DAY_S,
        "pause to move off a node after an alarm (TrainMover, 1,024 GPUs)",
        "published",
    )

    sources: Mapping[str, Source] = field(default_factory=dict)

    @property
    def nodes(self) -> int:
        """Nodes of the job, without spares."""
        return math.ceil(self.gpus / self.gpus_per_node)

    @property
    def wall_s(self) -> float:
        """Wall time of the job."""
        return self.days * DAY_S

    @property
    def node_faults_per_s(self) -> float:
        """Rate of the failures that take at least one node."""
        return self.nodes * self.failure_rate / 1000 / DAY_S

    @property
    def failures_per_s(self) -> float:
        """Rate of all failures that come without warning."""
        return self.node_faults_per_s * (1 - self.recall) + self.crashes_per_day / DAY_S

    @property
    def has_measured_interval(self) -> bool:
        """True if `interval_s` is what a run has had, and not what someone has asked for."""
        return self.sources.get("interval_s") == "measured"

    def inputs(self) -> list[Input]:
        """List every input with its value and source."""
        return [
            Input(
                name,
                getattr(self, name),
                self.sources.get(name, spec.metadata["source"]),
                spec.metadata["meaning"],
            )
            for name, spec in _FIELDS.items()
        ]


_FIELDS = {spec.name: spec for spec in fields(Scenario) if spec.metadata}


def build_scenario(
    given: Mapping[str, float],
    measured: Mapping[str, float] | None = None,
    preset: str = "meta-rsc1",
) -> Scenario:
    """Build a scenario from given values, then measured ones, then the preset and the defaults.

    Raises:
        ValueError: If a name or the preset is unknown, or a value is outside its limits.
    """
    if preset.lower() not in PRESETS:
        raise ValueError(f"--preset {preset!r}: choose one of {', '.join(PRESETS)}")
    values = {name: _checked(name, value) for name, value in {**(measured or {}), **given}.items()}
    sources: dict[str, Source] = {name: "given" if name in given else "measured" for name in values}
    values.setdefault("failure_rate", PRESETS[preset.lower()])
    job = Scenario(**values)
    if job.replicas > job.gpus:
        raise ValueError(f"replicas={job.replicas}: give at most the number of GPUs ({job.gpus})")

    state_bytes = values.setdefault("state_bytes", 14 * job.params)
    # A replica takes the smallest power of two of nodes that leaves at most 4 GB on each GPU.
    replica_nodes = 2 ** max(
        0, math.ceil(math.log2(state_bytes / _SHARD_BYTES / job.gpus_per_node))
    )
    gpu_bytes = (
        state_bytes * values.setdefault("replicas", max(1, job.nodes // replica_nodes)) / job.gpus
    )
    values.setdefault("stall_s", gpu_bytes / _PCIE_BYTES_PER_S)
    values.setdefault("rescue_s", 2 * values["stall_s"])
    values.setdefault("rescue_share", _RESCUED_FROM_REPLICAS if values["replicas"] > 1 else 0.0)
    values.setdefault("restore_s", gpu_bytes / _NIC_BYTES_PER_S)
    bandwidth = values.setdefault("storage_bytes_per_s", _storage_bytes_per_s(job))
    values.setdefault("write_s", state_bytes / bandwidth)
    values.setdefault("read_s", state_bytes / bandwidth)
    values.setdefault("takeover_s", job.regroup_s)
    values.setdefault("join_s", job.regroup_s)
    for name, published_s in _PUBLISHED_S.items():
        values.setdefault(name, _at_size(job.gpus, published_s))
        sources.setdefault(
            name,
            "published" if _PUBLISHED_GPUS[0] <= job.gpus <= _PUBLISHED_GPUS[-1] else "assumed",
        )
    return replace(job, **values, sources=sources)


def _storage_bytes_per_s(job: Scenario) -> float:
    """Return the default bandwidth of the storage, which grows with the cluster.

    With a fixed bandwidth, blocking checkpoints would do worse than they did for Llama 3.
    """
    in_proportion = _LLAMA3_STORAGE_BYTES_PER_S * min(1.0, job.gpus / _LLAMA3_GPUS)
    return min(max(job.storage_bytes_per_s, in_proportion), job.nodes * _NODE_STORAGE_BYTES_PER_S)


def _at_size(gpus: int, published_s: tuple[int, ...]) -> float:
    """Interpolate by doublings.

    Smaller jobs get the first value; larger ones continue the mean growth per doubling.
    """
    growth_s = (published_s[-1] - published_s[0]) / (len(published_s) - 1)
    beyond = max(0.0, math.log2(gpus / _PUBLISHED_GPUS[-1]))
    return (
        float(np.interp(math.log2(gpus), np.log2(_PUBLISHED_GPUS), published_s)) + beyond * growth_s
    )


def _checked(name: str, value: float) -> Any:
    if name not in _FIELDS:
        hint = "".join(
            f"did you mean {close}? " for close in difflib.get_close_matches(name[:64], _FIELDS, 1)
        )
        raise ValueError(f"unknown input {name!r}: {hint}--explain lists all inputs")
    spec = _FIELDS[name]
    low = spec.metadata["low"]
    high = spec.metadata["high"]
    is_whole = isinstance(spec.default, int)
    if not low <= value <= high or (is_whole and value != int(value)):
        raise ValueError(
            f"{name}={value:.10g}: give a {'whole ' * is_whole}number from {low:g} to {high:,.10g}"
        )
    return int(value) if is_whole else float(value)
