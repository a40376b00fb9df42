"""Watch this node's workers outside their training loop, and end them when the leader finds that
the whole job stands still.

Outside the loop, a worker's *stage* is "start" (the set-up), "finish" (the code after the loop) or
"exit". This node only reports that its workers are idle. `leader/standstills.py` has the limits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

from msgspec.structs import replace

from unbroken.cluster.launcher.surroundings import Surroundings
from unbroken.cluster.leader.job_state import Idleness, JobState
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.host.os import HANG_EXIT_CODE, descendants, process_facts
from unbroken.core.host.usage import TransferMeter, cpu_seconds, waits_for_file_server
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.diagnosis.evidence import Evidence
from unbroken.diagnosis.hangs import Late, diagnose
from unbroken.diagnosis.ranks import subject
from unbroken.worker.link import Stage, Staged
from unbroken.worker.stages import SAMPLE_S

LOOK_S = 1.5 * SAMPLE_S
"""Long enough for each worker to send a sample."""

BUSY_SHARE = 0.03
"""A worker and its children work if they use this share of a core. Threads that poll use less."""


class IdleWorkers:
    """Detects a hang outside the training loop, such as a set-up that waits for a download forever.

    Publishes the node's `idleness`. It costs nothing while the workers train.

    Attributes:
        hang: The diagnosis with which this class has ended the present workers, or None.
    """

    def __init__(self, meeting: Meeting, pool: WorkerPool, around: Surroundings) -> None:
        self._meeting = meeting
        self._pool = pool
        self._around = around
        self._knows_all_nodes = meeting.endpoint.rules.max_nodes == pool.setup.config.max_nodes
        self._is_attached = attachment_in_force() is not None
        self.reset()

    def reset(self) -> None:
        """Call before all workers start."""
        self.hang: Late | None = None
        self._looked_s = self._around.clock.monotonic()
        self._cpu_s: dict[int, float] = {}
        self._transfers = TransferMeter()
        self._pool.links.stages = {}
        self._pool.links.has_looped = False

    def look(self, job: JobState | None) -> None:
        """Call while workers run. Ends them if the leader says so, or else publishes idleness."""
        node = self._meeting.node
        if job is None or job.round != node.round:
            return
        if self._pool.links.has_looped and not node.has_looped:
            self._meeting.publish(has_looped=True, idleness=None)
            return
        standstill = job.standstill
        if (
            standstill is not None
            and standstill.is_overdue
            and standstill.node == node.id
            and node.idleness is not None
        ):
            self._end(node.idleness, standstill.lasted_s)
            return
        now_s = self._around.clock.monotonic()
        if now_s - self._looked_s < LOOK_S:
            return
        samples = self._pool.links.samples
        self._pool.links.samples = {}
        # A script that only uses the launcher has no known stages, and so no limit. Its waits for
        # peers are still timed: if it reaches a loop, they tell how long a restart may take.
        has_limit = self._is_attached or job.idle_start_s is not None
        is_timed = has_limit or any(one.state == "waiting" for one in samples.values())
        idleness = self._examine(samples, now_s) if is_timed and self._can_watch() else None
        if idleness is not None:
            idleness = replace(idleness, has_limit=has_limit)
        self._looked_s = now_s
        if idleness != node.idleness:
            self._meeting.publish(idleness=idleness)

    def _can_watch(self) -> bool:
        """Return True if no worker is in its loop, where the agent's watchdog takes over.

        The leader must hear from all nodes to find a standstill, and the script may have turned
        hang detection off. A launcher inside the command watches its workers itself.
        """
        links = self._pool.links
        if (
            not self._knows_all_nodes
            or not links.detects_hangs
            or links.state.command.has_launcher
            or not self._pool.living
        ):
            return False
        return not any(
            self._staged([process.pid]).stage == "loop" for process in self._pool.living.values()
        )

    def _staged(self, pids: Sequence[int]) -> Staged:
        """Return the stage of a worker, which may be a wrapper around the processes that train."""
        links = self._pool.links
        reported = {pid: links.stages[pid] for pid in pids if pid in links.stages}
        # Ignore a forked child that exits, because the worker itself may go on.
        known = [one for pid, one in reported.items() if one.stage != "exit" or pid == pids[0]]
        return min(
            known,
            key=lambda one: _order(one.stage),
            default=Staged("finish" if links.has_looped else "start"),
        )

    def _examine(self, samples: dict[int, Evidence], now_s: float) -> Idleness | None:
        pool = self._pool
        trees = {
            pool.assignment.ranks[local]: [one.pid, *descendants(one.pid)]
            for local, one in pool.living.items()
        }
        stages = {rank: self._staged(pids).stage for rank, pids in trees.items()}
        if "loop" in stages.values():
            return None
        has_moved = self._transfers.has_moved(
            [pid for pids in trees.values() for pid in pids], now_s
        )
        ranks = {
            rank: self._evidence(pids, samples.get(pids[0]), now_s - self._looked_s)
            for rank, pids in trees.items()
        }
        states = {evidence.state for evidence in ranks.values()}
        if (
            has_moved
            or states & {"working", "debugged"}
            or states == {"frozen"}
            or self._around.monitor.progress().is_busy
        ):
            return None
        stage = min(stages.values(), key=_order)
        late = _diagnose(ranks, stage, pool.assignment.world_size)
        return Idleness(stage=stage, late=late, least_s=pool.links.hang_timeout_s)

    def _evidence(self, pids: Sequence[int], sample: Evidence | None, since_s: float) -> Evidence:
        worker = pids[0]
        before_s = self._cpu_s.get(worker, 0.0)
        self._cpu_s[worker] = sum(map(cpu_seconds, pids))
        process = process_facts(worker)
        if process.tracer:
            return Evidence("debugged")
        if process.state == "T":
            return Evidence("frozen")
        # A rank that waits for its peers may spin, so its CPU time does not show that it works.
        if (
            sample is not None
            and sample.state in ("waiting", "debugged")
            and sample.waits_in != "backward"
        ):
            return sample
        if abs(self._cpu_s[worker] - before_s) > BUSY_SHARE * since_s:
            return Evidence("working")
        return Evidence(
            "stuck",
            sample.place if sample else "",
            is_on_storage=any(map(waits_for_file_server, pids)),
            error=sample.error if sample else None,
        )

    def _end(self, idleness: Idleness, lasted_s: float) -> None:
        """Count the workers as exited, so that the launcher kills them."""
        pool = self._pool
        text = f"{idleness.late.text} All ranks have been idle for {lasted_s:.0f} s"
        if idleness.stage == "exit":
            self._around.say(f"WARNING: {text}, so the remaining processes are killed")
            for local, process in pool.living.items():
                pool.time_out(local, self._staged([process.pid]).exit_code)
            return
        when = "before" if idleness.stage == "start" else "after"
        self.hang = replace(
            idleness.late, text=f"{text} {when} the training loop.", seconds=lasted_s
        )
        for local in pool.living:
            pool.time_out(local, HANG_EXIT_CODE)


def _order(stage: Stage) -> int:
    return get_args(Stage).index(stage)


def _diagnose(ranks: dict[int, Evidence], stage: Stage, world_size: int) -> Late:
    if stage != "exit":
        return Late.of(diagnose(ranks, world_size), 0.0)
    text = (
        f"{subject(sorted(ranks), 'has', 'have')} reached the end of the script, but a thread or "
        "an exit handler does not return."
    )
    return Late(kind="stuck", rank=min(ranks), text=text)
