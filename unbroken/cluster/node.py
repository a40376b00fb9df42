"""Run one node's launcher and its helper processes until the job ends, and describe that end."""

from __future__ import annotations

import dataclasses
import os
import signal
import sys

import msgspec
from msgspec import structs

from unbroken.agent.warm import cancel_warm
from unbroken.cluster.attached.service import AttachedCommand
from unbroken.cluster.attached.state import Verdict
from unbroken.cluster.dashboard import DashboardSupervisor, cost_flags
from unbroken.cluster.end_alert import announce
from unbroken.cluster.exit_status import EndFacts, ExitStatus, exit_status
from unbroken.cluster.flags.command import Command, as_node
from unbroken.cluster.health.supervisor import HealthSupervisor, supervise_health
from unbroken.cluster.launcher.loop import Launcher
from unbroken.cluster.launcher.signals import Interrupted
from unbroken.cluster.launcher.surroundings import Surroundings
from unbroken.cluster.launcher.task_vote import (
    TaskOfItsOwn,
    TaskVote,
)
from unbroken.cluster.leader.endpoint import reports_unfinished
from unbroken.cluster.leader.job_state import JobState
from unbroken.cluster.leader.meeting import ElasticRendezvous, JobOfOne, Meeting
from unbroken.cluster.leader.rendezvous import Rendezvous
from unbroken.cluster.outcome import Outcome, with_other_launchers
from unbroken.cluster.pool.command import CommandPool
from unbroken.cluster.pool.forked import ForkServer
from unbroken.cluster.pool.given_ranks import CopyPool
from unbroken.cluster.pool.hot_standby import HotStandbys
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.pool.workers import Setup, TaskPool, WorkerPool
from unbroken.cluster.requeue import requeue
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.log import print_refusal
from unbroken.core.ports import SystemNonces, environment
from unbroken.core.restarts.failures import Failure
from unbroken.core.scheduler.platforms import own_copy
from unbroken.core.scheduler.scheduler_job import OVER_BUDGET
from unbroken.diagnosis.causes import GiveUpReport, refusal_of
from unbroken.reporting.spending import REMEDY

STANDBY_COST = (
    "each hot standby takes one more copy of the model and the optimizer state, on a worker's "
    "device"
)


