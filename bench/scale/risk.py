"""Fit the daily risk after a repair to the first half of a fault trace, and score the ranking of
nodes on the second half.

    python -m bench.scale.risk fault_trace.json

The trace is StepFun's InfiniteHBD (SIGCOMM 2025, Apache-2.0), or another that `unbroken simulate`
reads. `fitted` is what `RISK_AFTER_REPAIR` holds for InfiniteHBD.

Each fault and repair goes through `NodeVerdict.updated`. Some time before each fault of the second
half, the nodes in service are ordered by `NodeVerdict.risk_level`, and the first 5 % of the cluster
are chosen. Where a level fits only in part, its nodes count with their chance in a random draw. A
fault on a node that was down at that time counts as missed.
"""

from __future__ import annotations

import argparse
import json
import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path

from unbroken.health.records import Finding
from unbroken.health.verdicts import DAY_S, RISK_AFTER_REPAIR, NodeVerdict
from unbroken.planner.faults import Trace
from unbroken.planner.traces import read_trace

CHOSEN_SHARE = 0.05
LEADS_S = {"30_minutes_before": 1800, "a_day_before": DAY_S}
FAULT = Finding("host", "failing", "trace", "a fault of the trace", "")

Timeline = list[tuple[float, NodeVerdict]]
"""A node's verdicts, each with the time from which it holds."""


def replay(trace: Trace) -> dict[str, Timeline]:
    """Return the timeline of every node, including those that the trace does not name."""
    changes = defaultdict(list)
    for fault in trace.faults:
        changes[fault.node] += [(fault.start_s, 1), (fault.end_s, -1)]
    changes |= {f"unnamed-{number}": [] for number in range(trace.nodes - len(changes))}
    timelines = {}
    for node, of_node in changes.items():
        verdict, num_open = NodeVerdict(node), 0
        timelines[node] = [(0.0, verdict)]
        for time_s, change in sorted(of_node, key=lambda one: (one[0], -one[1])):
            num_open += change
            verdict = verdict.updated(time_s, [FAULT] if num_open else [])
            timelines[node].append((time_s, verdict))
    return timelines


def fit(timelines: dict[str, Timeline], until_s: float) -> list[dict]:
    """Count the faults and the days in service for each row of `RISK_AFTER_REPAIR`."""
    limits = list(RISK_AFTER_REPAIR)
    faults, days = Counter(), Counter()
    for timeline in timelines.values():
        ends_s = [*(time_s for time_s, _ in timeline[1:]), math.inf]
        for (start_s, verdict), end_s in zip(timeline, ends_s, strict=True):
            if verdict.state == "failing" or start_s >= until_s:
                continue
            in_service = (min(end_s, until_s) - start_s) / DAY_S
            rows, begins = limits if verdict.history else limits[-1:], 0
            for limit in rows:
                days[limit] += max(0, min(in_service, limit) - begins)
                faults[limit] += end_s < until_s and begins <= in_service < limit
                begins = limit
    return [
        {
            "up_to_days": None if limit == math.inf else limit,
            "faults": faults[limit],
            "node_days": round(days[limit]),
            "daily_risk": round(1 - math.exp(-faults[limit] / days[limit]), 4),
        }
        for limit in limits
        if days[limit]
    ]


def chance_to_be_chosen(timelines: dict[str, Timeline], node: str, now_s: float) -> float:
    """Return 1 if the node is among the riskiest at this time, 0 if not, or its share of a tie."""
    levels = {}
    for name, timeline in timelines.items():
        _, verdict = timeline[max(0, bisect_left(timeline, now_s, key=lambda one: one[0]) - 1)]
        if verdict.state != "failing":
            levels[name] = verdict.risk_level(now_s)
    if node not in levels:
        return 0
    num_above = sum(level > levels[node] for level in levels.values())
    num_tied = sum(level == levels[node] for level in levels.values())
    return min(1, max(0, CHOSEN_SHARE * len(timelines) - num_above) / num_tied)


def measure(trace: Trace) -> dict:
    timelines, half_s = replay(trace), trace.span_s / 2
    later = [fault for fault in trace.faults if fault.start_s >= half_s]

    def score(ranked_s: Sequence[float]) -> dict:
        found = sum(
            chance_to_be_chosen(timelines, fault.node, now_s)
            for fault, now_s in zip(later, ranked_s, strict=True)
        )
        return {"faults": round(found, 1), "share": round(found / len(later), 3)}

    ranked = {
        name: score([fault.start_s - lead_s for fault in later]) for name, lead_s in LEADS_S.items()
    }
    return {
        "nodes": trace.nodes,
        "days": round(trace.span_s / DAY_S, 1),
        "fitted": fit(timelines, half_s),
        "second_half_faults": len(later),
        "ranked": ranked | {"once_at_the_middle": score([half_s] * len(later))},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trace", type=Path, help="the trace, or the folder of fault_trace.json")
    path = parser.parse_args().trace
    trace = read_trace(str(path / "fault_trace.json" if path.is_dir() else path))
    print(json.dumps(measure(trace), indent=1))


if __name__ == "__main__":
    main()
