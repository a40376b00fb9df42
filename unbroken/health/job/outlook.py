"""Predict a job's size, batch and learning rate for the case that its nodes at risk leave.

`unbroken status` shows the result, such as "without gpu-7: the job shrinks to 3 of 4 nodes".
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from unbroken.core.order.scaling import BatchScaling
from unbroken.core.readable.amounts import abbreviate
from unbroken.health.drains import Launcher, spares
from unbroken.health.job.reports import JobHealth

MAX_NAMED = 8


class Outlook(Struct, frozen=True):
    """The job without `nodes`. `world_size` is None if it would have to wait for other nodes."""

    nodes: list[str]
    world_size: int | None
    lr_factor: float
    text: str


def outlook(
    health: JobHealth, roster: Sequence[Launcher], scaling: BatchScaling | None
) -> Outlook | None:
    """Apply the run's batch rule to the capacity that is left without the suspect, failing and
    draining nodes.

    Args:
        health: The verdicts and drain requests.
        roster: The job's live launchers.
        scaling: The run's rule, or None if it keeps its global batch.

    Returns:
        None if no training node is at risk.
    """
    unfit = {
        verdict.node for verdict in health.nodes if verdict.state in ("suspect", "failing")
    } | {drain.node for drain in health.drains}
    training = [one for one in roster if one.index is not None]
    if not (leaving := [one.node for one in training if one.node in unfit]) or not health.ranks:
        return None
    num_spares = sum(one.state != "failing" for one in spares(roster, unfit))
    num_nodes = len(training) - max(0, len(leaving) - num_spares)
    without = f"without {abbreviate(leaving, MAX_NAMED)}"
    if num_nodes < (training[0].min_nodes or len(training)):
        return Outlook(
            leaving, None, 1.0, f"{without}: too few nodes are left, and training waits for more"
        )
    world_size = num_nodes * max(map(len, health.ranks.values()))
    how = (
        "a spare takes over"
        if num_nodes == len(training)
        else f"the job shrinks to {num_nodes} of {len(training)} nodes"
    )
    if scaling is None:
        return Outlook(leaving, world_size, 1.0, f"{without}: {how}")
    return Outlook(
        leaving,
        world_size,
        scaling.lr_factor(world_size),
        f"{without}: {how}; {scaling.describe(world_size)}",
    )
