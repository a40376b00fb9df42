"""Run a parsed `unbroken run` command: start this node's launcher and its helper processes, and
report how the job ended.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from functools import partial

import msgspec
from msgspec import structs

from unbroken.agent.warm import cancel_warm
from unbroken.cluster.alerts.outbox import notify
from unbroken.cluster.attached.service import SCRATCH_PREFIX, AttachedCommand
from unbroken.cluster.dashboard import DashboardSupervisor
from unbroken.cluster.end_alert import EndAlert, events_destination
from unbroken.cluster.exit_status import EndFacts, ExitStatus, exit_status
from unbroken.cluster.flags.command import Command, as_node, parse
from unbroken.cluster.health.launcher import supervise_health
from unbroken.cluster.health.supervisor import HealthSupervisor
from unbroken.cluster.launcher.attached_tasks import AttachedTasks
from unbroken.cluster.launcher.bulletin import Bulletin
from unbroken.cluster.launcher.loop import Launcher
from unbroken.cluster.launcher.node_tester import NodeTester
from unbroken.cluster.launcher.progress import ProgressMonitor
from unbroken.cluster.launcher.signals import ALWAYS, Interrupted, SignalInbox, named
from unbroken.cluster.launcher.surroundings import Surroundings
from unbroken.cluster.launcher.task_vote import (
    OneJob,
    TaskOfItsOwn,
    TaskVote,
    process_state,
    voting,
)
from unbroken.cluster.leader.endpoint import reports_unfinished
from unbroken.cluster.leader.job_state import JobState
from unbroken.cluster.leader.meeting import ElasticRendezvous, JobOfOne, Meeting
from unbroken.cluster.leader.rendezvous import Rendezvous
from unbroken.cluster.outcome import Outcome
from unbroken.cluster.pool.command import CommandPool
from unbroken.cluster.pool.forked import ForkServer
from unbroken.cluster.pool.given_ranks import CopyPool, RankFound
from unbroken.cluster.pool.hot_standby import HotStandbys
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.pool.tasks import TaskPool
from unbroken.cluster.pool.workers import Setup, WorkerPool
from unbroken.cluster.requeue import requeue
from unbroken.cluster.slurm import LocalTasks
from unbroken.cluster.surrender import announce
from unbroken.core.host.hosts import NODE_NAME_VARIABLE, NODE_TIMEOUT_VARIABLE, ROUND_VARIABLE
from unbroken.core.host.runtime import scratch_directory
from unbroken.core.interpreter.floors import warn_of_old_frameworks
from unbroken.core.launch.attachment import ATTACHMENT, attachment_in_force
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.log import ignore_write_errors
from unbroken.core.options.settings import early_option
from unbroken.core.ports import SystemClock, SystemNonces, environment
from unbroken.core.restarts.failures import Failure
from unbroken.core.scheduler.platforms import own_copy
from unbroken.core.scheduler.scheduler_job import launch_of_job
from unbroken.diagnosis.causes import Surrender
from unbroken.reporting.launches import LaunchRecorder
from unbroken.worker import head_start
from unbroken.worker.attach.plugins import export_plugins
from unbroken.worker.attach.trainings import next_directory
from unbroken.worker.attached_link import HandedOver, ask
from unbroken.worker.link import LAUNCH_FILE, REPLACED_VARIABLE, Launching, tell

FAILURES_FILE = "failures.json"
"""The list of failures in the log folder.

