"""The present state of a run, read from its folder alone, for `unbroken status` and the dashboard.

`read_status` combines the commit log, the newest journal, the *lease* and the *board*. The
coordinator renews the lease while it lives, and publishes its progress there. On the board, the
launcher posts what the job waits for and which parts it has left out.

Only the ends of one journal are read, however long it is.
"""

from __future__ import annotations

import contextlib
from typing import Any, Literal

import msgspec
from msgspec import Struct

from unbroken.core.host.os import hostname, is_alive
from unbroken.core.journal.events import (
    CLOSED,
    COPIED,
    COPY_LEFT_FAILING,
    GAVE_UP,
    START,
    STOPPED,
    UNPROTECTED,
)
from unbroken.core.journal.records import EventRecord, Generation
from unbroken.core.ports import Tier
from unbroken.core.protocol.copy_failure import CopyFailure
from unbroken.core.protocol.lag import Lag
from unbroken.core.protocol.unprotected import Unprotected
from unbroken.core.readable.wear import Wear
from unbroken.core.restarts.board import Board, Waiting
from unbroken.core.restarts.failures import Move
from unbroken.core.restarts.step_down import StepDown
from unbroken.core.scheduler.scheduler_job import stop_in_words
from unbroken.diagnosis.causes import GiveUpReport, parse
from unbroken.diagnosis.hangs import Late
from unbroken.reporting.attempt import Attempt
from unbroken.reporting.spending import Spending, read_spending
from unbroken.reporting.timeline import (
    RECENT_STEPS,
    entries_of,
    has_steps,
    journal_end_s,
    outline_of,
    to_unix,
)
from unbroken.store.copies.archived import only_archived
from unbroken.store.logs.board import current, read_board
from unbroken.store.logs.ending import is_finished, last_events, planned_steps
from unbroken.store.logs.lease import LeaseRecord
from unbroken.store.logs.log import newest_generation
from unbroken.store.repository import Repository

State = Literal["running", "recovering", "stopped", "dead", "unprotected"]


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
        gave_up: Why the launcher has stopped restarting.
        finished: The state is "stopped" because the script has reached its end.
        job: The scheduler and its job at the last start, such as "slurm 4711".
        stop_cause: Why Slurm has stopped the job, as a `slurm_stop.StopCause`, or "budget", or "".
        waiting: What a job that is "recovering" waits for.
        excluded: The moves that have left a device or node out of the job.
        step_downs: The parts of unbroken that the last launch has left out after errors in them.
        shortages: What was given back to a job that is short of memory or disk space, and what
            protection remains.
        wear: What a live job's checkpoints have lately written, scaled to a day.
        spending: What the launchers have counted, if the job has had a budget.
        copy_failure: Why the copy to `copy_to` is failing, or was when the job ended.
    """

    state: State
    detail: str
    step: int
    total_steps: int | None = None
    steps_per_s: float | None = None
    eta_s: float | None = None
    generation: int | None = None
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
    finished: bool = False
    job: str = ""
    stop_cause: str = ""
    waiting: Waiting | None = None
    excluded: tuple[Move, ...] = ()
    shortages: tuple[str, ...] = ()
    wear: Wear | None = None
    spending: Spending | None = None
    copy_failure: CopyFailure | None = None
    step_downs: tuple[StepDown, ...] = ()

    @property
    def nearest_tier(self) -> TierStatus | None:
        """The tier that a failure without a rescue goes back to."""
        return self.tiers.get("memory") or self.tiers.get("disk")

    @property
    def text(self) -> str:
        """The detail, with the scheduler's reason for a stop."""
        words = stop_in_words(self.stop_cause)
        return f"{words} ({self.detail})" if words else self.detail


class _Progress(Struct):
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


def read_status(
    repository: Repository,
    lease: LeaseRecord | None,
    now_s: float,
    total_steps: int | None = None,
    attempt: Attempt | None = None,
) -> Status:
    """Combine the commit log, the newest journal and the writer's lease.

    Args:
        repository: The run.
        lease: The lease's record, or None if it is free.
        now_s: Unix time. A writer on another host counts as alive until its lease expires.
        total_steps: Overrides the length that the run recorded.
        attempt: The newest generation's journal, if the caller has already read it.
    """
    board = read_board(repository.tier, now_s)
    status = _read_run(repository, lease, now_s, total_steps, attempt)
    # The lease also holds a board, and can be overwritten even on a full disk. Ignore that board if
    # the launcher has given up, because the agent outlives it.
    if (
        board.waiting is None
        and status.gave_up is None
        and lease is not None
        and _is_live(lease, now_s)
    ):
        board = msgspec.structs.replace(board, waiting=_posted(lease.status, now_s).waiting)
    # Only our launcher replaces the board, and the run may have gone on under torchrun.
    if status.step_age_s is not None and now_s - status.step_age_s > board.time_s:
        board = msgspec.structs.replace(board, stopped_by="")
    # With snapshots turned off, no worker reports to the agent. The agent stays as long as the
    # launcher does, so its lease tells whether the job is running.
    if status.gave_up is None and any(part.level == "snapshots" for part in board.step_downs):
        is_live = lease is not None and _is_live(lease, now_s)
        status = msgspec.structs.replace(
            status,
            state="running" if is_live else "stopped",
            detail="the job has gone on without this run",
            eta_s=None,
        )
    return with_board(status, board)


