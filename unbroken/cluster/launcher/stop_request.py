"""Stop the workers at a signal, a spent budget or a person's request, within their grace period.

When Slurm sends SIGTERM before a job's time limit, for example, the launcher passes it on, and the
workers save and exit. If they have not exited when the grace period ends, it saves what the agent
holds of their state, and kills them.
"""

from __future__ import annotations

import math
import signal

from unbroken.cluster.launcher.budget import Usage
from unbroken.cluster.launcher.surroundings import LOOK_INTERVAL_S, Surroundings
from unbroken.cluster.leader.job_state import JobState
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.pool.replacement import WorkerReplacer
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.ports import stop_signals
from unbroken.core.protocol.messages import SAVE, Note
from unbroken.core.scheduler.scheduler_job import ON_REQUEST, OVER_BUDGET
from unbroken.diagnosis.ranks import name_ranks
from unbroken.store.heads import root_of
from unbroken.store.logs.requests import Kind
from unbroken.worker.link import Ask, AskedToStop, tell

_ANNOUNCEMENTS = {
    OVER_BUDGET: "the budget is spent, so the job stops",
    ON_REQUEST: "`unbroken stop` has asked the job to stop",
}


class StopRequest:
    """Carries out a request to end the job, such as a scheduler's SIGTERM or a spent budget.

    Attributes:
        end_signal: The signal that has asked this launcher to end, or None.
        kill_at_s: When the workers' grace period ends.
    """

    def __init__(self, pool: WorkerPool, replacer: WorkerReplacer, around: Surroundings) -> None:
        self._pool = pool
        self._replacer = replacer
        self._around = around
        self._now = around.clock.monotonic
        self.end_signal: signal.Signals | None = None
        self.kill_at_s = math.inf
        self._has_killed = False

    def obey(self) -> None:
        """Forward the first signal and start the grace period.

        A second Ctrl-C kills the workers. So does the end of that period, after a rescue. A
        script's own handler of Ctrl-C may take any time, because its training is saved by then.
        """
        now_s = self._now()
        if self._pool.links.is_handling_interrupt and not self._has_killed:
            self.kill_at_s = math.inf
        if now_s >= self.kill_at_s and not self._has_killed:
            self._around.monitor.rescue()
        for sig in self._around.inbox.take():
            if self.end_signal is None:
                self._begin(sig)
            elif sig == signal.SIGINT:
                self.kill_at_s = now_s
        if now_s >= self.kill_at_s or (self.end_signal is not None and self._replacer.is_stuck):
            self.kill_at_s = now_s + LOOK_INTERVAL_S
            self._has_killed = True
            self._pool.kill()

    def look(self, meeting: Meeting) -> None:
        """Stop as after SIGTERM if the budget is spent or a person has asked for that.

        The leader finds out, and tells the other nodes. If an attached command has started an
        *inner* launcher, that one leads. It tells the launcher around it, its *supervisor*.
        """
        links = self._pool.links
        job = meeting.peek() or JobState()
        is_leader = job.leader.id in ("", meeting.node.id) and not links.state.command.sockets
        if (budget := self._around.budget) is not None:
            budget.look(self._usage(job) if is_leader and job.held_workers else None)
            meeting.publish(budget="spent" if budget.must_stop else "open")
        self._serve(meeting, job, is_leader=is_leader)
        if links.launch.stop_cause:
            return
        inner = links.state.command.outcomes
        is_spent = meeting.node.budget == "spent" or job.is_over_budget
        if is_spent or any(one.is_over_budget for one in inner):
            links.launch.stop_cause = OVER_BUDGET
        elif meeting.node.is_asked_to_stop or job.is_asked_to_stop or links.is_asked_to_stop:
            links.launch.stop_cause = ON_REQUEST
            # If an inner launcher stopped by itself, the shell around it would go on to its next
            # line, and the supervisor would start the command again.
            if tell(AskedToStop(), links.supervisor) is not None:
                return
        else:
            return
        if not any(one.is_stopped or one.is_over_budget for one in inner):
            self._around.say(_ANNOUNCEMENTS[links.launch.stop_cause])
        self._around.inbox.post(signal.SIGTERM)

    def _serve(self, meeting: Meeting, job: JobState, *, is_leader: bool) -> None:
        """Serve a person's requests: the leader stops or restarts the job, and node 0 saves."""
        monitor, requests, links = self._around.monitor, self._around.requests, self._pool.links
        is_open = monitor.has_own_run and self._pool.is_started
        is_first = is_open and meeting.node.index == 0 and not links.is_run_remote
        kinds: set[Kind] = {"save", "keep"} if is_first else set()
        if is_leader:
            # A restart would kill a preparation that comes before the training.
            kinds |= {"stop", "restart"} if is_open or job.run else {"stop"}
        attachment = attachment_in_force()
        folders = (attachment and attachment.directory, monitor.directory or job.run)
        requests.listen({root_of(folder) for folder in folders if folder and kinds}, kinds)
        for kind in requests.take():
            if kind == "stop":
                meeting.publish(is_asked_to_stop=True)
            elif kind == "restart":
                meeting.publish(ended_round=job.round)
            else:
                monitor.send(
                    Note(name=SAVE, at={}, facts={"keep" if kind == "keep" else "snapshot": True})
                )

    def _usage(self, job: JobState) -> Usage:
        run = self._pool.links.run or (job.run and (job.run, MAIN_LINEAGE))
        return Usage(
            devices=job.held_workers,
            spares=max(0, job.held_workers - job.world_size) if job.members else 0,
            run=run[:2] if run else None,
            is_command=self._pool.setup.is_command and not job.leader.id,
            has_own_run=self._around.monitor.has_own_run,
        )

    def recognise(self) -> None:
        """Treat a worker killed by a stop signal, before it had a step to finish, as a request to
        stop the whole job.
        """
        # If signalled workers are to be replaced, only a signal to this launcher stops the job.
        is_alone = self._pool.assignment.world_size == 1 and not self._pool.setup.is_command
        launch = self._pool.links.launch
        if launch.replaces_only_worker if is_alone else launch.replaces_signalled:
            self.obey()
            return
        failed = set(self._pool.failures.values())
        # A program that starts its own ranks ends them after a failure, and may pass on their code.
        if self._pool.links.state.has_ranks:
            failed = {code for code in failed if code < 0}
        asked = [sig for sig in stop_signals() if failed & {-sig, 128 + sig}]
        # If another signal has killed some worker, this is a failure, and no request to stop.
        if asked and not any(code < 0 and -code not in asked for code in failed):
            ranks = [
                self._pool.assignment.ranks[local]
                for local, code in self._pool.failures.items()
                if code in (-asked[0], 128 + asked[0])
            ]
            self._around.say(
                f"{name_ranks(ranks)} got {asked[0].name}, so the job stops before it has finished"
            )
            self._begin(asked[0])

    def take_late(self) -> None:
        """Note a signal that has come while the workers were stopped.

        There is nobody to forward it to.
        """
        self.end_signal = self.end_signal or next(iter(self._around.inbox.take()), None)

    def _begin(self, sig: signal.Signals) -> None:
        self.end_signal = sig
        links = self._pool.links
        # A supervisor passes on most signals as SIGTERM, so ask it for the original one.
        outer = tell(Ask(), links.supervisor)
        links.launch.stop_signal = (
            outer.stop_signal if outer is not None and outer.stop_signal else sig.name
        )
        self.kill_at_s = self._now() + self._pool.ask_to_end(sig)