It is written even if the workers' output is not kept there.
"""

STANDBY_COST = (
    "each hot standby takes one more copy of the model and the optimizer state, on a worker's "
    "device"
)


def launch(argv: Sequence[str], say: Callable[[str], None]) -> tuple[Outcome, bool]:
    """Run a command line to its end.

    Returns the outcome, and whether JSON was asked for. Takes over the process's signals.
    """
    ignore_write_errors("stderr")
    end_alert = EndAlert()
    restore = process_state()
    try:
        outcome, wants_json = _launch(argv, say, is_one_job=False)
    except OneJob:
        restore()
        outcome, wants_json = _launch(argv, say, is_one_job=True)
    end_alert.send(outcome)
    return outcome, wants_json


def _launch(
    argv: Sequence[str], say: Callable[[str], None], *, is_one_job: bool
) -> tuple[Outcome, bool]:
    scratch = scratch_directory(SCRATCH_PREFIX)
    keep = False
    try:
        command = parse(argv, scratch, is_one_job=is_one_job)
        if command.attachment is not None and not is_one_job:
            warn_of_old_frameworks(say)
        if _attach_one_folder(command, argv, say):
            raise OneJob
        tasks = LocalTasks(command.slurm_step, argv)
        if not (tasks.is_launcher and command.preload):
            head_start.discard()
        if not tasks.is_launcher:
            raise SystemExit(tasks.wait(named(command.end_signals) | set(ALWAYS), SystemClock()))
        tasks.gather()
        links = WorkerLinks(
            os.path.join(scratch, "launch"), keeps_survivors=_keeps_survivors(command, say)
        )
        links.launch.replaces_signalled = command.replaces_signalled
        _report_to_supervisor(command, links)
        timeouts = command.endpoint.rules.timeouts
        with (
            contextlib.closing(links),
            voting(command.slurm_step, argv, links, timeouts, say) as vote,
        ):
            outcome = _run(command, links, say, vote)
        tasks.finish(outcome.exit_code)
        if outcome.log_dir is not None:  # of a launcher inside the command
            return outcome, command.wants_json
        failed = outcome.exit_code != 0 and bool(outcome.failures)
        if failed:
            logs = command.log_dir or os.path.join(scratch, "logs")
            _write_failures(outcome, os.path.join(logs, command.config.run_id), say)
        keep = command.log_dir is None and failed
        log_dir = command.log_dir or (os.path.join(scratch, "logs") if keep else None)
        return structs.replace(outcome, log_dir=log_dir), command.wants_json
    finally:
        if not keep:
            shutil.rmtree(scratch, ignore_errors=True)


def _attach_one_folder(command: Command, argv: Sequence[str], say: Callable[[str], None]) -> bool:
    if command.attached_step is None or command.attachment is None:
        return False
    timeouts = command.endpoint.rules.timeouts
    return AttachedTasks(
        command.attached_step, argv, command.attachment.directory, timeouts, SystemClock()
    ).are_one_job(say)


def _report_to_supervisor(command: Command, links: WorkerLinks) -> None:
    """If this launcher runs inside an attached command, tell its supervisor what that needs to
    recover from its death.
    """
    attachment = attachment_in_force()
    if attachment is None or not attachment.is_rank:
        return
    outer = tell(Launching(links.path), attachment.link)
    if outer is None:
        return
    links.supervisor = attachment.link
    # On several nodes, the others rescue the step.
    links.launch.is_supervised = command.config.max_nodes == 1
    if links.launch.is_supervised:
        links.launch.id = outer.id
    else:
        ask(attachment.link, HandedOver())


def _attached_command(
    command: Command, links: WorkerLinks, around: Surroundings
) -> AttachedCommand | None:
    """Begin to answer an attached command's requests. Raises Fenced if its job is running."""
    if command.attachment is None:
        return None
    scratch = os.path.dirname(links.path)
    attached = AttachedCommand(
        command.attachment, command.program, scratch, around.clock, around.say
    )
    if trial_in_force() is None:
        has_one_node = command.config.max_nodes == 1 and not command.has_rendezvous
        attached.refuse_second_launch(has_one_node=command.attachment.is_rank and has_one_node)
    links.answer_attached = attached.answer
    return attached


