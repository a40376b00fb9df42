"""Detect a hang outside the training loop: in the set-up, after the loop, or at the exit.

Each launcher reports when its workers are idle, and the leader times how long all of them are.

The clock runs only while no rank of any node works, so the limits need not cover a download or a
rank that prepares data alone.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import Idleness, JobState, NodeState, Standstill
from unbroken.core.limits import HANG_FACTOR, HANG_PATIENCE, IDLE_FLOOR_S, STEP_TIMEOUT_S

FIRST_RANK_EXIT_S = 600.0
"""Rank 0 has the trackers and the uploads, so the exits of other ranks say nothing about
its own.
"""

SHOWN_AFTER_S = 30.0
MAX_TICK_S = 10.0
"""A longer gap between two looks means that the leader itself was suspended."""


def limit_s(cause: Idleness, job: JobState, num_alarms: int) -> float:
    """Return how long all ranks may be idle.

    `cause.stage` is "start" (the set-up), "finish" (the code after the loop) or "exit".
    `num_alarms` counts the hangs in a row at this stage. The stage may only be slow, so each of
    them raises the limit. A set-up that has succeeded once gets a multiple of its idle time then.
    """
    if not cause.has_limit:
        return math.inf
    if cause.late.kind == "raised":  # the job has failed, and only a clean-up is left
        return IDLE_FLOOR_S
    if cause.stage == "exit":
        return IDLE_FLOOR_S if cause.late.rank > 0 else FIRST_RANK_EXIT_S
    # A single rank cannot be waiting for a peer, and after its loop it may be serving its model.
    if cause.stage == "finish" and job.world_size == 1:
        return math.inf
    patience: float = HANG_PATIENCE**num_alarms
    if cause.stage == "start" and job.idle_start_s is not None:
        learned_s = patience * max(IDLE_FLOOR_S, HANG_FACTOR * job.idle_start_s)
        return learned_s if num_alarms < 2 else max(learned_s, STEP_TIMEOUT_S)
    # A third alarm would stop the job, without evidence that this stage is ever shorter (I23).
    return patience * STEP_TIMEOUT_S if num_alarms < 2 else math.inf


class Standstills:
    """Times how long all ranks are idle. `Membership` calls `update` while the job runs."""

    def __init__(self) -> None:
        self._num_alarms: Counter[str] = Counter()
        self._timed_round = -1
        self._looked_s = 0.0
        self._longest_s = 0.0
        self._idle_s = 0.0

    def update(self, job: JobState, nodes: Sequence[NodeState], round_s: float) -> JobState:
        """Return the job with its `standstill` and `idle_start_s`.

        `nodes` are the members whose workers have not finished. The round has run for `round_s`.
        """
        since_s = min(max(0.0, round_s - self._looked_s), MAX_TICK_S)
        if round_s < self._looked_s:  # a new round
            self._longest_s = 0.0
        self._looked_s = round_s
        if (
            self._timed_round != job.round
            and nodes
            and all(node.has_looped and node.round == job.round for node in nodes)
        ):
            self._timed_round = job.round
            self._num_alarms["start"] = 0
            job = replace(job, idle_start_s=max(job.idle_start_s or 0.0, self._longest_s))

        reports = _reports(job, nodes)
        if not reports:
            self._idle_s = 0.0
            return job if job.standstill is None else replace(job, standstill=None)
        self._idle_s += since_s
        self._longest_s = max(self._longest_s, self._idle_s)
        # Prefer a report from before the exit, and then one that names a rank.
        node, cause = min(
            reports.items(), key=lambda item: (item[1].stage == "exit", item[1].late.rank < 0)
        )
        known = job.standstill
        if known is not None and known.is_overdue and known.node in reports:
            return job
        allowed_s = max(cause.least_s, limit_s(cause, job, self._num_alarms[cause.stage]))
        standstill = Standstill(node=node, cause=cause, lasted_s=self._idle_s, limit_s=allowed_s)
        if standstill.is_overdue:
            self._num_alarms[cause.stage] += 1
        elif known is not None or self._idle_s < max(SHOWN_AFTER_S, allowed_s / 10):
            # Publish a standstill only when it gets long and when it is overdue, because each
            # change of the job's state is a message to every node.
            return job
        return replace(job, standstill=standstill)


def _reports(job: JobState, nodes: Sequence[NodeState]) -> dict[str, Idleness]:
    """Return the report of each launcher, or nothing unless all are idle."""
    reports = {}
    for node in nodes:
        if node.idleness is None or node.round != job.round:
            return {}
        reports[node.id] = node.idleness
    return reports
