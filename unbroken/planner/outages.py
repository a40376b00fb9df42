"""Read a table with one row per outage, such as `sacctmgr --parsable2 show event` writes, and tell
faults from planned maintenance.

`traces.py` calls `read_outages` for a file of `unbroken simulate --trace` in no other known format.
"""

from __future__ import annotations

import contextlib
import math
import re
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence

from unbroken.core.options.intervals import to_seconds
from unbroken.core.readable.dates import date_parser
from unbroken.core.readable.hostlists import hosts_in_cell
from unbroken.planner.faults import MAX_FAULTS, Fault, Trace
from unbroken.planner.formulas import DAY_S
from unbroken.planner.tables import Row, read_rows

MIN_MASS_DRAIN = 8

MAX_ROWS_OF_NODE = 10_000
"""That is one an hour for over a year. Such a node flaps, or the column names no nodes."""

_REASONS = (
    "reason",
    "cause",
    "comment",
    "note",
    "notes",
    "description",
    "type",
    "kind",
    "category",
)
_COLUMNS = {
    "node": ("nodename", "nodeid", "host"),
    "start": ("timestart", "starttime"),
    "end": ("timeend", "endtime"),
    **dict.fromkeys(("state", "planned", *_REASONS), ()),
}
_DOWN_STATE = re.compile(r"down|dr(ai)?n|fail|not?_respond|\*", re.IGNORECASE)
_UP_STATE = re.compile(r"idle|alloc|mix|comp|power|res|plan|cloud|future|^(up|ok)$", re.IGNORECASE)
_PLANNED_STATE = re.compile(r"maint|reboot|[$@^]", re.IGNORECASE)
_PLANNED_REASON = re.compile(
    r"\b(maint|planned|scheduled|preventive|routine|upgrad|updat|patch|reserv|decommission|"
    r"re-?imag|reinstall|reprovision|rolling)|reboot (asap|requested|issued)|power(ed|ing) down|"
    r"维护|升级",
    re.IGNORECASE,
)
_FAULT_REASON = re.compile(
    r"\b((un|not |non-?)(planned|scheduled)|unexpected|emergency|urgent|s?xid|ecc|fail|fault|"
    r"error|bad|broken|crash|dead|fell|fallen|rma\b|replac|repair|time[d ]*out|hung)|故障",
    re.IGNORECASE,
)


def read_outages(path: str, text: str, max_rows: int) -> Trace:
    """Return the faults.

    Planned maintenance is left out, but counts for the size of the cluster and the length of the
    trace.

    Raises:
        ValueError: The table is invalid. The message names the line and the field.
    """
    if re.search(r"NodeName +Time ?Start", text[:4096]):
        raise ValueError(
            f"{path}: sacctmgr shortens the names in this table; save the output of `sacctmgr "
            "--parsable2 show event` instead"
        )
    rows = read_rows(path, text, _COLUMNS, required=("node", "start", "end"), max_rows=max_rows)
    unknown_states = _unknown_states(rows)
    # Slurm also lists cluster events and power saving.
    if any("state" in row.cells for row in rows):
        rows = [
            row for row in rows if "node" in row.cells and (_is_down(row) or _is_maintenance(row))
        ]
        if not rows:
            raise ValueError(
                f"{path}: no row has the state DOWN, DRAIN or FAIL; remove the state column to "
                "count every row"
            )
    for node, count in Counter(row.cells.get("node", "") for row in rows).most_common(1):
        if count > MAX_ROWS_OF_NODE:
            raise ValueError(
                f"{path}: the node {node[:80]!r} has {count:,} rows, and the limit is "
                f"{MAX_ROWS_OF_NODE:,}; leave that node out, or use a shorter period"
            )
    to_time = date_parser(row.cells.get(column, "") for row in rows for column in ("start", "end"))
    with contextlib.suppress(ValueError):  # the first row tells whether times are seconds or dates
        rows[0].get("start", to_seconds)
        to_time = to_seconds
    zero_s = 0.0 if to_time is to_seconds else min(row.get("start", to_time) for row in rows)

    faults: list[Fault] = []
    planned: list[Fault] = []
    silences: list[Fault] = []  # "not responding": a fault, unless the node is in maintenance
    drains: Counter[tuple[str, str]] = Counter()
    for row in rows:
        outages = _outages(row, to_time, zero_s)
        if _is_planned(row):
            planned += outages
        elif "not responding" in _reason(row).lower():
            silences += outages
        else:
            faults += outages
            if "dr" in row.cells.get("state", "").lower():
                drains[row.cells["start"], _reason(row)] += len(outages)
        if len(faults) + len(planned) + len(silences) > MAX_FAULTS:
            raise row.error("node", f"the limit is {MAX_FAULTS:,} outages; use a shorter period")

    everything = [*faults, *planned, *silences]
    span_s = max(one.start_s if one.end_s == math.inf else one.end_s for one in everything)
    planned = _joined(planned)
    return Trace(
        faults=_joined([*faults, *_outside(silences, planned)]),
        nodes=len({one.node for one in everything}),
        span_s=span_s,
        days=span_s / DAY_S,
        planned=planned,
        warnings=[*unknown_states, *_mass_drains(drains)],
    )


