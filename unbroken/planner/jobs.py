"""Rank waiting jobs by value and deadline, and give the safest nodes to the jobs that lose most in
an outage.

`unbroken plan` calls `place_jobs` for a table of jobs. The result has an `scontrol` command for
each job, which is not run.
"""

from __future__ import annotations

import contextlib
import heapq
import math
import re
import shlex
from collections.abc import Mapping, Sequence

from msgspec import Struct

from unbroken.core.options.intervals import to_seconds
from unbroken.core.readable.dates import date_parser
from unbroken.planner.formulas import HOUR_S
from unbroken.planner.quantities import duration
from unbroken.planner.tables import Row, read_rows, read_text, refuse_totals

MAX_JOBS = 500
MAX_NODES = 131_072
MAX_RISK = 0.5
"""A node that is more likely than not to fail within a day gets no job."""

_NICE_PER_RANK = 100


class Job(Struct, frozen=True):
    """A waiting job. `deadline_s` counts from now."""

    name: str
    nodes: int
    value: float
    hours: float
    deadline_s: float = math.inf

    @property
    def density(self) -> float:
        """Value per node-hour."""
        return self.value / self.nodes / self.hours


class Placement(Struct, frozen=True, kw_only=True):
    """Advice for one job.

    `start_s` counts from now and is None if the job cannot run. Only jobs that start now get
    `nodes`.
    """

    rank: int
    job: str
    start_s: float | None
    nodes: list[str]
    reason: str
    command: str


def read_jobs(path: str, now_s: float) -> list[Job]:
    """Read a table of job, nodes, value, hours and an optional deadline.

    `now_s` is Unix time. Raises ValueError for a bad value.
    """
    columns = {"job": ("jobid", "id"), "nodes": (), "value": (), "hours": (), "deadline": ()}
    rows = read_rows(
        path,
        read_text(path),
        columns,
        required=("job", "nodes", "value", "hours"),
        max_rows=MAX_JOBS,
    )
    to_date = date_parser(row.cells.get("deadline", "") for row in rows)

    def time_left_s(text: str) -> float:
        with contextlib.suppress(ValueError):
            return to_seconds(text)
        return to_date(text) - now_s

    jobs: dict[str, Job] = {}
    for row in rows:
        name = _unique(row, "job", jobs)
        nodes = row.number("nodes")
        hours = row.number("hours")
        if not 1 <= nodes <= MAX_NODES or not nodes.is_integer():
            raise row.error("nodes", f"give a whole number from 1 to {MAX_NODES:,}")
        if not hours:
            raise row.error("hours", "give the remaining run time, above 0")
        deadline_s = row.get("deadline", time_left_s) if "deadline" in row.cells else math.inf
        jobs[name] = Job(name, int(nodes), row.number("value"), hours, deadline_s)
    refuse_totals(rows, "job", ("nodes", "value", "hours"))
    return list(jobs.values())


def read_risks(path: str) -> dict[str, float]:
    """Read a table of node and risk, the probability of a failure within a day.

    Raises ValueError for a bad value.
    """
    risks: dict[str, float] = {}
    rows = read_rows(
        path,
        read_text(path),
        {"node": ("nodename", "host"), "risk": ()},
        required=("node", "risk"),
        max_rows=MAX_NODES,
    )
    for row in rows:
        name, risk = _unique(row, "node", risks), row.number("risk")
        if not re.fullmatch(r"[\w.-]+", name):
            raise row.error("node", "give one host name per row")
        if risk > 1:
            raise row.error("risk", "give a probability, such as 0.02 or 2%")
        risks[name] = risk
    refuse_totals(rows, "node", ("risk",))
    return risks


def _unique(row: Row, column: str, seen: Mapping[str, object]) -> str:
    name = row.get(column, str)
    # A spreadsheet may format the job id 12345 as "12,345" or "12345.00".
    if re.fullmatch(r"(\d{1,3}([,.\s]\d{3})+|\d+)([.,]00?)?", name) and column == "job":
        name = re.sub(r"[.,]00?$|\D", "", name)
    if name in seen or not name.isprintable():
        raise row.error(column, "give each row its own name, without control characters")
    return name


