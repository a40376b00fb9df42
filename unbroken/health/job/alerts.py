"""Decide when problems deserve an alert and a snapshot.

Node 0's monitor calls `decide` with the problems of all nodes. A GPU that stays too hot gets one
alert, not one per sample. `decide` is pure, and its caller stores the history, so restarts do not
repeat alerts.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from unbroken.health.job.diagnosis import Problem
from unbroken.health.records import Verdict, worst

MIN_GAP_S = {"suspect": 300, "failing": 60}
FORGET_S = 3600
"""A problem that returns within this time is the same problem."""
WIDESPREAD_NODES = 3
WIDESPREAD_SHARE = 0.2
MAX_LISTED = 8
MAX_NODES_NAMED = 256


class Alert(Struct, frozen=True):
    """What is logged, journalled and sent to `health_notify`.

    A `widespread` alert stands for many nodes and takes no snapshot.
    """

    text: str
    severity: Verdict
    nodes: list[str]
    snapshot: bool
    widespread: bool = False


class AlertHistory(Struct, frozen=True):
    """When each reported problem was last seen, and the times of the last alerts, in
    Unix seconds.
    """

    seen_s: dict[str, float] = {}
    alerted_s: float | None = None
    widespread_s: float | None = None


def decide(
    now_s: float, history: AlertHistory, problems: Sequence[Problem], num_nodes: int
) -> tuple[Alert | None, AlertHistory]:
    """Return the alert that is due, if any, and the new history.

    A problem is *widespread* if many nodes have it, and otherwise *isolated*. New isolated problems
    are reported first. One that the rate limit holds back is reported later if it lasts.
    """
    current = dict.fromkeys((problem.key for problem in problems), now_s)
    seen_s = {
        key: current.get(key, time_s)
        for key, time_s in history.seen_s.items()
        if now_s - time_s < FORGET_S
    }
    history = replace(history, seen_s=seen_s)
    new = sorted(
        (problem for problem in problems if problem.key not in seen_s),
        key=lambda problem: problem.finding.severity != "failing",
    )
    if not new:
        return None, history

    # One rule that fires on many nodes points to the job, the fabric or the rule itself. It must
    # not hide another fault on one node.
    affected: dict[tuple[str, str], set[str]] = {}
    for node, finding in problems:
        affected.setdefault((finding.rule, finding.severity), set()).add(node or finding.device)
    many = max(WIDESPREAD_NODES, WIDESPREAD_SHARE * num_nodes)
    isolated = [
        problem
        for problem in new
        if len(affected[problem.finding.rule, problem.finding.severity]) < many
    ]
    reported = isolated or new
    severity = worst(problem.finding for problem in reported)
    nodes = sorted({problem.node for problem in reported} - {""})
    last_s, gap_s = (
        (history.alerted_s, MIN_GAP_S[severity]) if isolated else (history.widespread_s, FORGET_S)
    )
    if last_s is not None and abs(now_s - last_s) < gap_s:
        return None, history
    history = replace(
        history, seen_s=seen_s | dict.fromkeys((problem.key for problem in reported), now_s)
    )
    if not isolated:
        text = (
            "Many nodes have the same problem, so the cause is probably shared and no action is "
            f"taken. For example: {new[0]}"
        )
        return Alert(
            text, severity, nodes[:MAX_NODES_NAMED], snapshot=False, widespread=True
        ), replace(history, widespread_s=now_s)
    more = (
        [f"{len(isolated) - MAX_LISTED} more problems are not listed."]
        if len(isolated) > MAX_LISTED
        else []
    )
    text = "\n".join([*map(str, isolated[:MAX_LISTED]), *more])
    return Alert(text, severity, nodes[:MAX_NODES_NAMED], snapshot=True), replace(
        history, alerted_s=now_s
    )