class Node:
    """One launch on one node: its worker pool, its launcher's loop and the helpers beside them.

    `launch` creates it and calls `run`. One pool may serve several `Launcher` loops in turn. A new
    loop begins when a command that a platform has started once for each rank joins its other
    copies, and when a shell script goes on after the restarts of one of its programs have failed.

    Raises:
        Fenced: The job of an attached command is running already.
        Refused: The job's budget is spent.
    """

    def __init__(
        self, command: Command, links: WorkerLinks, around: Surroundings, vote: TaskVote | None
    ) -> None:
        self._command = command
        self._links = links
        self._around = around
        self._vote = vote
        self._started_s = around.clock.monotonic()
        self._attached = _attached_command(command, links, around)
        if around.budget is not None:
            around.budget.refuse_if_spent()
        self._pool = _pool(command, links, around, self._attached)
        around.inbox.install()
        if self._pool.setup.server is not None:
            self._pool.setup.server.open()
        self._launcher, self._health = self._new_launcher(around, vote)
        self._dashboard = command.dashboard and DashboardSupervisor(
            command.dashboard, links, command.log_dir, cost_flags(command.price, command.budget)
        )
        self._pool.close_helpers = self._close_helpers
        self._job: JobState | None = None
        self._gave_up: GiveUpReport | None = None

    def run(self) -> Outcome | None:
        """Run the job to its end, close everything, and return the outcome.

        Returns None if the tasks of a Slurm step turn out to be one job, and must start again.
        """
        around = self._around
        is_one_job = False
        try:
            self._train()
            is_one_job = self._job is None
        except Interrupted as error:
            self._launcher.end_signal = error.signal
        finally:
            self._close_helpers()
            self._pool.clear_standbys()
            self._pool.close()
            left_out = self._close_attached()
            directory = around.monitor.directory
            unprotected = around.monitor.progress().unprotected
            around.monitor.close()
            if around.bulletin is not None:
                around.bulletin.close(self._launcher.stopped_by(self._job))
            if around.budget is not None:
                around.budget.close(is_stopped=bool(self._over_budget()))
        if is_one_job:
            return None
        status = exit_status(self._end_facts(left_out))
        others = self._inner_outcomes()
        if self._verdict.is_delegated:  # a launcher inside the command has done what `_end` does
            inner, failures = self._inner_outcome(), tuple(self._launcher.history)
            outcome = _delegated_outcome(status, inner, failures, self._seconds())
            others = others if inner is None else others[:-1]
        else:
            outcome = structs.replace(
                self._end(status), directory=directory, unprotected=unprotected
            )
        outcome = with_other_launchers(outcome, others, self._seconds())
        return structs.replace(outcome, is_over_budget=bool(self._over_budget()))

    def last_lines(self) -> str:
        """Return the end of the job's output on this node."""
        return self._pool.last_lines()

    # While the job runs

    def _train(self) -> None:
        job = self._launcher.run(until=lambda: self._is_one_job or self._pool.await_job())
        if job is None and not self._is_one_job:
            self._join_copies()
            job = self._launcher.run()
        self._job = job
        if job is None:
            return
        launcher, stops = self._launcher, self._links.state.stops
        # A stop signal may have reached only the workers. It then counts as the launcher's own.
        if reports_unfinished(self._command.config) and not job.exit_code and job.round in stops:
            launcher.end_signal = launcher.end_signal or signal.Signals[stops[job.round]]
        self._gave_up = self._report_giving_up(job)
        if self._gave_up is not None and len(job.members) == 1:
            self._run_rest_of_command(job)

    @property
    def _is_one_job(self) -> bool:
        return self._vote is not None and self._vote.is_one_job

    def _new_launcher(
        self, around: Surroundings, vote: TaskVote | None = None
    ) -> tuple[Launcher, HealthSupervisor | None]:
        command = self._command
        launcher = Launcher(_meeting(command, around, vote), self._pool, around)
        if command.health is None:
            return launcher, None
        return launcher, supervise_health(command.health, command.config, launcher, self._links)

    def _join_copies(self) -> None:
        """Form one job with the supervisors of the command's other copies."""
        copy, ranked = self._links.copy, self._links.ranked
        assert copy is not None and ranked is not None, "the pool has waited for both"
        if self._health is not None:
            self._health.close()
        self._command = as_node(self._command, copy, ranked)
        self._pool.join(self._command.config)
        around = dataclasses.replace(self._around, tester=None)  # node tests need ranks of our own
        self._launcher, self._health = self._new_launcher(around)

    def _report_giving_up(self, job: JobState) -> GiveUpReport | None:
        """Describe the failure that has ended the job. Node 0 also journals it and alerts."""
        launcher, health = self._launcher, self._command.health
        if not job.exit_code or launcher.stopped_by(job) or not launcher.history:
            return None
        gave_up = GiveUpReport.of(job.reason, launcher.history[-1], launcher.meeting.node.host)
        if launcher.meeting.node.index == 0:
            target = health.destination if health else None
            announce(gave_up, job.exit_code, self._around.monitor, target, self._around.clock)
        return gave_up

    def _run_rest_of_command(self, last: JobState | None) -> None:
        """Let an attached command go on after restarts have not helped one of its programs.

        In a script with `python train.py; python eval.py`, the shell gets the exit code of
        `train.py` and continues, as it would without unbroken. Later programs get restarts of their
        own.
        """
        command, around = self._command, self._around
        while last is not None and last.exit_code and self._pool.give_up():
            reason = last.reason
            if last.failure is not None and (refusal := refusal_of(last.failure)):
                print_refusal(refusal)
                reason = reason.replace(last.failure.error, "that error")
            around.say(f"{reason}. The command gets that program's exit code")
            node = structs.replace(command.endpoint.node, id=SystemNonces().nonce())
            endpoint = dataclasses.replace(command.endpoint, node=node)
            meeting = JobOfOne(endpoint, command.options, around.clock)
            launcher = Launcher(meeting, self._pool, around)
            last = launcher.run()
            if launcher.end_signal is not None:
                self._launcher.end_signal = launcher.end_signal
                return
        # Programs that exited with 1 raised their own errors, and would have failed without
        # unbroken too. If the script has ended with 0 regardless, its end counts as the job's.
        if set(self._links.state.given_up) == {1} and not self._verdict.script_code:
            self._job = last

    def _close_helpers(self) -> None:
        cancel_warm()
        for helper in (self._dashboard, self._health, self._pool.setup.server):
            if helper is not None:
                helper.close()

    # After its last process

    @property
    def _verdict(self) -> Verdict:
        return self._links.state.command.verdict or Verdict()

    @property
    def _is_spare(self) -> bool:
        """True if this node has no ranks. A spare exits while the other nodes still commit."""
        meeting = self._launcher.meeting
        job = meeting.peek()
        return job is not None and bool(job.members) and job.index_of(meeting.node.id) is None

    def _inner_outcomes(self) -> list[Outcome]:
        reports = self._links.state.command.outcomes
        return [msgspec.json.decode(report.outcome, type=Outcome) for report in reports]

    def _inner_outcome(self) -> Outcome | None:
        """Return the outcome of the command's last launcher, or None if that has not finished."""
        outcomes = [] if self._links.state.command.sockets else self._inner_outcomes()
        return outcomes[-1] if outcomes else None

    def _over_budget(self) -> str:
        """Return the reason if the job has stopped because its budget is spent, or ""."""
        if (inner := self._inner_outcome()) is not None and inner.is_over_budget:
            return inner.reason
        if self._links.launch.stop_cause != OVER_BUDGET:
            return ""
        return f"the budget is spent, and the job is not finished ({REMEDY.lower()})"

    def _close_attached(self) -> str:
        """Close the attached command's service. Returns why an exit with 0 is no success, or "".

        For example, the script may have skipped an unfinished training because its output exists.
        """
        if self._attached is None:
            return ""
        pool, job = self._pool, self._job
        has_ended = bool(pool.codes) and not pool.failures and self._launcher.end_signal is None
        status = exit_status(self._end_facts("")) if has_ended and job is not None else None
        is_finished = status is not None and not status.code
        left_out = ""
        has_own_code = status is not None and (is_finished or bool(self._verdict.script_code))
        if has_own_code and trial_in_force() is None and not self._is_spare:
            has_opened = self._around.monitor.directory is not None or any(
                inner.directory is not None or inner.is_spare or inner.end_signal
                for inner in self._inner_outcomes()
            )
            has_trained = bool(self._links.state.runs.num_trained)
            left_out = self._attached.left_out(has_trained=has_trained, has_opened=has_opened)
        is_alone = self._command.config.max_nodes == 1 and self._links.copy is None
        is_stopped = is_alone and self._launcher.end_signal is not None
        self._attached.close(
            is_finished=is_finished and not left_out,
            is_stopped_in_set_up=is_stopped and not self._links.state.has_stepped,
        )
        return left_out

    def _end_facts(self, left_out: str) -> EndFacts:
        command, job, state = self._command, self._job, self._links.state
        inner = self._inner_outcome()
        return EndFacts(
            leader=None if job is None else ExitStatus(job.exit_code, job.reason),
            end_signal=self._launcher.end_signal,
            stop_is_failure=reports_unfinished(command.config),
            has_other_nodes=command.config.max_nodes > 1,
            has_rendezvous=command.has_rendezvous,
            verdict=self._verdict,
            has_run=state.has_run,
            inner=ExitStatus(inner.exit_code, inner.reason, inner.end_signal) if inner else None,
            awaited=state.runs.awaited,
            left_out=left_out,
            over_budget=self._over_budget(),
        )

    def _end(self, status: ExitStatus) -> Outcome:
        """Record the end, and wait for the agents."""
        command, around, launcher = self._command, self._around, self._launcher
        code, reason, end_signal = status.code, status.reason, status.end_signal
        has_failed = self._job is not None and self._job.exit_code != 0 and bool(launcher.history)
        self._pool.record_end(code, reason)
        around.launches.ended(code, end_signal, self._gave_up)
        is_unplanned = end_signal and not self._links.launch.stop_cause and not self._is_spare
        if command.requeues and is_unplanned and environment("SLURM_JOB_ID"):
            around.say(requeue())
        is_stopped = bool(end_signal or self._over_budget())
        grace_s = command.grace_s if is_stopped else None
        around.monitor.await_agents(around.inbox, grace_s, around.say)
        # If no worker has committed, as during a restart, the agents have done so only now.
        committed = around.monitor.committed() if is_stopped else None
        return Outcome(
            exit_code=code,
            reason=reason if committed is None else f"{reason}; committed step {committed}",
            restarts=launcher.announcer.num_restarts,
            seconds=self._seconds(),
            worker_exit_codes=dict(launcher.history[-1].codes) if has_failed else {},
            failures=tuple(launcher.history),
            end_signal=end_signal,
            committed=committed,
            gave_up=self._gave_up,
            evicted=tuple(str(move.part) for move in launcher.announcer.excluded),
            is_spare=self._is_spare,
            node_index=None if self._is_spare else launcher.meeting.node.index,
        )

    def _seconds(self) -> float:
        return round(self._around.clock.monotonic() - self._started_s, 3)


