"""Pass a stop signal on to the workers, and kill them when their grace period ends."""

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
from unbroken.core.ports import stop_signals
from unbroken.core.scheduler.scheduler_job import OVER_BUDGET
from unbroken.diagnosis.ranks import name_ranks
from unbroken.worker.link import Ask, tell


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

        A second Ctrl-C kills the workers. So does the end of that period, after a rescue.
        """
        now_s = self._now()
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

    def check_budget(self, meeting: Meeting) -> None:
        """Count the time since the last call, and stop as after SIGTERM if the budget is spent.

        The leader counts and tells the other nodes. An inner launcher does that in place of its
        supervisor, and tells the supervisor when it has stopped.
        """
        links, budget = self._pool.links, self._around.budget
        job = meeting.peek() or JobState()
        if budget is not None:
            is_leader = job.held_workers and job.leader.id in ("", meeting.node.id)
            budget.look(self._usage(job) if is_leader and not links.state.command.sockets else None)
            meeting.publish(budget="spent" if budget.must_stop else "open")
        has_inner_stopped = any(one.is_over_budget for one in links.state.command.outcomes)
        is_spent = meeting.node.budget == "spent" or job.is_over_budget or has_inner_stopped
        if is_spent and not links.launch.stop_cause:
            links.launch.stop_cause = OVER_BUDGET
            if not has_inner_stopped:
                self._around.say("the budget is spent, so the job stops")
            self._around.inbox.post(signal.SIGTERM)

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
