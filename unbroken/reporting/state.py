"""Decide what state a run is in. `status_of` is pure, and every view only shows its result.

Three sources are consulted in turn, and a later one overrides an earlier one:

1. The run's log, journal and lease. After SIGTERM, for example, they say "stopped".
2. The launch log. If the command has been started again since, the run is "starting".
3. The launcher's board. If that launch cannot reach its storage, the run is "waiting".

`status.py` reads them. The *lease* is the record that the coordinator renews while it lives, and
its holder is the run's *writer*. On the *board*, the launcher posts what the job waits for and what
it has left out (`core/restarts/board.py`).
"""

from __future__ import annotations

from typing import Literal, get_args

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.journal.events import (
    BRANCHED,
    CLOSED,
    COPIED,
    COPY_LEFT_FAILING,
    GAVE_UP,
    START,
    STOPPED,
    UNPROTECTED,
)
from unbroken.core.journal.records import CondemnEntry, EventRecord, parse
from unbroken.core.protocol.copy_failure import CopyFailure
from unbroken.core.protocol.lag import Lag
from unbroken.core.protocol.unprotected import Unprotected
from unbroken.core.readable.wear import Wear
from unbroken.core.restarts.board import Board, Waiting
from unbroken.core.restarts.failures import Move
from unbroken.core.restarts.step_down import StepDown
from unbroken.core.scheduler.scheduler_job import stop_in_words
from unbroken.diagnosis.causes import GiveUpReport
from unbroken.diagnosis.hangs import Late
from unbroken.planner.quantities import duration
from unbroken.reporting.attempt import Attempt
from unbroken.reporting.launch_log import LaunchEntry, Presence
from unbroken.reporting.spending import Spending
from unbroken.reporting.timeline import RECENT_STEPS, to_unix
from unbroken.store.logs.ending import is_finished, planned_steps
from unbroken.store.logs.lease import LeaseRecord

Phase = Literal[
    "failed",
    "dead",
    "unprotected",
    "suspended",
    "recovering",
    "starting",
    "running",
    "waiting",
    "stopped",
    "finished",
]
"""A "failed" job has ended with an error, and a "dead" one without a word. An "unprotected" one
trains without a run.
"""

_COARSE = {"waiting": "recovering", "failed": "dead", "finished": "stopped"}
STATES = tuple(phase for phase in get_args(Phase) if phase not in _COARSE)


class TierStatus(Struct, frozen=True, kw_only=True):
    """The newest snapshot in a tier, and the work that resuming from it would lose."""

    step: int
    at_risk_steps: int
    at_risk_s: float | None


class Status(Struct, frozen=True, kw_only=True):
    """A run as its folder shows it.

    Attributes:
        hosts, node_names: The host names and the node names of the job's first nodes.
        tiers: The newest snapshot in "memory", "local disks", "disk", "copy" and "archive", if any.
        step_age_s: The time since the last step ended.
        lag: Why a running job's memory snapshots or step records stay behind.
        late: Who holds up a running job.
        restarts: How often the last launch has restarted its workers.
        gave_up: Why the launcher has stopped restarting.
        may_be_finished: The job has stopped, and nothing records whether that was its end.
        job: The scheduler and its job at the last start, such as "slurm 4711".
        stop_cause: Why Slurm has stopped the job, as a `slurm_stop.StopCause`, or "budget", or "".
        waiting: What a job that is "waiting" waits for.
        excluded: The moves that have left a device or node out of the job.
        step_downs: The parts of unbroken that the last launch has left out after errors in them.
        shortages: What was given back to a job that is short of memory or disk space, and what
            protection remains.
        wear: What a live job's checkpoints have lately written, scaled to a day.
        spending: What the launchers have counted, if the job has had a budget.
        copy_failure: Why the copy to `copy_to` is failing, or was when the job ended.
        missing_nodes: The nodes with ranks that are silent or have exited.
        condemned: The damaged checkpoints that the last start has had to pass over.
        launch: The launch that decides the phase, if the run's own records do not.
    """

    phase: Phase
    detail: str
    step: int
    total_steps: int | None = None
    steps_per_s: float | None = None
    eta_s: float | None = None
    generation: int | None = None
    restarts: int = 0
    ranks: int = 0
    nodes: int = 0
    hosts: list[str] = []
    node_names: list[str] = []
    tiers: dict[str, TierStatus] = {}
    unprotected: Unprotected | None = None
    lag: Lag | None = None
    step_age_s: float | None = None
    late: Late | None = None
    gave_up: GiveUpReport | None = None
    may_be_finished: bool = False
    job: str = ""
    stop_cause: str = ""
    waiting: Waiting | None = None
    excluded: tuple[Move, ...] = ()
    shortages: tuple[str, ...] = ()
    wear: Wear | None = None
    spending: Spending | None = None
    copy_failure: CopyFailure | None = None
    step_downs: tuple[StepDown, ...] = ()
    missing_nodes: tuple[str, ...] = ()
    condemned: tuple[CondemnEntry, ...] = ()
    launch: LaunchEntry | None = None

    @property
    def state(self) -> str:
        """One of `STATES`, which JSON and the metrics give beside the phase."""
        return _COARSE.get(self.phase, self.phase)

    @property
    def finished(self) -> bool:
        """True if the script has reached its end."""
        return self.phase == "finished"

    @property
    def is_live(self) -> bool:
        """True if the job's processes exist, and are not suspended."""
        return self.phase in ("starting", "running", "recovering", "waiting")

    @property
    def nearest_tier(self) -> TierStatus | None:
        """The tier that a failure without a rescue goes back to."""
        return self.tiers.get("memory") or self.tiers.get("disk")

    @property
    def text(self) -> str:
        """The detail, with the scheduler's reason for a stop."""
        words = stop_in_words(self.stop_cause)
        return f"{words} ({self.detail})" if words else self.detail


