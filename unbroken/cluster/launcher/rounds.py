"""Give this node's workers what a round needs: their ranks, devices and store.

A *round* is one start of the workers, which the leader orders. Its *store* is the `TCPStore` at
which they form their process group. `meeting` is the connection to the leader.
"""

from __future__ import annotations

import os
from typing import Any

from unbroken.cluster.launcher.announcer import Announcer
from unbroken.cluster.leader.job_state import JobState
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.pool.torchrun import Assignment
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.host.hosts import NODE_NAME_VARIABLE, ROUND_VARIABLE
from unbroken.core.ports import Clock, SystemClock, unix_time
from unbroken.core.restarts.devices import Devices
from unbroken.core.restarts.failures import Failure
from unbroken.worker.link import REPLACED_VARIABLE, Notice


class Rounds:
    """Sets this node up for each round that the leader starts. Call `enter` before workers start.

    Attributes:
        job: The state under which workers were last started.
        started_s: When that was.
    """

    def __init__(
        self, meeting: Meeting, pool: WorkerPool, announcer: Announcer, clock: Clock
    ) -> None:
        self._meeting = meeting
        self._pool = pool
        self._announcer = announcer
        self._now = clock.monotonic
        self._is_alone = pool.setup.config.max_nodes == 1
        self._devices = pool.devices
        self._stores: list[Any] = []
        self._next_store: Any = None
        self.job = JobState()
        self.started_s = self._now()

    def enter(self, job: JobState, detected_s: float | None) -> tuple[Assignment, Notice | None]:
        """Make `job` the current round. `detected_s` is when this node saw the last one end.

        Returns this node's ranks, and the notice for the workers if the round starts only some
        ranks.
        """
        meeting, index = self._meeting, job.index_of(self._meeting.node.id)
        assert index is not None, "only members start workers"
        name = meeting.node.host if self.job.members else meeting.endpoint.node_name(index)
        fresh = {
            "failure": None,
            "stays": False,
            "lost": (),
            "is_joining": bool(job.lost),
            "store_port": 0,
        }
        fresh |= {"has_looped": False, "idleness": None}
        meeting.publish(
            host=name,
            index=index,
            round=job.round,
            status="running",
            holds_run=index == 0,
            paces=(),
            start_s=0.0,
            **fresh,
        )
        self.started_s = self._now()
        self.job = job
        self._announcer.begin_round()
        self._pool.links.launch.bad_step = (
            job.failure.step or 0 if job.failure is not None and job.failure.skips else 0
        )
        self._pool.links.launch.follows_mismatch = (
            job.failure is not None and job.failure.kind == "mismatch"
        )
        self._time_failure(job.failure, detected_s or self.started_s)
        # Keep the stores of the first, the previous and this round. Survivors may still use the
        # previous one, and a script's own process group uses the first.
        self._stores.append(self._next_store)
        self._next_store = None
        del self._stores[1:-2]
        if job.leader.job:  # only on several nodes
            os.environ[NODE_NAME_VARIABLE] = name
        assignment = assignment_in(job, index)
        if not job.lost:
            return assignment, None
        return assignment, Notice(
            attempt=job.round,
            lost=job.lost,
            store=job.survivors_store,
            env=assignment.round_variables(),
        )

    def _time_failure(self, failure: Failure | None, detected_s: float) -> None:
        """Note when training stopped, unless no step has finished since an earlier failure."""
        launch = self._pool.links.launch
        if failure is None or launch.failed_s is not None:
            return
        stopped_s = self._now() - detected_s
        # The workers may miss a node long before the leader gives it up.
        if failure.is_node_lost:
            stopped_s = max(stopped_s, failure.stalled_s)
        else:
            stopped_s += failure.stalled_s
        launch.failed_s = unix_time(SystemClock()) - stopped_s

    def open_store(self) -> None:
        """Open the store for the next round's workers.

        Each round has its own, so that no worker reads the address of a dead one.
        """
        if not self._meeting.node.store_port:
            self._next_store = self._meeting.open_store()
            self._meeting.publish(store_port=self._next_store.port)

    def devices_in(self, job: JobState) -> Devices:
        """Return the devices of the workers that start next."""
        return self._devices.moved(job.moves, self._meeting.node.id)

    def place_workers(self, job: JobState) -> None:
        """Choose the devices and the network interface of the workers that start next."""
        devices = self.devices_in(job)
        if devices != self._pool.devices:
            self._pool.use(devices)
        self.choose_interface(job)

    def choose_interface(self, job: JobState) -> None:
        """Choose the network interface of the workers or standbys that start next."""
        if not self._is_alone:
            self._meeting.choose_interface(job)

    def close_stores(self) -> None:
        """Drop the stores of earlier rounds. Call only when no worker is left that uses them."""
        self._stores.clear()


def assignment_in(job: JobState, index: int) -> Assignment:
    """Return the part of the node with this index in the job's round."""
    env = {REPLACED_VARIABLE: ",".join(map(str, job.lost))}
    if job.leader.job:
        env[ROUND_VARIABLE] = f"{job.leader.job}/{job.leader.term:09d}/{job.round:09d}"
    return Assignment(
        index=index,
        num_nodes=len(job.members),
        ranks=job.ranks_of(index),
        world_size=job.world_size,
        role_rank=job.members[index].role_rank,
        role_size=job.members[index].role_size,
        round=job.round,
        store=job.store,
        env=env,
        standby_group=job.promotes,
    )
