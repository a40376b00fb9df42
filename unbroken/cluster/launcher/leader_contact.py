"""Hear the leader, and keep it up to date about this node's workers.

In a job of several nodes, one launcher is the *leader*: it decides which nodes have ranks, and when
their workers restart. Each launcher reads those decisions as a `JobState`, and publishes what its
own workers do.
"""

from __future__ import annotations

import signal

from unbroken.cluster.launcher.announcer import Announcer
from unbroken.cluster.launcher.link_outages import LinkOutages
from unbroken.cluster.launcher.rounds import Rounds
from unbroken.cluster.launcher.surroundings import Surroundings
from unbroken.cluster.leader.job_state import JobState
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.leader.membership import remembered
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.protocol.pace import Pace
from unbroken.core.restarts.failures import Failure
from unbroken.diagnosis.causes import restart_line


class LeaderContact:
    """Fetches the job's state for the launcher's loop, and times the leader's silence.

    Attributes:
        history: The job's failures, oldest first.
        has_reached: Whether the leader has ever answered.
    """

    def __init__(
        self,
        meeting: Meeting,
        pool: WorkerPool,
        rounds: Rounds,
        announcer: Announcer,
        around: Surroundings,
    ) -> None:
        self._meeting = meeting
        self._pool = pool
        self._rounds = rounds
        self._say_once = announcer.say_once
        self._around = around
        self._now = around.clock.monotonic
        self._is_alone = pool.setup.config.max_nodes == 1
        self._reached_s = self._now()
        self._outages = LinkOutages(around.monitor, around.clock, around.say)
        self._last_heard: JobState | None = None
        self.history: list[Failure] = []
        self.has_reached = False

    @property
    def silent_s(self) -> float:
        """How long the leader has not answered."""
        return self._now() - self._reached_s

    def reset_silence(self) -> None:
        """Count the leader's silence from now."""
        self._reached_s = self._now()

    def hear(self) -> JobState | None:
        """Return the job's state, or None if the leader cannot be reached."""
        job = self._last_heard = self._meeting.job()
        if job is not None:
            self._reached_s = self._now()
            self.has_reached = True
            if (
                job.leader.term
                and job.leader.id == self._meeting.node.id != self._rounds.job.leader.id
            ):
                node = self._meeting.node
                who = f"the spare {node.host}" if node.index is None else str(node)
                self._say_once(f"{who} now leads the job")
        self._outages.follow(job, self._meeting.node)
        return job

    def gone_ranks(self) -> tuple[int, ...]:
        """Return the ranks that are known to have died, so that a rescue does not wait for them."""
        if self._last_heard is not None:
            return self._last_heard.gone
        started = self._rounds.job  # the leader itself is lost
        index = started.index_of(started.leader.id)
        return () if index is None else tuple(started.ranks_of(index))

    def note_failure(self, job: JobState) -> None:
        """Add the failure that the leader reports to `history`, and print the restart's reason.

        Each failure is added once, also the one that ends the job.
        """
        node = self._meeting.node
        # A spare that has had no round (`node.round < 0`) leaves the failure out. It has happened
        # on the node that had these ranks before, and must not count against this one (I20).
        known = (*self.history[-1:], self._rounds.job.failure)
        if job.failure is not None and job.failure not in known and node.round >= 0:
            is_first = all(earlier.kind != job.failure.kind for earlier in self.history)
            self.history = remembered(self.history, job.failure)
            if job.phase != "ended":
                self._say_once(
                    restart_line(job.reason, job.failure, is_first=is_first), about=job.reason
                )

    def publish_progress(self, end_signal: signal.Signals | None) -> None:
        """Tell the leader of a stop signal, and, once they are known, of the run's folder and the
        world sizes that keep the global batch.
        """
        meeting, monitor = self._meeting, self._around.monitor
        if end_signal is not None and not meeting.node.signal:
            is_leaving = (
                meeting.endpoint.leaves_on_signal and not self._pool.links.launch.stop_cause
            )
            meeting.publish(signal=int(end_signal), is_leaving=is_leaving)
        if (
            not self._is_alone
            and meeting.node.index == 0
            and not meeting.node.run
            and monitor.progress().generation is not None
        ):
            meeting.publish(run=monitor.directory)
        if self._pool.links.attempt.fits != meeting.node.fits:
            meeting.publish(fits=self._pool.links.attempt.fits)

    def publish_paces(self) -> None:
        """Tell the leader how long the start has taken, and the ranks' speeds when they change."""
        attempt, node = self._pool.links.attempt, self._meeting.node
        if attempt.has_stepped and not node.start_s:
            start_s = self._now() - self._rounds.started_s
            self._meeting.publish(start_s=start_s, transport=attempt.transport)
        paces = tuple(
            attempt.paces[rank] for rank in self._pool.assignment.ranks if rank in attempt.paces
        )
        is_known = bool(node.paces) and all(map(Pace.is_close_to, paces, node.paces))
        if len(paces) == len(self._pool.processes) and not is_known:
            self._meeting.publish(paces=paces)