class Progress(Struct):
    """What the coordinator publishes with each renewal of its lease."""

    generation: int | None = None
    last_applied: int | None = None
    last_ready: int | None = None
    last_on_local_disks: int | None = None
    workers: int | None = None
    unprotected: Unprotected | None = None
    nodes: int = 0
    hosts: list[str] = []
    node_names: list[str] = []
    lag: Lag | None = None
    stepped_s: float | None = None
    shortages: tuple[str, ...] = ()
    wear: Wear | None = None
    late: Late | None = None
    copy_failure: CopyFailure | None = None


class RunRecords(Struct, frozen=True, kw_only=True):
    """What has been read of a run that has a generation.

    Attributes:
        attempt: The newest generation.
        events: The last event of each name since the script's last start.
        durable, archived: The steps of the newest checkpoints in the folder and the archive.
        opened_s, stepped_s: The Unix times of the generation's opening and of the last step.
        has_steps: False for a folder that records only checkpoints.
    """

    attempt: Attempt
    events: dict[str, EventRecord]
    progress: Progress
    durable: int | None
    archived: int | None
    condemned: tuple[CondemnEntry, ...]
    opened_s: float
    stepped_s: float | None
    has_steps: bool
    spending: Spending | None


class Records(Struct, frozen=True, kw_only=True):
    """All that decides a run's state.

    Attributes:
        writer: Whether the holder of `lease` is alive.
        launcher: Whether the process of `launch`, the newest launch, is alive.
        lease_board: The copy of the board that the agent publishes in the lease.
    """

    run: RunRecords | None = None
    lease: LeaseRecord | None = None
    writer: Presence = "gone"
    launch: LaunchEntry | None = None
    launcher: Presence = "gone"
    board: Board = Board()
    lease_board: Board = Board()


def status_of(records: Records, now_s: float, total_steps: int | None = None) -> Status:
    """Return a run's state at the Unix time `now_s`. `total_steps` overrides its own length."""
    board, is_live = records.board, records.writer == "live"
    if records.run is not None:
        status = _of_run(records, records.run, now_s, total_steps)
    else:
        phase: Phase = "starting" if is_live else "stopped"
        status = Status(
            phase=phase, detail="nothing has been recorded yet", step=0, may_be_finished=True
        )
    if records.launch is not None:
        status = _with_launch(status, records, records.launch, now_s)
    # A stop on the board is outdated after a later step or launch. Only our launcher replaces the
    # board, and the run may have gone on under torchrun.
    has_stepped_since = status.step_age_s is not None and now_s - status.step_age_s > board.time_s
    if has_stepped_since or status.launch is not None:
        board = replace(board, stopped_by="")
    if status.phase == "failed":
        return with_board(status, board)
    if board.unprotected and records.run is None and not is_live:
        detail = f"the last launch has no snapshots, because {board.unprotected}"
        return Status(phase="unprotected", detail=detail, step=0)
    # On a full disk, only the lease's copy of the board can still be written. It is consulted after
    # the test for "failed", because the agent outlives a launcher that has given up.
    if board.waiting is None and is_live:
        board = replace(board, waiting=records.lease_board.waiting)
    # With snapshots turned off, no worker reports to the agent. The agent stays as long as the
    # launcher does, so its lease tells whether the job is running.
    has_no_snapshots = any(part.level == "snapshots" for part in board.step_downs)
    if has_no_snapshots and not status.finished and (is_live or status.phase != "starting"):
        status = replace(
            status,
            phase="running" if is_live else "stopped",
            detail="the job has gone on without this run",
            may_be_finished=not is_live,
            eta_s=None,
            launch=None,
        )
    return with_board(status, board)