def place_jobs(
    jobs: Sequence[Job], risks: Mapping[str, float], capacity: int | None = None
) -> list[Placement]:
    """Order the jobs and assign nodes.

    Jobs are ordered by value per node-hour. One that would miss its deadline moves to the front if
    that raises the total value finished on time. This is a greedy heuristic without backfill.

    Args:
        jobs: The waiting jobs.
        risks: The free nodes, each with its probability of failing within a day. May be empty.
        capacity: The number of free nodes if `risks` is empty. Default: enough for the largest job.
    """
    safest = sorted(
        (node for node in risks if risks[node] <= MAX_RISK), key=lambda node: (risks[node], node)
    )
    capacity = len(safest) if risks else capacity or max(job.nodes for job in jobs)
    order = sorted(
        (job for job in jobs if job.nodes <= capacity),
        key=lambda job: (_is_late(job, 0), -job.density, job.name),
    )
    # `starts` keeps the jobs in the order in which they start.
    starts, promoted = _start_times(order, capacity), set()
    # Each promotion goes to the very front, so the job with the nearest deadline is tried last.
    for job in sorted(order, key=lambda job: -job.deadline_s):
        if _is_late(job, starts[job]):
            trial = _start_times([job, *(other for other in starts if other is not job)], capacity)
            if _value_on_time(trial) > _value_on_time(starts):
                starts = trial
                promoted.add(job)
    assigned: dict[Job, list[str]] = {}
    for job in sorted(
        (job for job in starts if starts[job] == 0), key=lambda job: -job.value / job.hours
    ):
        assigned[job] = safest[: job.nodes]
        safest = safest[job.nodes :]

    unsafe = ",".join(sorted(node for node in risks if risks[node] > MAX_RISK))
    placements = []
    for rank, job in enumerate([*starts, *(job for job in jobs if job not in starts)], start=1):
        nodes, reasons = sorted(assigned.get(job, [])), [f"value {job.density:,.2f} per node-hour"]
        if job not in starts:
            reasons.append(f"needs {job.nodes} nodes, but only {capacity} are usable")
        elif _is_late(job, starts[job]):
            reasons.append(
                "misses its deadline by "
                f"{duration(starts[job] + job.hours * HOUR_S - job.deadline_s)}"
            )
        elif job.deadline_s < math.inf:
            reasons.append(
                "moved up to meet its deadline" if job in promoted else "meets its deadline"
            )
        if nodes:
            reasons.append(
                f"{1 - math.prod(1 - risks[node] for node in nodes):.1%} risk of a node failure "
                "within a day"
            )
        key = "JobId" if re.fullmatch(r"[0-9]+([_+][0-9]+)?", job.name) else "JobName"
        words = ["scontrol", "update", f"{key}={job.name}", f"Nice={(rank - 1) * _NICE_PER_RANK}"]
        if nodes:
            words.append(f"ReqNodeList={','.join(nodes)}")
        elif unsafe and job in starts:
            words.append(f"ExcNodeList={unsafe}")
        command = shlex.join(words)
        placements.append(
            Placement(
                rank=rank,
                job=job.name,
                start_s=starts.get(job),
                nodes=nodes,
                reason="; ".join(reasons),
                command=command,
            )
        )
    return placements


def _start_times(order: Sequence[Job], free: int) -> dict[Job, float]:
    """Start the jobs in this order on `free` nodes, each as soon as enough of them are idle."""
    running: list[tuple[float, int]] = []
    starts, now_s = {}, 0.0
    for job in order:
        while free < job.nodes:
            now_s, released = heapq.heappop(running)
            free += released
        starts[job] = now_s
        free = free - job.nodes
        heapq.heappush(running, (now_s + job.hours * HOUR_S, job.nodes))
    return starts


def _is_late(job: Job, start_s: float) -> bool:
    return start_s + job.hours * HOUR_S > job.deadline_s


def _value_on_time(starts: Mapping[Job, float]) -> float:
    return math.fsum(job.value for job, start_s in starts.items() if not _is_late(job, start_s))