def _run_rest_of_command(
    command: Command, pool: CommandPool, around: Surroundings, job: JobState
) -> tuple[JobState, signal.Signals | None]:
    """After a program was given up, let its parent go on as under the plain command.

    Later programs get restarts of their own. Returns the launch's last state, and its stop signal.
    """
    last = job
    while last.exit_code and pool.give_up():
        around.say(f"{last.reason}. The command gets that program's exit code")
        node = structs.replace(command.endpoint.node, id=SystemNonces().nonce())
        endpoint = dataclasses.replace(command.endpoint, node=node)
        launcher = Launcher(JobOfOne(endpoint, command.options, around.clock), pool, around)
        last = launcher.run()
        if launcher.end_signal is not None:
            return job, launcher.end_signal
    is_tolerated = pool.has_only_own_errors and not pool.own_code
    return last if is_tolerated else job, None


def _run(
    command: Command, links: WorkerLinks, say: Callable[[str], None], vote: TaskVote | None
) -> Outcome:
    """Run this node's launcher and its helper processes until the job ends."""
    started_s = SystemClock().monotonic()
    around = _surroundings(command, links, say)
    attached = _attached_command(command, links, around)
    pool = _pool(command, links, around)
    around.inbox.install()
    if pool.setup.server is not None:
        pool.setup.server.open()
    launcher, health = _launcher(command, pool, around, vote)
    dashboard = command.dashboard and DashboardSupervisor(command.dashboard, links, command.log_dir)

    def close_helpers() -> None:
        cancel_warm()
        for helper in (dashboard, health, pool.setup.server):
            if helper is not None:
                helper.close()

    if isinstance(pool, CommandPool) and attached is not None:
        pool.stand_down = close_helpers
        pool.before_start = attached.restart
    job: JobState | None = None
    gave_up: Surrender | None = None
    skipped = cut_short = ""
    try:
        try:
            job = launcher.run()
        except RankFound as found:
            if health is not None:
                health.close()
            command = as_node(command, found.copy, found.ranked)
            launcher, health = _launcher(command, pool, around)
            job = launcher.run()
        # Only the workers may have got it.
        if reports_unfinished(command.config) and not job.exit_code and job.round in links.stops:
            launcher.end_signal = launcher.end_signal or signal.Signals[links.stops[job.round]]
        gave_up = _surrender(command, launcher, job, around)
        if gave_up is not None and isinstance(pool, CommandPool) and len(job.members) == 1:
            job, launcher.end_signal = _run_rest_of_command(command, pool, around, job)
    except Interrupted as error:
        launcher.end_signal = error.signal
    finally:
        close_helpers()
        pool.clear_standbys()
        if isinstance(pool, CommandPool):
            pool.close()
        script_code = pool.own_code if isinstance(pool, CommandPool) else 0
        if attached is not None:
            has_failed = script_code or set(pool.codes.values()) != {0} or (job and job.exit_code)
            is_finished = not has_failed and launcher.end_signal is None
            if is_finished and trial_in_force() is None and not _is_spare(launcher):
                skipped = attached.skipped_run(
                    has_trained=bool(links.launch.num_trained),
                    has_opened=_has_opened_run(links, around),
                )
                cut_short = attached.cut_short_run()
            attached.close(is_finished=is_finished and not (skipped or cut_short))
        directory = around.monitor.directory
        unprotected = around.monitor.progress().unprotected
        around.monitor.close()
        if around.bulletin is not None:
            around.bulletin.close()
    is_delegated = isinstance(pool, CommandPool) and pool.is_delegated
    inner = _inner_outcome(links) if is_delegated else None
    status = exit_status(
        EndFacts(
            leader=None if job is None else ExitStatus(job.exit_code, job.reason),
            end_signal=launcher.end_signal,
            stop_is_failure=reports_unfinished(command.config)
            or (command.leaves_on_signal and not command.has_rendezvous),
            has_other_nodes=command.config.max_nodes > 1,
            has_rendezvous=command.has_rendezvous,
            script_code=script_code,
            has_inner_launcher=is_delegated,
            inner=ExitStatus(inner.exit_code, inner.reason, inner.end_signal) if inner else None,
            awaited=links.launch.awaited,
            skipped=skipped,
            cut_short=cut_short,
        )
    )
    if is_delegated:  # that launcher has recorded the end, and has waited for the agents
        seconds = round(around.clock.monotonic() - started_s, 3)
        return _delegated_outcome(status, inner, tuple(launcher.history), seconds)
    code, reason, end_signal = status.code, status.reason, status.end_signal
    has_failed = job is not None and job.exit_code != 0 and bool(launcher.history)
    pool.record_end(code, reason)
    around.launches.ended(code, end_signal, gave_up)
    if command.requeues and end_signal and environment("SLURM_JOB_ID") and not _is_spare(launcher):
        say(requeue())
    around.monitor.await_agents(around.inbox, command.grace_s if end_signal else None, say)
    # If no worker has committed, as during a restart, the agents have done so only now.
    committed = around.monitor.committed() if end_signal else None
    return Outcome(
        exit_code=code,
        reason=reason if committed is None else f"{reason}; committed step {committed}",
        restarts=launcher.announcer.num_restarts,
        seconds=round(around.clock.monotonic() - started_s, 3),
        worker_exit_codes=dict(launcher.history[-1].codes) if has_failed else {},
        failures=tuple(launcher.history),
        directory=directory,
        end_signal=end_signal,
        committed=committed,
        unprotected=unprotected,
        gave_up=gave_up,
        evicted=tuple(str(move.part) for move in launcher.announcer.excluded),
        is_spare=_is_spare(launcher),
        node_index=None if _is_spare(launcher) else launcher.meeting.node.index,
    )