def with_board(status: Status, board: Board) -> Status:
    """Add what the launcher says. While it waits or restarts, the job is alive without an agent."""
    status = replace(
        status,
        excluded=board.excluded,
        step_downs=board.step_downs,
        missing_nodes=tuple(board.missing.values()),
    )
    if status.phase == "dead" and board.stopped_by:
        return replace(status, phase="stopped", detail=f"stopped by {board.stopped_by}")
    if board.waiting is not None:
        return replace(_as(status, "waiting", str(board.waiting)), waiting=board.waiting)
    is_outdated = board.lacks_coordinator and status.phase not in ("finished", "starting")
    if is_outdated or (board.is_restarting and status.phase in ("stopped", "dead")):
        return _as(status, "recovering", "the workers are starting again")
    return status


def _as(status: Status, phase: Phase, detail: str) -> Status:
    """Override the phase, and drop what was true only of the earlier one."""
    return replace(
        status,
        phase=phase,
        detail=detail,
        stop_cause="",
        gave_up=None,
        may_be_finished=False,
        eta_s=None,
    )


def _with_launch(status: Status, records: Records, launch: LaunchEntry, now_s: float) -> Status:
    """Take the phase from the newest launch, if the run has recorded nothing since it began.

    A failed launch also explains a run that would otherwise be "dead".
    """
    run, lease = records.run, records.lease
    written_s = 0.0 if run is None else max(run.opened_s, run.stepped_s or 0.0)
    is_restoring = False
    if lease is not None and records.writer in ("live", "suspended"):
        # The lease's holder belongs to this launch if it took the lease after the launch began.
        is_restoring = bool(lease.since) and to_unix(lease.since) >= launch.launched_s
        if not is_restoring and status.phase in ("running", "suspended"):
            return status  # a second launch of a job that is running
    # A launch that is refused after it has opened the run leaves the journal alone.
    explains_end = status.phase == "dead" and launch.end == "failed" and launch.seen_s >= written_s
    if launch.launched_s <= written_s and not explains_end:
        return status
    who = f"the launch on {launch.host} (pid {launch.pid})"
    phase: Phase
    if records.launcher == "suspended":
        phase, detail = "suspended", f"{who} is suspended"
    elif records.launcher == "live" or (is_restoring and not launch.end):
        age = duration(max(0.0, now_s - launch.launched_s))
        phase, detail = "starting", f"{who} has been in its set-up for {age}"
    elif status.finished or launch.end == "finished" or (launch.end == "refused" and run):
        return status
    elif launch.end:
        phase, detail = "stopped" if launch.end == "stopped" else "failed", launch.reason
    else:
        phase, detail = "dead", f"{who} ended during its set-up"
    return replace(_as(status, phase, detail), launch=launch)


def _of_run(records: Records, run: RunRecords, now_s: float, total_steps: int | None) -> Status:
    attempt, events, progress, lease = run.attempt, run.events, run.progress, records.lease
    generation = attempt.generation
    step = max(attempt.last_step, progress.last_applied or 0, run.durable or 0)
    phase, detail = _phase_of_run(records, run, step)
    if phase == "stopped" and is_finished(events, total_steps):
        phase = "finished"
    total_steps = total_steps or planned_steps(events)
    if phase == "finished" and step == total_steps and STOPPED.name not in events:
        detail = "all steps are done"
    is_training = phase in ("running", "recovering")

    rate = _steps_per_s(attempt)
    # No step has reached the journal file yet.
    if rate is None and phase == "running" and lease and lease.renewed and run.opened_s:
        seconds = to_unix(lease.renewed) - run.opened_s
        rate = (step - generation.base_step) / seconds if seconds > 0 else None
    copied, ending = attempt.events.get(COPIED.name), attempt.events.get(GAVE_UP.name)
    newest = {
        "memory": max(progress.last_ready, run.durable or 0)
        if records.writer in ("live", "suspended") and progress.last_ready is not None
        else None,
        "local disks": progress.last_on_local_disks,
        "disk": run.durable,
        "copy": copied.step if copied else None,
        "archive": run.archived,
    }
    return Status(
        phase=phase,
        detail=detail,
        step=step,
        total_steps=total_steps,
        steps_per_s=rate,
        eta_s=max(0, total_steps - step) / rate if rate and total_steps and is_training else None,
        generation=generation.number,
        restarts=_restarts(events),
        ranks=generation.world_size,
        # The coordinator counts only the nodes that are connected.
        nodes=max(progress.nodes, int(attempt.number(START, "nodes") or 1)),
        hosts=progress.hosts or ([lease.host] if lease else []),
        node_names=progress.node_names or progress.hosts,
        tiers={
            tier: TierStatus(
                step=saved,
                at_risk_steps=step - saved,
                at_risk_s=(step - saved) / rate if rate else None,
            )
            for tier, saved in newest.items()
            if saved is not None
        },
        unprotected=_unprotected(attempt, progress, run.durable),
        lag=progress.lag if phase == "running" else None,
        step_age_s=None if run.stepped_s is None else max(0.0, now_s - run.stepped_s),
        late=progress.late if is_training else None,
        gave_up=parse(ending.facts, GiveUpReport) if ending else None,
        shortages=progress.shortages,
        wear=progress.wear,
        copy_failure=progress.copy_failure or _failure_left(events),
        spending=_spending(run),
        condemned=tuple(one for one in run.condemned if one.step > generation.base_step),
        may_be_finished=phase == "stopped"
        and not (STOPPED.name in events or BRANCHED.name in events)
        and step >= (total_steps or 0),
        job=_job(events.get(START.name)),
        stop_cause=str(events[STOPPED.name].facts.get("cause", ""))
        if phase in ("stopped", "finished") and STOPPED.name in events
        else "",
    )


