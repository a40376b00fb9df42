"""Everything that the pages and the Prometheus metrics show about a run at one moment.

A `Watcher` builds a new, frozen `View` at each update, so request threads need no lock.
"""

from __future__ import annotations

from pathlib import Path
from statistics import fmean

import numpy as np
from msgspec import Struct

from unbroken.core.journal.records import EventRecord
from unbroken.core.protocol.vector_clock import ClockEntry
from unbroken.health.job.reports import JobHealth, Readings
from unbroken.health.network.links import Link
from unbroken.health.records import Finding
from unbroken.planner.formulas import HOUR_S
from unbroken.planner.quantities import Money
from unbroken.reporting.budget import Cost
from unbroken.reporting.commands import Commands
from unbroken.reporting.launch_log import LaunchEntry
from unbroken.reporting.ledger import Ledger
from unbroken.reporting.state import Status
from unbroken.web.series import Curve, Points, curve_of

STALL_S = 300.0
STALL_STEPS = 20
NODE_STATES = ("failing", "suspect", "silent", "probation", "healthy", "unmonitored")
"""Worst first."""

TIERS = {
    "memory": ("Memory", "a worker's failure"),
    "peer": ("Peer memory", "a node's loss"),
    "local disks": ("Local disks", "the loss of all processes"),
    "disk": ("Storage", "the whole job's loss"),
    "copy": ("Copy", "the storage's loss"),
    "archive": ("Archive", "the storage's loss"),
}
"""Each tier's name, and what it survives."""


class History(Struct, frozen=True, kw_only=True):
    """The part of a view that needs the whole journal: the ledger, the cost and the metrics.

    `survives_to` has each generation's last surviving step, `rolled_back` the generations whose
    later steps were computed again, and `offsets_s` what turns their times into Unix time.
    """

    ledger: Ledger
    cost: Cost | None = None
    commands: Commands = Commands()
    series: dict[str, Points] = {}
    survives_to: dict[int, int] = {}
    rolled_back: frozenset[int] = frozenset()
    offsets_s: dict[int, float] = {}

    def curve(self, name: str, *, by_time: bool = False) -> Curve:
        """Return the curve of a metric in `series`, over the steps or over Unix time."""
        return curve_of(
            self.series[name],
            self.survives_to,
            self.rolled_back,
            self.offsets_s if by_time else None,
        )

    def time_of(self, step: int) -> float:
        """Return the Unix time at which a surviving step ended, or 0 if no step survives."""
        name = max(self.series, key=lambda name: len(self.series[name]))
        steps, times_s = self.curve(name).kept[:, 0], self.curve(name, by_time=True).kept[:, 0]
        return float(np.interp(step, steps, times_s)) if len(steps) else 0.0


class Exposure(Struct, frozen=True):
    """What the loss of a node would cost.

    The job would resume from `tier`, or from its start if that is None. `seconds` is the time of
    the repeated `steps` plus the run's mean outage so far.
    """

    tier: str | None
    steps: int
    seconds: float | None
    money: Money | None


class Node(Struct, frozen=True, kw_only=True):
    """A node of the job, or a former one that is not healthy.

    `state` is one of `NODE_STATES`, and `drain` a drain request's reason.
    """

    name: str
    state: str
    is_member: bool = True
    reasons: tuple[Finding, ...] = ()
    links: list[Link] = []
    drain: str | None = None
    exposure: Exposure | None = None
    readings: Readings = {}