def _attached_command(
    command: Command, links: WorkerLinks, around: Surroundings
) -> AttachedCommand | None:
    """Begin to answer an attached command's requests. Raises Fenced if its job is running."""
    if command.attachment is None:
        return None
    if command.attachment.copy_to and trial_in_force() is None:
        from unbroken.cluster.attached.second_site import restore_runs  # it loads the codecs

        restore_runs(command.attachment, around.clock, around.say)
    scratch = os.path.dirname(links.path)
    attached = AttachedCommand(
        command.attachment, command.program, scratch, around.clock, around.say
    )
    if trial_in_force() is None:
        has_one_node = command.config.max_nodes == 1 and not command.has_rendezvous
        attached.refuse_second_launch(has_one_node=command.attachment.is_rank and has_one_node)
        if has_one_node:
            attached.continue_first_set_up()
    links.answer_attached = attached.answer
    return attached


def _pool(
    command: Command, links: WorkerLinks, around: Surroundings, attached: AttachedCommand | None
) -> WorkerPool:
    server = standbys = None
    if command.preload:
        server = ForkServer(
            command.preload, f"{links.path}.imports" if command.learns_imports else ""
        )
        # Only `--standby N` gives a count. By default, hot standbys are started only before a
        # planned change of nodes.
        if count := 0 if isinstance(command.standby, str) else command.standby:
            around.say(f"--standby {count}: {STANDBY_COST}")
        fits_job = command.standby == "hot"
        count = command.config.nproc_per_node if fits_job else count
        standbys = HotStandbys(server, count, command.program, links, around.say, fits_job=fits_job)
    setup = Setup(
        config=command.config,
        python=environment("PYTHON_EXEC", sys.executable),
        argv=command.program,
        links=links,
        devices=command.devices,
        server=server,
        hot_standbys=standbys,
        holds_context=command.standby == "context",
        is_command=command.attachment is not None and not command.attachment.is_rank,
        grace_s=command.grace_s,
    )
    if setup.is_command and attached is not None:
        if (copy := own_copy()) is not None and copy.count > 1:
            links.copy = copy
            return CopyPool(setup, around.clock, around.say, attached)
        return CommandPool(setup, around.clock, around.say, attached)
    step = command.slurm_step
    if (
        command.attachment is not None
        and step is not None
        and not step.is_undecided
        and step.launchers != step.tasks
    ):
        return TaskPool(setup, around.clock, around.say)
    return WorkerPool(setup, around.clock, around.say)