def _outages(row: Row, to_time: Callable[[str], float], zero_s: float) -> list[Fault]:
    start_s = row.get("start", to_time)
    end_s = row.get("end", to_time) if "end" in row.cells else math.inf
    if end_s < start_s:
        raise row.error(
            "end", "it is before the start; correct it, or leave it empty if the node is still down"
        )
    return [
        Fault(start_s - zero_s, end_s - zero_s, node=node.lower())
        for node in row.get("node", hosts_in_cell)
    ]


def _is_down(row: Row) -> bool:
    return bool(
        _DOWN_STATE.search(re.sub(r"(?i)power\w{0,3}_down", "", row.cells.get("state", "down")))
    )


def _unknown_states(rows: Sequence[Row]) -> list[str]:
    """Return a warning for each of the first states that mean neither up nor down."""
    lines: dict[str, int] = {}
    for row in rows:
        if not (_is_down(row) or _is_maintenance(row) or _UP_STATE.search(row.cells["state"])):
            lines.setdefault(row.cells["state"], row.line)
    return [
        f"Rows with the unknown state {state[:80]!r}, as in line {line}, are left out. Write DOWN "
        "if they are faults."
        for state, line in list(lines.items())[:3]
    ]


def _is_maintenance(row: Row) -> bool:
    return "maint" in row.cells.get("state", "").lower()


def _reason(row: Row) -> str:
    return " ".join(row.cells[column] for column in _REASONS if column in row.cells)


def _is_planned(row: Row) -> bool:
    """A reason that names a fault wins: "maintenance: replace the failed GPU" follows a fault."""
    if "planned" in row.cells:
        return row.cells["planned"].lower() in ("1", "true", "y", "yes", "x")
    reason = _reason(row).replace("_", " ")
    if _FAULT_REASON.search(reason):
        return False
    return bool(_PLANNED_REASON.search(reason) or _PLANNED_STATE.search(row.cells.get("state", "")))


def _outside(silences: Sequence[Fault], planned: Sequence[Fault]) -> list[Fault]:
    """Leave out the times at which a node did not respond during its own maintenance.

    `planned` is a result of `_joined`.
    """
    windows = defaultdict(list)
    for window in planned:
        windows[window.node].append(window)

    def is_inside(one: Fault) -> bool:
        earlier = bisect_right(windows[one.node], one.start_s, key=lambda window: window.start_s)
        return bool(earlier) and one.end_s <= windows[one.node][earlier - 1].end_s

    return [one for one in silences if not is_inside(one)]


def _joined(outages: Sequence[Fault]) -> list[Fault]:
    """Join the rows of one outage, such as DRAIN and then DOWN."""
    joined: list[Fault] = []
    for outage in sorted(outages, key=lambda one: (one.node, one.start_s)):
        if joined and joined[-1].node == outage.node and outage.start_s <= joined[-1].end_s:
            joined[-1] = joined[-1]._replace(end_s=max(joined[-1].end_s, outage.end_s))
        else:
            joined.append(outage)
    return joined


def _mass_drains(drains: Counter[tuple[str, str]]) -> list[str]:
    return [
        f"{count:,} nodes were drained at {start} for {reason[:80]!r}, and count as faults. Add "
        "'planned' to the reason if it was."
        for (start, reason), count in drains.most_common(3)
        if count >= MIN_MASS_DRAIN
    ]
