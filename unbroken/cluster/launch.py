"""Run a parsed `unbroken run` command: start this node's launcher and its helper processes, and
report how the job ended.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Callable, Sequence
from functools import partial

import msgspec
from msgspec import structs

from unbroken.cluster.attached.service import SCRATCH_PREFIX
from unbroken.cluster.attached.state import State
from unbroken.cluster.end_alert import EndAlert, events_destination
from unbroken.cluster.flags.command import Command, parse
from unbroken.cluster.launch_logger import LaunchLogger
from unbroken.cluster.launcher.attached_tasks import AttachedTasks
from unbroken.cluster.launcher.budget import BudgetWatch
from unbroken.cluster.launcher.bulletin import Bulletin
from unbroken.cluster.launcher.node_tester import NodeTester
from unbroken.cluster.launcher.progress import ProgressMonitor
from unbroken.cluster.launcher.requests import RequestWatch
from unbroken.cluster.launcher.signals import ALWAYS, SignalInbox, named
from unbroken.cluster.launcher.surroundings import Surroundings
from unbroken.cluster.launcher.task_vote import (
    TaskVote,
    process_state,
    voting,
)
from unbroken.cluster.node import Node
from unbroken.cluster.outcome import Outcome
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.slurm import LocalTasks
from unbroken.core.errors import UnbrokenError
from unbroken.core.host.hosts import NODE_NAME_VARIABLE, NODE_TIMEOUT_VARIABLE, ROUND_VARIABLE
from unbroken.core.host.runtime import scratch_directory
from unbroken.core.launch.attachment import ATTACHMENT, attachment_in_force
from unbroken.core.launch.replay import replay_in_force
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.log import ignore_write_errors
from unbroken.core.options.settings import early_choice
from unbroken.core.ports import SystemClock
from unbroken.core.scheduler.scheduler_job import launch_of_job
from unbroken.health.alerts.outbox import notify
from unbroken.reporting.launches import LaunchRecorder
from unbroken.worker import head_start
from unbroken.worker.attach.plugins import export_plugins
from unbroken.worker.attach.trainings import next_directory
from unbroken.worker.attached_link import HandedOver, ask
from unbroken.worker.link import LAUNCH_FILE, REPLACED_VARIABLE, Launching, tell
from unbroken.worker.recording import is_shell_script

FAILURES_FILE = "failures.json"
"""The list of failures in the log folder.

