"""Read what decides a run's present state, and pass it to `state.status_of`.

That is the commit log, the newest journal, the launch log, the *lease* and the *board*. The
coordinator renews the lease while it lives, and publishes its progress there. On the board, the
launcher posts what the job waits for and which parts it has left out.

Only the ends of one journal are read, however long it is.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from unbroken.core.host.os import hostname
from unbroken.core.journal.events import START
from unbroken.core.journal.records import MAIN_LINEAGE, Generation, parse
from unbroken.core.ports import Tier
from unbroken.core.restarts.board import Board
from unbroken.reporting.attempt import Attempt
from unbroken.reporting.launch_log import LaunchEntry, Presence, presence_of, read_launch_log
from unbroken.reporting.spending import read_spending
from unbroken.reporting.state import Progress, Records, RunRecords, Status, status_of, with_board
from unbroken.reporting.timeline import entries_of, has_steps, journal_end_s, outline_of, to_unix
from unbroken.store.copies.archived import only_archived
from unbroken.store.heads import locate
from unbroken.store.logs.board import current, read_board
from unbroken.store.logs.ending import last_events
from unbroken.store.logs.lease import LeaseRecord, read_lease
from unbroken.store.logs.log import newest_generation
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import name_of, tier_at


def status_at(directory: str, now_s: float, name: str = MAIN_LINEAGE) -> Status:
    """Return the state of the run in a folder, on the branch that `name` stands for.

    Raises NoCheckpoint if there is neither a run nor a launch.
    """
    folder, lineage = locate(directory, name)
    tier, launches = tier_at(folder), launches_of(directory, name, now_s)
    if (status := status_before_run(tier, now_s, launches)) is not None:
        return status
    lease = read_lease(name_of(tier), lineage)
    return read_status(Repository.open(tier, lineage), lease, now_s, launches=launches)


def launches_of(directory: str, name: str, now_s: float) -> list[LaunchEntry]:
    """Return the launches that were to train this branch, oldest first."""
    return [one for one in read_launch_log(directory, now_s) if one.lineage == name]


def read_status(
    repository: Repository,
    lease: LeaseRecord | None,
    now_s: float,
    total_steps: int | None = None,
    attempt: Attempt | None = None,
    *,
    launches: Sequence[LaunchEntry] = (),
) -> Status:
    """Return the state of an open run.

    Args:
        repository: The run.
        lease: The lease's record, or None if it is free.
        now_s: Unix time. A writer on another host counts as alive until its lease expires.
        total_steps: Overrides the length that the run recorded.
        attempt: The newest generation's journal, if the caller has already read it.
        launches: The result of `launches_of`.
    """
    writer, generation = _writer(lease, now_s), newest_generation(repository.log.state)
    run = None
    if generation is not None:
        attempt = attempt or outline_of(repository, generation)
        run = _read_run(repository, attempt, _progress(lease, generation.number), writer)
    records = Records(
        run=run,
        lease=lease,
        writer=writer,
        launch=launches[-1] if launches else None,
        launcher=launches[-1].presence(now_s) if launches else "gone",
        board=read_board(repository.tier, now_s),
        lease_board=_posted(lease.status if lease else {}, now_s),
    )
    return status_of(records, now_s, total_steps)


def status_before_run(
    tier: Tier, now_s: float, launches: Sequence[LaunchEntry] = ()
) -> Status | None:
    """Return the status of a job that has not created its run, or else None."""
    board = read_board(tier, now_s)
    launch = launches[-1] if launches and launches[-1].end != "finished" else None
    if not (board.waiting or board.unprotected or launch) or Repository.exists(tier):
        return None
    launcher = launch.presence(now_s) if launch else "gone"
    return status_of(Records(launch=launch, launcher=launcher, board=board), now_s)


def status_from_agent(facts: dict[str, Any], now_s: float) -> Status | None:
    """Return the status of a job that waits while its folder is gone, from the facts of its agent.

    None if it does not wait.
    """
    board = _posted(facts, now_s)
    if board.waiting is None:
        return None
    return with_board(
        Status(phase="waiting", detail="", step=facts.get("last_applied") or 0), board
    )


def _posted(facts: dict[str, Any], now_s: float) -> Board:
    return current(parse(facts.get("board"), Board) or Board(), now_s)


def _read_run(
    repository: Repository, attempt: Attempt, progress: Progress, writer: Presence
) -> RunRecords:
    state, generation = repository.log.state, attempt.generation
    opened_s = attempt.begin_s + attempt.offset_s
    if not attempt.offset_s:  # the journal has no line yet
        opening = next(entries_of(repository, generation.number), None)
        opened_s = to_unix(opening.time) if opening else 0.0
    return RunRecords(
        attempt=attempt,
        events=attempt.events
        if START.name in attempt.events
        else last_events(repository.tier, repository.lineage, state.generations),
        progress=progress,
        durable=max((commit.step for commit in repository.visible()), default=None),
        archived=max((one.commit.step for one in only_archived(repository.log)), default=None),
        condemned=state.condemned,
        opened_s=opened_s,
        stepped_s=(writer == "live" and progress.stepped_s)
        or _stepped_s(repository, generation, attempt),
        has_steps=has_steps(repository),
        spending=read_spending(repository.tier),
    )


def _stepped_s(repository: Repository, generation: Generation, attempt: Attempt) -> float | None:
    """Return the Unix time of the last step in the journal of this generation, or else of its
    parent.
    """
    if attempt.steps and attempt.offset_s:
        return attempt.ends_s[-1] + attempt.offset_s
    number = generation.number if attempt.steps else generation.parent
    return None if number is None else journal_end_s(repository, number)


def _writer(lease: LeaseRecord | None, now_s: float) -> Presence:
    if lease is None:
        return "gone"
    return presence_of(
        lease.pid if lease.host == hostname() and lease.has_local_pid else None,
        is_overdue=bool(lease.renewed) and now_s - to_unix(lease.renewed) >= lease.expiry_s,
    )


def _progress(lease: LeaseRecord | None, generation: int) -> Progress:
    progress = parse(lease.status if lease else {}, Progress)
    return progress if progress is not None and progress.generation == generation else Progress()