def _launcher(
    command: Command, pool: WorkerPool, around: Surroundings, vote: TaskVote | None = None
) -> tuple[Launcher, HealthSupervisor | None]:
    if isinstance(pool, CopyPool) and command.has_rendezvous:
        pool.join(command.config)
        around = dataclasses.replace(around, tester=None)  # node tests need ranks of our own
    launcher = Launcher(_meeting(command, around, vote), pool, around)
    if command.health is None:
        return launcher, None
    return launcher, supervise_health(command.health, command.config, launcher, pool.links)


def _has_opened_run(links: WorkerLinks, around: Surroundings) -> bool:
    outcomes = (msgspec.json.decode(text, type=Outcome) for text in links.outcomes)
    return around.monitor.directory is not None or any(
        inner.directory is not None or inner.is_spare or inner.end_signal for inner in outcomes
    )


def _is_spare(launcher: Launcher) -> bool:
    """A spare exits while the other nodes still commit."""
    job = launcher.meeting.peek()
    return job is not None and bool(job.members) and job.index_of(launcher.meeting.node.id) is None


def _surrender(
    command: Command, launcher: Launcher, job: JobState, around: Surroundings
) -> Surrender | None:
    """If the job has ended in a failure, describe it.

    Node 0 also journals it and sends the alert.
    """
    was_stopped = launcher.end_signal is not None or (
        job.failure is not None and job.failure.asked_to_end
    )
    if not job.exit_code or was_stopped or not launcher.history:
        return None
    gave_up = Surrender.of(job.reason, launcher.history[-1], launcher.meeting.node.host)
    if launcher.meeting.node.index == 0:
        announce(
            gave_up,
            job.exit_code,
            around.monitor,
            command.health.destination if command.health else None,
            around.clock,
        )
    return gave_up


def _inner_outcome(links: WorkerLinks) -> Outcome | None:
    """Return the outcome of the command's last launcher, or None if that has not finished."""
    if links.inner_paths or not links.outcomes:
        return None
    return msgspec.json.decode(links.outcomes[-1], type=Outcome)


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


