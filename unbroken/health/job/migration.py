"""Decide whether to drain a suspect or failing node automatically, which moves the job off it.

Node 0's monitor calls `decide_drain`, and writes the drain request. The decision is pure, and
returns its reason.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from unbroken.health.job.alerts import MIN_GAP_S, WIDESPREAD_NODES, WIDESPREAD_SHARE
from unbroken.health.verdicts import NodeVerdict

DAY_S = 86400
DAILY_NODES = 2
DAILY_SHARE = 0.1
"""The limit of automatic drains a day is `DAILY_NODES` or this share of the nodes, if more."""


class Decision(NamedTuple):
    """The node that is most at risk, and why. It is drained unless `held_back` explains why not."""

    node: str
    reason: str
    held_back: str = ""


def decide_drain(
    now_s: float,
    drained_s: Mapping[str, float],
    verdicts: Sequence[NodeVerdict],
    *,
    num_nodes: int,
    has_spare: bool,
    confirm_s: float,
) -> Decision | None:
    """Choose at most one node to drain.

    The leader separately refuses to take the job below its minimum size.

    Args:
        now_s: Unix time.
        drained_s: When nodes were drained automatically. None is drained twice in a day, so a
            user's undo stands.
        verdicts: The verdicts on the training nodes that are not drained already.
        num_nodes: The size of the job.
        has_spare: A spare without findings is waiting.
        confirm_s: How long a node must have been suspect.
    """
    recent_s = {node: time_s for node, time_s in drained_s.items() if now_s - time_s < DAY_S}
    for state, alarming in (("failing", ("failing",)), ("suspect", ("failing", "suspect"))):
        due = [one for one in verdicts if one.state == state and one.node not in recent_s]
        due = [one for one in due if state == "failing" or now_s - one.since_s >= confirm_s]
        if not due:
            continue
        first = min(due, key=lambda verdict: verdict.since_s)
        decision = Decision(
            first.node, f"it is {state}: {first.reasons[0].reason} ({first.reasons[0].device})"
        )
        # In a job of two nodes, both together count as many.
        many = min(max(WIDESPREAD_NODES, WIDESPREAD_SHARE * num_nodes), max(2, num_nodes))
        if sum(verdict.state in alarming for verdict in verdicts) >= many:
            return decision._replace(
                held_back="many nodes alarm at once, so the cause is probably shared"
            )
        if len(recent_s) >= max(DAILY_NODES, int(DAILY_SHARE * num_nodes)):
            return decision._replace(
                held_back=f"{len(recent_s)} nodes were drained within a day, which is the limit"
            )
        if state == "suspect" and not has_spare:
            return decision._replace(held_back="no healthy spare is waiting")
        if any(abs(now_s - time_s) < MIN_GAP_S[state] for time_s in recent_s.values()):
            return decision._replace(
                held_back=f"another node was drained less than {MIN_GAP_S[state]} s ago"
            )
        return decision
    return None