def _meeting(command: Command, around: Surroundings, vote: TaskVote | None) -> Meeting:
    arguments = command.endpoint, command.options, around.clock
    if command.has_rendezvous:
        # A launcher inside a command has no --attach flag, so the folder comes from the
        # environment. `unbroken check` must leave that folder alone.
        attachment = attachment_in_force() if trial_in_force() is None else None
        return Rendezvous(*arguments, attachment.directory if attachment else "")
    if command.config.max_nodes > 1:
        return ElasticRendezvous(
            *arguments, config=command.config, waiting=around.inbox.interrupting, say=around.say
        )
    if vote is not None:
        return TaskOfItsOwn(*arguments, vote)
    return JobOfOne(*arguments)


def _delegated_outcome(
    status: ExitStatus, inner: Outcome | None, own_failures: tuple[Failure, ...], seconds: float
) -> Outcome:
    """Add this launcher's restarts of the command to the report of the launcher inside it."""
    inner = inner or Outcome(exit_code=status.code, reason=status.reason)
    is_scripts_failure = status.code != inner.exit_code and status.end_signal is None
    return structs.replace(
        inner,
        exit_code=status.code,
        reason=status.reason,
        end_signal=status.end_signal,
        restarts=len(own_failures) + inner.restarts,
        failures=own_failures + (() if is_scripts_failure else inner.failures),
        seconds=seconds if own_failures else inner.seconds,
    )
