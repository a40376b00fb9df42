"""Read the recorded node faults that `unbroken simulate --trace` replays.

The formats are a CSV table or Slurm's node events (`outages.py`), the published InfiniteHBD trace,
and the spot instance traces of Bamboo and SkyPilot.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from unbroken.planner.faults import MAX_FAULTS, Fault, Trace
from unbroken.planner.formulas import DAY_S
from unbroken.planner.outages import read_outages
from unbroken.planner.tables import read_rows, read_text

MAX_ROWS = 200_000
_INFINITEHBD_NODES = 400
"""The published size of that cluster. Its trace names only the nodes that failed."""

_SPOT_ROW = re.compile(
    r"""^[ "]*\d+[ "]*([,;\t|])[ "]*(add|remove)\b""", re.IGNORECASE | re.MULTILINE
)


class _NodeEvent(Struct):
    node_id: str
    event_time: Annotated[float, Meta(ge=0, le=3650)]
    event_type: Literal["fault_start", "fault_end"]


class _Sampling(Struct):
    gap_seconds: Annotated[float, Meta(gt=0, le=DAY_S)]


class _Availability(Struct):
    metadata: _Sampling
    data: Annotated[list[Annotated[int, Meta(ge=0, le=MAX_FAULTS)]], Meta(max_length=MAX_ROWS)]


def read_trace(path: str, nodes: int | None = None) -> Trace:
    """Read a trace. The format is recognised from the contents.

    Args:
        path: The file.
        nodes: Size of the recorded cluster, including nodes that never failed. Default: the nodes
            that the file shows.

    Raises:
        ValueError: If the file is not a valid trace. The message names the line and the field.
    """
    text = read_text(path)
    try:
        if text.lstrip().startswith("["):
            trace = _infinitehbd(
                path, msgspec.json.decode(text, type=list[_NodeEvent], strict=False)
            )
        elif text.lstrip().startswith("{"):
            samples = msgspec.json.decode(text, type=_Availability, strict=False)
            gap_s = samples.metadata.gap_seconds
            trace = _from_capacity(
                path,
                [(i * gap_s, held) for i, held in enumerate(samples.data)],
                len(samples.data) * gap_s,
            )
        elif spot := _SPOT_ROW.search(text, endpos=4096):
            trace = _bamboo(path, text, spot)
        else:
            trace = read_outages(path, text, MAX_ROWS)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(f"{path}: not an InfiniteHBD or SkyPilot trace: {error}") from None
    if not trace.nodes or trace.span_s < 60:
        raise ValueError(f"{path}: a trace must cover at least one node and one minute")
    named = len({fault.node for fault in trace.faults})
    if nodes is not None and nodes < named:
        raise ValueError(
            f"--trace-nodes {nodes}: {path} has faults on {named} nodes; give the size of the "
            "whole cluster"
        )
    return msgspec.structs.replace(trace, nodes=nodes or trace.nodes)


def _infinitehbd(path: str, events: Sequence[_NodeEvent]) -> Trace:
    began: dict[str, deque[float]] = defaultdict(deque)
    faults = []
    for index, event in sorted(
        enumerate(events), key=lambda item: (item[1].event_time, item[1].event_type == "fault_end")
    ):
        if event.event_type == "fault_start":
            began[event.node_id].append(event.event_time * DAY_S)
        elif began[event.node_id]:
            faults.append(
                Fault(began[event.node_id].popleft(), event.event_time * DAY_S, node=event.node_id)
            )
        else:
            raise ValueError(
                f"{path}, event {index}: node {event.node_id[:80]!r} has a fault_end but no "
                "fault_start; add or delete one"
            )
    faults += [
        Fault(start_s, math.inf, node=node) for node, starts in began.items() for start_s in starts
    ]
    last_day = max((event.event_time for event in events), default=0.0)
    whole_days = math.floor(last_day) or last_day  # as the publisher counts them
    return Trace(
        faults=faults,
        nodes=max(_INFINITEHBD_NODES, len(began)),
        span_s=last_day * DAY_S,
        days=whole_days,
    )


def _bamboo(path: str, text: str, first_row: re.Match[str]) -> Trace:
    """Read rows of milliseconds, "add" or "remove", and a node. The format has no header."""
    columns = ("milliseconds", "action", "node")
    table = f"{first_row[1].join(columns)}\n{text[first_row.start() :]}"
    skipped = text.count("\n", 0, first_row.start())
    rows = read_rows(
        path,
        table,
        dict.fromkeys(columns, ()),
        required=columns,
        max_rows=MAX_ROWS,
        first_line=skipped,
    )
    held: set[str] = set()
    capacity = [(0.0, 0)]
    for row in sorted(rows, key=lambda row: row.number("milliseconds")):
        action = row.get("action", str.lower)
        if action not in ("add", "remove"):
            raise row.error("action", 'give "add" or "remove"')
        (held.add if action == "add" else held.discard)(row.get("node", str.lower))
        capacity.append((row.number("milliseconds") / 1000, len(held)))
    return _from_capacity(path, capacity, capacity[-1][0])


def _from_capacity(path: str, capacity: Sequence[tuple[float, int]], span_s: float) -> Trace:
    """Turn (time, nodes held) into faults of a cluster of the peak size.

    Nodes missing at first went down before time 0.
    """
    nodes = max((held for _, held in capacity), default=0)
    down_since: list[float] = []
    faults = []
    for index, (at_s, held) in enumerate([*capacity, (math.inf, nodes)]):
        # `down_since` has one time for each missing node. The last to go is the first to return.
        down_since += [at_s if index else -1.0] * (nodes - held - len(down_since))
        while len(down_since) > nodes - held:
            faults.append(Fault(down_since.pop(), at_s, node=str(len(down_since))))
        if len(faults) > MAX_FAULTS:
            raise ValueError(f"{path}: the limit is {MAX_FAULTS:,} faults; use a shorter period")
    return Trace(faults=faults, nodes=nodes, span_s=span_s, days=span_s / DAY_S)