def status_from_agent(facts: dict[str, Any], now_s: float) -> Status | None:
    """Return the status of a job that waits while its folder is gone, from the facts of its agent.

    None if it does not wait.
    """
    board = _posted(facts, now_s)
    if board.waiting is None:
        return None
    return with_board(
        Status(state="recovering", detail="", step=facts.get("last_applied") or 0), board
    )


def _posted(facts: dict[str, Any], now_s: float) -> Board:
    return current(parse(facts.get("board"), Board) or Board(), now_s)


def status_before_run(tier: Tier, now_s: float) -> Status | None:
    """Return the status of a job that cannot have a run or waits to create it, or else None."""
    board = read_board(tier, now_s)
    if (board.waiting is None and not board.unprotected) or Repository.exists(tier):
        return None
    if board.unprotected:
        detail = f"the last launch has no snapshots, because {board.unprotected}"
        return Status(state="unprotected", detail=detail, step=0)
    return with_board(Status(state="recovering", detail="", step=0), board)


def with_board(status: Status, board: Board) -> Status:
    """Add what the launcher says. While it waits or restarts, the job is alive without an agent."""
    status = msgspec.structs.replace(status, excluded=board.excluded, step_downs=board.step_downs)
    if status.state == "dead" and board.stopped_by and not status.gave_up:
        return msgspec.structs.replace(
            status, state="stopped", detail=f"stopped by {board.stopped_by}"
        )
    has_no_writer = status.state in ("stopped", "dead") and not (status.finished or status.gave_up)
    is_outdated = board.lacks_coordinator and not status.finished
    if board.waiting is None and not is_outdated and not (board.is_restarting and has_no_writer):
        return status
    return msgspec.structs.replace(
        status,
        state="recovering",
        detail=str(board.waiting or "the workers are starting again"),
        stop_cause="",
        waiting=board.waiting,
        gave_up=None,
        finished=False,
        eta_s=None,
    )


