"""The measurements that a training process takes of its own time.

`unbroken report` accounts for a job's time from `start_facts`, `latest_moments` and
`EvaluationTimer`. The checkpoint interval is chosen from `Timings`.
"""

from __future__ import annotations

import itertools
import os
import statistics
import sys
from collections import deque
from collections.abc import Sequence
from typing import Any

import torch

from unbroken.agent.heartbeat import Heartbeat, Phase
from unbroken.core.host.cgroups import usable_cores
from unbroken.core.host.os import process_age_s
from unbroken.core.ports import Clock, environment
from unbroken.core.scheduler.scheduler_job import job_facts
from unbroken.data.source import Source
from unbroken.planner.tuning import Observed
from unbroken.store.logs.ending import run_length
from unbroken.training.connections import Connections
from unbroken.training.launches.recorded_launch import has_compared_inputs
from unbroken.training.settings import RunSettings
from unbroken.worker.attach.shown_command import own_command
from unbroken.worker.standby.parking import was_standby
from unbroken.worker.start_reason import attempt

MIN_PAUSE_S = 0.05
_MIN_STALLS = 3
_starts = itertools.count()


def start_facts(
    settings: RunSettings, source: Source, max_steps: int | None, options: dict[str, Any]
) -> dict[str, Any]:
    """Return the fields of the journal's `start` event that `unbroken report` and `unbroken status`
    need.

    Args:
        max_steps: The step at which the trainer ends at the latest, by its own count, if known.
        options: The options that the run was created with.
    """
    facts: dict[str, Any] = {
        "attempt": attempt(),
        "nodes": _nodes(),
        "total_steps": _planned_steps(settings, source),
        "has_busy_cores": _has_busy_cores(settings),
        "command": own_command(),
        **job_facts(),
    }
    if has_compared_inputs():
        facts["inputs_compared"] = True
    if was_standby():
        facts["was_standby"] = True
    if (length := run_length(max_steps, options)) is not None:
        facts |= {"total_steps": length, "may_end_early": True}
    # A process that is interactive, or has opened a run before, was not started for this run.
    if next(_starts) == 0 and not hasattr(sys, "ps1"):
        launcher = environment("UNBROKEN_LAUNCHER_PID")
        facts["launched_s"] = settings.clock.monotonic() - process_age_s(
            int(launcher) if launcher.isdecimal() else os.getpid()
        )
    return facts


def total_steps(settings: RunSettings, source: Source, max_steps: int | None) -> int | None:
    """Return the most steps that the run will have, if that is known."""
    return max_steps or _planned_steps(settings, source)


def _planned_steps(settings: RunSettings, source: Source) -> int | None:
    ends = (
        settings.config.total_steps,
        source.num_steps() if hasattr(source, "num_steps") else None,
    )
    return min(filter(None, ends), default=None)


def latest_moments(
    own: dict[str, float], connections: Connections, clock: Clock
) -> dict[str, float]:
    """Return when each start-up phase ended on the slowest rank. Call on all ranks."""
    offset_s = 0.0
    if connections.exchange.world_size > 1 and connections.nodes.followers:
        # each host has its own monotonic clock: convert to rank 0's, as read right after a barrier
        connections.exchange.share(None, None)
        now_s = clock.monotonic()
        offset_s = connections.exchange.share(now_s, float)[0] - now_s
    by_rank = connections.exchange.share(
        {name: at_s + offset_s for name, at_s in own.items()}, dict[str, float]
    )
    return {name: max(moments[name] for moments in by_rank) for name in own}


class EvaluationTimer:
    """Finds the time between steps that is neither training nor saving.

    `run.eval()` marks it. A framework's loop does not, so any pause that is longer than the step
    itself counts as well.
    """

    def __init__(self, heartbeat: Heartbeat, now_s: float) -> None:
        self._heartbeat = heartbeat
        self._since_s = now_s
        self._spent_s = heartbeat.spent_s.copy()
        self._step_s = 0.0

    def lap(self, now_s: float) -> float:
        """Return the seconds of evaluation since the previous call."""
        spent_s, step_s = self._heartbeat.spent_s, self._heartbeat.step_s
        pause_s = now_s - self._since_s - step_s - (spent_s[Phase.SAVE] - self._spent_s[Phase.SAVE])
        marked_s = spent_s[Phase.EVAL] - self._spent_s[Phase.EVAL]
        self._spent_s = spent_s.copy()
        self._since_s = now_s
        self._step_s = step_s
        return pause_s if 0 < step_s < pause_s and pause_s > MIN_PAUSE_S else marked_s

    def laps(self, ends_s: Sequence[float]) -> list[tuple[int, float]]:
        """Like `lap` for quiet steps, which count as long as the last meeting's.

        Returns the positions of those that follow an evaluation, each with its seconds.
        """
        spent_s = self._heartbeat.spent_s
        pauses_s = [
            end_s - began_s - self._step_s
            for began_s, end_s in itertools.pairwise([self._since_s, *ends_s])
        ]
        # The first pause includes the save at the last meeting's boundary.
        pauses_s[0] -= spent_s[Phase.SAVE] - self._spent_s[Phase.SAVE]
        marked_s = spent_s[Phase.EVAL] - self._spent_s[Phase.EVAL]
        self._spent_s = spent_s.copy()
        self._since_s = ends_s[-1]
        least_s = max(self._step_s, MIN_PAUSE_S)
        found = [(number, one) for number, one in enumerate(pauses_s) if one > least_s]
        return found or ([(0, marked_s)] if marked_s else [])


class Timings:
    """When recent steps ended, how long snapshots stalled training, and how long writes took.

    Another thread may call `observed`.
    """

    def __init__(self) -> None:
        self.stalls_s: deque[float] = deque(maxlen=9)
        self.writes_s: deque[float] = deque(maxlen=9)
        self.ends_s: deque[float] = deque(maxlen=64)

    def observed(
        self, step: int, restarts: int, *, min_stalls: int = _MIN_STALLS
    ) -> Observed | None:
        """Return the medians, or None while too little has been measured."""
        stalls_s = list(self.stalls_s)
        writes_s = list(self.writes_s)
        ends_s = list(self.ends_s)
        if len(stalls_s) < min_stalls or len(ends_s) < 2:
            return None
        step_s = statistics.median(after - before for before, after in itertools.pairwise(ends_s))
        stall_s = statistics.median_low(stalls_s or [0.0])
        write_s = statistics.median(writes_s or [0.0])
        return Observed(
            stall_s=stall_s,
            write_s=write_s,
            step_s=step_s,
            restarts=restarts,
            trained_s=step * step_s,
            nodes=_nodes(),
        )


def _has_busy_cores(settings: RunSettings) -> bool:
    """Return True if this node's ranks leave no core on which a hot standby could start."""
    ranks = environment("LOCAL_WORLD_SIZE")
    threads = torch.get_num_threads() if settings.device.type == "cpu" else 1
    return (int(ranks) if ranks.isdecimal() else 1) * threads >= usable_cores()


def _nodes() -> int:
    count = environment("GROUP_WORLD_SIZE") or environment("SLURM_JOB_NUM_NODES")
    return max(1, int(count)) if count.isdecimal() else 1