class View(Struct, frozen=True, kw_only=True):
    """A run as it was read at the Unix time `read_s`.

    Attributes:
        status: None until the folder holds a run.
        error: Why the last attempt to read the folder failed. The other fields are then older.
        is_partial: Only the ends of the newest journal were read.
        last_step_s: The Unix time of the last progress, or a later time if that is not known. None
            if the run records no steps.
        stepped_s: The Unix time of the last completed step. Unlike `last_step_s`, a restart does
            not change it.
        telemetry: The directories that may hold the nodes' telemetry.
        peer_clock: For each range of ranks, the step of its snapshot in another node's memory.
        problems: The journal's events about checkpoints that failed or are damaged, unless a later
            success superseded them.
    """

    directory: str
    read_s: float
    status: Status | None = None
    error: str | None = None
    is_partial: bool = False
    history: History | None = None
    health: JobHealth | None = None
    last_step_s: float | None = None
    stepped_s: float | None = None
    telemetry: tuple[Path, ...] = ()
    stall_after_s: float | None = None
    peer_clock: list[ClockEntry] = []
    problems: list[EventRecord] = []
    unreadable_journals: list[str] = []
    price: Money | None = None
    launches: list[LaunchEntry] = []

    @property
    def is_live(self) -> bool:
        """True if the job's processes exist."""
        return self.status is not None and self.status.is_live

    @property
    def step(self) -> int:
        """The last completed step."""
        return self.status.step if self.status else 0

    @property
    def step_s(self) -> float | None:
        """The recent duration of a step, or its mean over the run."""
        if self.status and self.status.steps_per_s:
            return 1 / self.status.steps_per_s
        ledger = self.history and self.history.ledger
        return ledger.productive_s / ledger.steps if ledger and ledger.steps > 0 else None

    @property
    def stall_threshold_s(self) -> float:
        """A live run is stalled after this long without a step."""
        return self.stall_after_s or max(STALL_S, STALL_STEPS * (self.step_s or 0))

    @property
    def idle_s(self) -> float | None:
        """The time since the last progress, if the run records steps."""
        return None if self.last_step_s is None else self.read_s - self.last_step_s

    @property
    def is_stalled(self) -> bool:
        """True if a job that should train has made no progress for too long."""
        is_due = self.status is not None and self.status.phase in ("running", "recovering")
        return is_due and (self.idle_s or 0.0) > self.stall_threshold_s

    @property
    def state(self) -> str:
        """The word that people see: the phase, unless the run is stalled or none was read."""
        if self.status is None:
            return "unreadable" if self.error else "waiting"
        return "stalled" if self.is_stalled else self.status.phase

    def snapshots(self) -> dict[str, int]:
        """Return the newest step in each of the `TIERS` that has all ranks."""
        if self.status is None:
            return {}
        steps = {name: tier.step for name, tier in self.status.tiers.items()}
        if (
            self.peer_clock
            and sum(entry.last_rank - entry.first_rank + 1 for entry in self.peer_clock)
            >= self.status.ranks
        ):
            steps["peer"] = min(self.status.step, *(entry.step for entry in self.peer_clock))
        return {name: steps[name] for name in TIERS if name in steps}

    def nodes(self) -> list[Node]:
        """Return the job's nodes in order, then the former ones."""
        if self.status is None or not self.status.nodes:
            return []
        status, health = self.status, self.health or JobHealth(0)
        per_node, outage_s = max(1, status.ranks // status.nodes), self._mean_outage_s()
        drains = {drain.node: drain.reason for drain in health.drains}
        verdicts = {one.node: one for one in health.nodes}

        def node(name: str, state: str, first_rank: int | None) -> Node:
            verdict = verdicts.get(name)
            return Node(
                name=name,
                state=verdict.state if verdict else state,
                is_member=first_rank is not None,
                reasons=verdict.reasons if verdict else (),
                links=health.links.get(name, []),
                drain=drains.get(name),
                readings=health.readings.get(name, {}),
                exposure=self._exposure(status, first_rank, outage_s)
                if first_rank is not None and self.is_live
                else None,
            )

        if self.health is None:
            known = status.node_names or (status.hosts if status.nodes == 1 else [])
            names = [*known, *(f"node {index}" for index in range(len(known), status.nodes))]
            return [node(name, "unmonitored", index * per_node) for index, name in enumerate(names)]
        members = [
            (min(health.ranks.get(name, ()), default=index * per_node), name, "healthy")
            for index, name in enumerate(health.links)
        ]
        members += [
            (index * per_node, health.silent_name(index), "silent") for index in health.silent
        ]
        present = {name for _, name, _ in members}
        former = [name for name in verdicts | drains if name not in present]
        return [
            *(node(name, state, rank) for rank, name, state in sorted(members)),
            *(node(name, "unmonitored", None) for name in former),
        ]

    def _mean_outage_s(self) -> float:
        failures = self.history.ledger.failures if self.history else []
        return fmean(failure.outage_s for failure in failures) if failures else 0.0

    def _exposure(self, status: Status, rank: int, outage_s: float) -> Exposure | None:
        if not status.tiers and self.last_step_s is None:  # the script keeps its own checkpoints
            return None
        sources = [(status.tiers["disk"].step, "disk")] if "disk" in status.tiers else []
        sources += [
            (entry.step, "peer")
            for entry in self.peer_clock
            if entry.first_rank <= rank <= entry.last_rank
        ]
        step, tier = max(sources, default=(0, None))
        steps = max(0, status.step - step)
        seconds = None if self.step_s is None else steps * self.step_s + outage_s
        price = self.price
        money = (
            Money(price.amount * status.ranks * seconds / HOUR_S, price.currency)
            if price and seconds is not None
            else None
        )
        return Exposure(tier, steps, seconds, money)