def _read_run(
    repository: Repository,
    lease: LeaseRecord | None,
    now_s: float,
    total_steps: int | None,
    attempt: Attempt | None,
) -> Status:
    generation = newest_generation(repository.log.state)
    is_live = lease is not None and _is_live(lease, now_s)
    if generation is None:
        return Status(
            state="running" if is_live else "stopped",
            detail="nothing has been recorded yet",
            step=0,
        )
    if attempt is None:
        attempt = outline_of(repository, generation)
    events = (
        attempt.events
        if START.name in attempt.events
        else last_events(repository.tier, repository.lineage, repository.log.state.generations)
    )
    has_finished = is_finished(events, total_steps)
    progress = _progress(lease, generation.number)
    durable = max((commit.step for commit in repository.visible()), default=None)
    step = max(attempt.last_step, progress.last_applied or 0, durable or 0)
    total_steps = total_steps or planned_steps(events)

    ending = attempt.events.get(GAVE_UP.name)
    gave_up = parse(ending.facts, GiveUpReport) if ending else None
    stepped_s = (is_live and progress.stepped_s) or _stepped_s(repository, generation, attempt)

    state: State
    if gave_up is not None:
        state, detail = "dead", "its launcher gave up"
    elif stopped := attempt.events.get(STOPPED.name):
        state, detail = _after_stop(stopped, is_live=is_live)
    elif CLOSED.name in attempt.events:
        state = "stopped"
        detail = "all steps are done" if step == total_steps else "the script ended"
    elif not is_live:
        # Older versions and `Store` record neither the attempt nor an orderly end.
        records_end = attempt.number(START, "attempt") is not None
        is_orderly = lease is None and not records_end and step == durable
        state, detail = (
            ("stopped", "no process is writing")
            if is_orderly
            else ("dead", "its processes ended without closing the run")
        )
    elif progress.workers is not None and progress.workers < generation.world_size:
        state = "recovering"
        detail = f"{progress.workers} of {generation.world_size} ranks are connected"
    elif generation.parent is not None and step == generation.base_step and has_steps(repository):
        state, detail = "recovering", "restored, waiting for the first step"
    else:
        state, detail = "running", f"generation {generation.number}"

    rate = _steps_per_s(attempt)
    # No step has reached the journal file yet.
    if rate is None and state == "running" and lease is not None and lease.renewed:
        opening = next(entries_of(repository, generation.number), None)
        seconds = to_unix(lease.renewed) - to_unix(opening.time) if opening else 0.0
        rate = (step - generation.base_step) / seconds if seconds > 0 else None
    copied = attempt.events.get(COPIED.name)
    memory = (
        max(progress.last_ready, durable or 0)
        if is_live and progress.last_ready is not None
        else None
    )
    newest = {
        "memory": memory,
        "local disks": progress.last_on_local_disks,
        "disk": durable,
        "copy": copied.step if copied else None,
        "archive": max((one.commit.step for one in only_archived(repository.log)), default=None),
    }
    return Status(
        state=state,
        detail=detail,
        step=step,
        total_steps=total_steps,
        steps_per_s=rate,
        eta_s=max(0, total_steps - step) / rate
        if rate and total_steps and state in ("running", "recovering")
        else None,
        generation=generation.number,
        ranks=generation.world_size,
        nodes=progress.nodes or int(attempt.number(START, "nodes") or 1),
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
        unprotected=_unprotected(attempt, progress, durable),
        lag=progress.lag if state == "running" else None,
        step_age_s=None if stepped_s is None else max(0.0, now_s - stepped_s),
        late=progress.late if state in ("running", "recovering") else None,
        gave_up=gave_up,
        shortages=progress.shortages,
        wear=progress.wear,
        copy_failure=progress.copy_failure or _failure_left(events),
        spending=_spending(repository, stepped_s),
        finished=state == "stopped" and has_finished,
        job=_job(events.get(START.name)),
        stop_cause=str(events[STOPPED.name].facts.get("cause", ""))
        if state == "stopped" and STOPPED.name in events
        else "",
    )


def _failure_left(events: dict[str, EventRecord]) -> CopyFailure | None:
    """Return the copy's failure at the agent's exit, unless another agent has copied since."""
    left, copied = events.get(COPY_LEFT_FAILING.name), events.get(COPIED.name)
    if left is None or (copied is not None and copied.step > left.step):
        return None
    return parse(left.facts, CopyFailure)


def _spending(repository: Repository, stepped_s: float | None) -> Spending | None:
    """Read the spending, and clear `is_stopped` if a launch without a budget has trained since."""
    spending = read_spending(repository.tier)
    if spending is not None and stepped_s is not None and stepped_s > spending.time_s + 1:
        return msgspec.structs.replace(spending, is_stopped=False)
    return spending


def _after_stop(stopped: EventRecord, *, is_live: bool) -> tuple[State, str]:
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


def _stepped_s(repository: Repository, generation: Generation, attempt: Attempt) -> float | None:
    """Return the Unix time of the last step in the journal of this generation, or else of its
    parent.
    """
    if attempt.steps and attempt.offset_s:
        return attempt.ends_s[-1] + attempt.offset_s
    number = generation.number if attempt.steps else generation.parent
    return None if number is None else journal_end_s(repository, number)


def _unprotected(attempt: Attempt, progress: _Progress, durable: int | None) -> Unprotected | None:
    """Return why snapshots are being rejected.

    The lease also knows it if the journal cannot be written, or after a restart.
    """
    event = attempt.events.get(UNPROTECTED.name)
    problem = progress.unprotected or (Unprotected.parse(event.facts) if event else None)
    if problem is None or durable is None:
        return problem
    return msgspec.structs.replace(problem, since=durable) if durable < problem.step else None


def _is_live(lease: LeaseRecord, now_s: float) -> bool:
    if lease.host == hostname() and lease.has_local_pid and not is_alive(lease.pid):
        return False
    return not lease.renewed or now_s - to_unix(lease.renewed) < lease.expiry_s


def _progress(lease: LeaseRecord | None, generation: int) -> _Progress:
    with contextlib.suppress(msgspec.ValidationError):
        progress = msgspec.convert(lease.status if lease else {}, _Progress)
        if progress.generation == generation:
            return progress
    return _Progress()


def _steps_per_s(attempt: Attempt) -> float | None:
    ends_s = attempt.ends_s[-RECENT_STEPS:]
    return (
        (len(ends_s) - 1) / (ends_s[-1] - ends_s[0]) if ends_s and ends_s[-1] > ends_s[0] else None
    )