It is written even if the workers' output is not kept there.
"""


def launch(argv: Sequence[str], say: Callable[[str], None]) -> tuple[Outcome, bool]:
    """Run a command line to its end.

    Returns the outcome, and whether JSON was asked for. Takes over the process's signals.
    """
    ignore_write_errors("stderr")
    end_alert = EndAlert()
    restore = process_state()
    result = _launch(argv, say, is_one_job=False)
    if result is None:
        restore()
        result = _launch(argv, say, is_one_job=True)
        assert result is not None, "the tasks decide only once"
    end_alert.send(result[0])
    return result


def _launch(
    argv: Sequence[str], say: Callable[[str], None], *, is_one_job: bool
) -> tuple[Outcome, bool] | None:
    """Run the command line once, and return what `launch` returns.

    Returns None if the tasks of a Slurm step turn out to be one job, and must start again as such.
    """
    scratch = scratch_directory(SCRATCH_PREFIX)
    keep = False
    try:
        command = parse(argv, scratch, is_one_job=is_one_job)
        if command.attachment is not None and not is_one_job:
            for warning in command.warnings:
                say(warning)
        if _attach_one_folder(command, argv, say):
            return None
        tasks = LocalTasks(command.slurm_step, argv)
        if not (tasks.is_launcher and command.preload):
            head_start.discard()
        if not tasks.is_launcher:
            raise SystemExit(tasks.wait(named(command.end_signals) | set(ALWAYS), SystemClock()))
        tasks.gather()
        links = _links(command, scratch, say)
        timeouts = command.endpoint.rules.timeouts
        with (
            contextlib.closing(links),
            voting(command.slurm_step, argv, links, timeouts, say) as vote,
        ):
            around = _surroundings(command, links, say)
            with contextlib.closing(around.requests):
                outcome = _run_node(command, links, around, vote)
        if outcome is None:
            return None
        tasks.finish(outcome.exit_code)
        if outcome.log_dir is not None:  # a launcher inside the command has kept the logs
            return outcome, command.wants_json
        failed = outcome.has_failed and bool(outcome.failures)
        if failed:
            logs = command.log_dir or os.path.join(scratch, "logs")
            _write_failures(outcome, os.path.join(logs, command.config.run_id), say)
        keep = command.log_dir is None and failed
        log_dir = command.log_dir or (os.path.join(scratch, "logs") if keep else None)
        return structs.replace(outcome, log_dir=log_dir), command.wants_json
    finally:
        if not keep:
            shutil.rmtree(scratch, ignore_errors=True)


def _run_node(
    command: Command, links: WorkerLinks, around: Surroundings, vote: TaskVote | None
) -> Outcome | None:
    """Run this node's launcher, and note an attached launch in its run's launch log."""
    # `unbroken check` and a replay are no launches of the job.
    if command.attachment is None or trial_in_force() or replay_in_force():
        return Node(command, links, around, vote).run()
    log = LaunchLogger(command.attachment.directory, lambda: links.run is not None, around.clock)
    with contextlib.closing(log):
        try:
            node = Node(command, links, around, vote)
        except UnbrokenError as error:
            log.close("refused", str(error))
            raise
        if (outcome := node.run()) is not None:
            log.ended(outcome, node.last_lines())
        return outcome


def _links(command: Command, scratch: str, say: Callable[[str], None]) -> WorkerLinks:
    """Create the socket through which the processes below this launcher talk to it."""
    how, *argv = command.program
    state = State(
        is_shell_script=how == "--exec" and is_shell_script(argv),
        leaves_on_signal=command.leaves_on_signal,
    )
    links = WorkerLinks(
        os.path.join(scratch, "launch"), state, keeps_survivors=_keeps_survivors(command, say)
    )
    links.launch.replaces_signalled = command.replaces_signalled
    links.launch.replaces_only_worker = command.leaves_on_signal
    _report_to_supervisor(command, links)
    return links


def _attach_one_folder(command: Command, argv: Sequence[str], say: Callable[[str], None]) -> bool:
    """Return True if all tasks of the Slurm step attach the same command to the same folder."""
    if command.attached_step is None or command.attachment is None:
        return False
    timeouts = command.endpoint.rules.timeouts
    return AttachedTasks(
        command.attached_step, argv, command.attachment.directory, timeouts, SystemClock()
    ).are_one_job(say)


def _report_to_supervisor(command: Command, links: WorkerLinks) -> None:
    """If this launcher runs inside an attached command, register it with the `unbroken run` around
    that command (the supervisor), which has to recover if this launcher dies.
    """
    attachment = attachment_in_force()
    if attachment is None or not attachment.is_rank:
        return
    outer = tell(Launching(links.path), attachment.link)
    if outer is None:
        return
    links.supervisor = attachment.link
    links.launch.failed_s = outer.failed_s
    # Only the workers of a single node commit their step when this launcher dies. On several nodes,
    # the other nodes rescue the step.
    links.launch.is_supervised = command.config.max_nodes == 1
    if links.launch.is_supervised:
        links.launch.id = outer.id
    else:
        ask(attachment.link, HandedOver())


def _surroundings(command: Command, links: WorkerLinks, say: Callable[[str], None]) -> Surroundings:
    """Export the workers' variables, and create what the launcher depends on. Starts no process."""
    clock, end_signals = SystemClock(), named(command.end_signals) | set(ALWAYS)
    # Export only a timeout that the user gave. A launcher inside an attached command would take an
    # exported default for the user's choice.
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
        # Fix the hash seed, so that a set of strings has the same order after a restart.
        if early_choice("launch", "launch_record") != "off":
            os.environ.setdefault("PYTHONHASHSEED", "1")
    monitor, attachment = ProgressMonitor(links), attachment_in_force()
    if attachment is not None:
        links.launch.id = links.launch.id or launch_of_job()
    attached = "" if attachment is None else next_directory(attachment)
    target = command.health.destination if command.health else None
    budget = None
    # `unbroken check` and a replay are no launches of the job.
    is_of_job = trial_in_force() is None and replay_in_force() is None
    if command.budget is not None and is_of_job:
        budget = BudgetWatch(command.budget, attachment, clock, say, partial(notify, target))
    return Surroundings(
        budget=budget,
        requests=RequestWatch(is_off=not is_of_job),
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