def _surroundings(command: Command, links: WorkerLinks, say: Callable[[str], None]) -> Surroundings:
    """Export the workers' variables, and create what the launcher depends on. Starts no process."""
    clock, end_signals = SystemClock(), named(command.end_signals) | set(ALWAYS)
    # A launcher inside an attached command would take the default for the user's choice.
    if (timeouts := command.endpoint.rules.timeouts).is_given:
        os.environ[NODE_TIMEOUT_VARIABLE] = str(timeouts.node_s)
    os.environ[NODE_NAME_VARIABLE] = command.node_name
    os.environ["UNBROKEN_GRACE_S"] = str(command.grace_s)
    os.environ["TORCHELASTIC_SIGNALS_TO_HANDLE"] = command.end_signals
    _set_environment(links, end_signals)
    os.environ.update(command.policy.environment())
    if command.attachment is not None:
        os.environ[ATTACHMENT] = structs.replace(
            command.attachment, link=links.path, supervisor=os.getpid()
        ).encoded()
        export_plugins()
        # The order of a set of strings is a random draw too.
        if early_option("launch", "launch_record") != "off":
            os.environ.setdefault("PYTHONHASHSEED", "1")
    monitor, attachment = ProgressMonitor(links), attachment_in_force()
    if attachment is not None:
        links.launch.id = links.launch.id or launch_of_job()
    attached = "" if attachment is None else next_directory(attachment)
    target = command.health.destination if command.health else None
    return Surroundings(
        monitor=monitor,
        bulletin=Bulletin(
            lambda: monitor.directory or attached,
            partial(notify, target) if target else None,
            clock,
        ),
        events_to=events_destination(command.health),
        tester=NodeTester,
        launches=LaunchRecorder(clock, command.log_dir),
        inbox=SignalInbox(end_signals),
        clock=clock,
        say=say,
        grace_s=command.grace_s,
    )


def _pool(command: Command, links: WorkerLinks, around: Surroundings) -> WorkerPool:
    server = standbys = None
    if command.preload:
        server = ForkServer(
            command.preload, f"{links.path}.imports" if command.learns_imports else ""
        )
        # By default there are none, except before a planned change of nodes.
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
    )
    if setup.is_command:
        if (copy := own_copy()) is not None and copy.count > 1:
            return CopyPool(setup, around.clock, around.say, command.grace_s, copy)
        return CommandPool(setup, around.clock, around.say, command.grace_s)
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
        return Rendezvous(*arguments)
    if command.config.max_nodes > 1:
        return ElasticRendezvous(
            *arguments, config=command.config, waiting=around.inbox.interrupting, say=around.say
        )
    if vote is not None:
        return TaskOfItsOwn(*arguments, vote)
    return JobOfOne(*arguments)


def _keeps_survivors(command: Command, say: Callable[[str], None]) -> bool:
    if command.survivors == "stay" and command.config.max_nodes > 1 and not command.has_rendezvous:
        say(
            "--survivors stay needs the c10d or static rendezvous on several nodes: after a "
            "failure, all workers are restarted"
        )
        return False
    return command.survivors == "stay"


def _set_environment(links: WorkerLinks, end_signals: set[signal.Signals]) -> None:
    """Set the variables that workers inherit.

    Terminal hangups and keyboard signals reach workers only through the launcher.
    """
    more = sorted(sig.name for sig in end_signals - {signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})
    os.environ["UNBROKEN_STOP_SIGNALS"] = ",".join(more)
    os.environ["UNBROKEN_LAUNCHER_PID"] = os.environ["UNBROKEN_KEEPER_PID"] = str(os.getpid())
    os.environ[LAUNCH_FILE] = links.path
    for name in (ROUND_VARIABLE, REPLACED_VARIABLE):
        os.environ.pop(name, None)
    # Each attempt has a store of its own; rank 0 must not make another.
    os.environ.pop("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", None)


def _write_failures(outcome: Outcome, folder: str, say: Callable[[str], None]) -> None:
    """Write all failures beside this launch's logs.

    They are also printed, in case the disk is full.
    """
    try:
        os.makedirs(folder, exist_ok=True)
        with open(os.path.join(folder, FAILURES_FILE), "wb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(outcome.failures)))
    except OSError as error:
        say(f"could not write {FAILURES_FILE}: {error}")