def _restarts(events: dict[str, EventRecord]) -> int:
    count = events[START.name].facts.get("attempt") if START.name in events else 0
    return count if isinstance(count, int) else 0


def _phase_of_run(records: Records, run: RunRecords, step: int) -> tuple[Phase, str]:
    attempt, generation, workers = run.attempt, run.attempt.generation, run.progress.workers
    if GAVE_UP.name in attempt.events:
        return "failed", "its launcher gave up"
    if stopped := attempt.events.get(STOPPED.name):
        return _after_stop(stopped, is_live=records.writer == "live")
    if CLOSED.name in attempt.events:
        return "stopped", "its training has ended"
    if records.writer == "suspended":
        return "suspended", "its processes are suspended, as by Ctrl-Z or SIGSTOP"
    if records.writer == "silent":
        return "dead", "its processes no longer report, so they have ended or are suspended"
    if records.writer == "gone":
        # Older versions and `Store` record neither the attempt nor an orderly end.
        records_end = attempt.number(START, "attempt") is not None
        if records.lease is None and not records_end and step == run.durable:
            return "stopped", "no process is writing"
        return "dead", "its processes ended without closing the run"
    if workers is not None and workers < generation.world_size:
        return "recovering", f"{workers} of {generation.world_size} ranks are connected"
    if generation.parent is not None and step == generation.base_step and run.has_steps:
        return "recovering", "restored, waiting for the first step"
    return "running", f"generation {generation.number}"


def _failure_left(events: dict[str, EventRecord]) -> CopyFailure | None:
    """Return the copy's failure at the agent's exit, unless another agent has copied since."""
    left, copied = events.get(COPY_LEFT_FAILING.name), events.get(COPIED.name)
    if left is None or (copied is not None and copied.step > left.step):
        return None
    return parse(left.facts, CopyFailure)


def _spending(run: RunRecords) -> Spending | None:
    """Clear `is_stopped` if a launch without a budget has trained since."""
    if run.spending is not None and (run.stepped_s or 0.0) > run.spending.time_s + 1:
        return replace(run.spending, is_stopped=False)
    return run.spending


def _after_stop(stopped: EventRecord, *, is_live: bool) -> tuple[Phase, str]:
    facts = stopped.facts
    if is_live and "restart" in facts:
        return "recovering", str(facts["restart"])
    if "paused_by" in facts:
        return "stopped", f"paused by {facts['paused_by']}"
    receiver = f" to {facts['to']}" if "to" in facts else ""
    return "stopped", f"stopped by {facts.get('signal') or 'a signal'}{receiver}"


def _job(start: EventRecord | None) -> str:
    if start is None or "job_id" not in start.facts:
        return ""
    return f"{start.facts.get('scheduler')} {start.facts['job_id']}"


def _unprotected(attempt: Attempt, progress: Progress, durable: int | None) -> Unprotected | None:
    """Return why snapshots are being rejected.

    The lease also knows it if the journal cannot be written, or after a restart.
    """
    event = attempt.events.get(UNPROTECTED.name)
    problem = progress.unprotected or (parse(event.facts, Unprotected) if event else None)
    if problem is None or durable is None:
        return problem
    return replace(problem, since=durable) if durable < problem.step else None


def _steps_per_s(attempt: Attempt) -> float | None:
    ends_s = attempt.ends_s[-RECENT_STEPS:]
    return (
        (len(ends_s) - 1) / (ends_s[-1] - ends_s[0]) if ends_s and ends_s[-1] > ends_s[0] else None
    )
