"""The records that the nodes' health monitors exchange as files in a shared directory.

Each node writes a `NodeReport` and reads those of its two neighbours. Only node 0 gets them all
(see `gathering`). It writes `Baseline` for the other nodes and `JobHealth` for `unbroken status`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from statistics import median

from msgspec import Struct
from msgspec.structs import replace

from unbroken.health.drains import Drain, read_drains
from unbroken.health.files import job_directory, read_json, write_json
from unbroken.health.indicators import ACCELERATOR_KINDS
from unbroken.health.network.links import Link
from unbroken.health.network.prober import Contact
from unbroken.health.records import Device, Finding
from unbroken.health.verdicts import NodeVerdict
from unbroken.store.logs.board import read_board
from unbroken.store.tiers.choose import tier_at

BASELINE_FILE = "baseline.json"
SUMMARY_FILE = "summary.json"
MIN_DATA_WAIT_S = 0.02
DATA_REMEDY = "Use more DataLoader workers or faster storage, or preprocess the data beforehand."

Readings = dict[str, float]
"""Values by indicator."""

_WORST: dict[str, Callable[[list[float]], float]] = {
    "temp_c": max,
    "power_w": max,
    "util_pct": min,
    "mem_used_mib": max,
}


class RankTimes(Struct, frozen=True):
    """Medians over a rank's recent steps. `units` is its number of micro-batches."""

    compute_s: float
    collective_s: float
    loader_s: float
    units: float = 1


class NodeReport(Struct, frozen=True):
    """What one node's monitor has measured. `index` is the node's position in the job.

    Node 0 stores the nodes' verdicts. In a large job a node stores its `first_verdict` itself,
    which spares node 0 a file per node.
    """

    node: str
    index: int
    ranks: tuple[int, ...] = ()
    time: str = ""
    findings: list[Finding] = []
    model_risk: float | None = None
    cpu_busy_pct: float = 0
    rank_times: dict[int, RankTimes] = {}
    links: list[Link] = []
    contact: Contact | None = None
    readings: Readings = {}
    unchecked: list[str] = []
    first_verdict: NodeVerdict | None = None


class Baseline(Struct, frozen=True):
    """What node 0 tells the other monitors about the network.

    `bytes_per_s` is the rate of good links by interface. `avoided` has the first rank of each node
    that transfers of snapshots should avoid.
    """

    bytes_per_s: dict[str, float] = {}
    avoided: frozenset[int] = frozenset()


class JobHealth(Struct, frozen=True):
    """Node 0's view at the Unix time `checked_s`.

    Attributes:
        nodes: The verdicts on the job's nodes, and on recent members that are not healthy.
        silent: The indexes of the nodes whose monitor does not report.
        link_faults: Bad links for which neither end can be blamed.
        links: The links to each node.
        ranks: The ranks of each node that reports.
        drains: The standing drain requests. `read_health` adds them.
        silent_names: The names of the `silent` nodes that have reported before, and are not known
            to be lost.
        readings: The newest readings of each node that has accelerators.
        telemetry: The directory with the nodes' telemetry, as node 0 sees it.
        unchecked: The parts that monitors cannot see, such as "kernel log", each with its number of
            nodes.
    """

    checked_s: float
    nodes: list[NodeVerdict] = []
    silent: list[int] = []
    link_faults: list[Finding] = []
    rank_times: dict[int, RankTimes] = {}
    links: dict[str, list[Link]] = {}
    drains: list[Drain] = []
    ranks: dict[str, tuple[int, ...]] = {}
    silent_names: dict[int, str] = {}
    readings: dict[str, Readings] = {}
    telemetry: str = ""
    unchecked: dict[str, int] = {}

    def data_wait(self) -> str:
        """Return a sentence if the median rank spends most of its step waiting for data, and
        otherwise "".
        """
        if not self.rank_times:
            return ""
        loader_s = median(times.loader_s for times in self.rank_times.values())
        step_s = median(
            times.loader_s + times.compute_s + times.collective_s
            for times in self.rank_times.values()
        )
        if loader_s <= max(step_s / 2, MIN_DATA_WAIT_S):
            return ""
        return f"The job mostly waits for data: {loader_s:.2f} s of each {step_s:.2f} s step."

    def silent_name(self, index: int) -> str:
        """Return the name of a silent node, or else its position."""
        return self.silent_names.get(index, f"node {index}")


def read_health(run: str, lineage: str, now_s: float) -> JobHealth | None:
    """Return the health of a run's nodes, or None if they were never monitored."""
    health = read_json(job_directory(run, lineage) / SUMMARY_FILE, JobHealth)
    if health is None:
        return None
    health = replace(
        health,
        nodes=[verdict.at(now_s) for verdict in health.nodes],
        drains=list(read_drains(Path(run)).values()),
    )
    return _with_silent(health, read_board(tier_at(run), now_s).missing)


def _with_silent(health: JobHealth, missing: dict[int, str]) -> JobHealth:
    """Mark as silent the nodes that the launchers report as missing.

    Node 0's monitor notices a missing node only after several intervals, and may itself be missing.
    """
    unnoticed = {index: name for index, name in missing.items() if name in health.ranks}
    names = set(unnoticed.values())
    return replace(
        health,
        nodes=[one for one in health.nodes if one.node not in names or one.state != "healthy"],
        silent=sorted({*health.silent, *unnoticed}),
        silent_names=health.silent_names | unnoticed,
        links={name: links for name, links in health.links.items() if name not in names},
    )


def report_path(directory: Path, index: int) -> Path:
    """Return the file of a node's report."""
    return directory / f"node-{index}.json"


def write_report(directory: Path, report: NodeReport) -> float:
    """Publish a report for this user only, because it holds the listener's secret.

    Returns the time on the file server's clock.
    """
    path = report_path(directory, report.index)
    write_json(path, report, 0o600)
    return path.stat().st_mtime


def read_reports(directory: Path, indexes: Iterable[int], since_s: float) -> list[NodeReport]:
    """Return the reports written after `since_s` on the file server's clock.

    The nodes' own clocks need not agree.
    """
    return [
        report
        for index in indexes
        if (report := read_json(report_path(directory, index), NodeReport, since_s))
    ]


def node_readings(devices: Sequence[Device]) -> Readings:
    """Return the highest temperature, power and memory use, and the lowest utilization.

    A mean would hide one bad device.
    """
    accelerators = [device for device in devices if device.kind in ACCELERATOR_KINDS]
    readings = {}
    for name, worst in _WORST.items():
        if values := [device.values[name] for device in accelerators if name in device.values]:
            readings[name] = round(worst(values), 1)
    return readings
