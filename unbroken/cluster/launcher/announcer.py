"""Tell the user, the journal and the job's views what has happened between two rounds.

The *views* are `unbroken status` and the dashboard. They read the `Board`, a small record in the
run folder that says, for example, that the job waits for node 3. The leader names the one launcher
that stores it, the *reporter*.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import to_builtins
from msgspec.structs import replace

from unbroken.cluster.launcher.bulletin import Bulletin
from unbroken.cluster.launcher.progress import ProgressMonitor
from unbroken.cluster.leader.job_state import JobState, NodeState
from unbroken.core.journal.events import RECOVERY
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.ports import Clock, unix_time
from unbroken.core.protocol.messages import Posted
from unbroken.core.restarts.board import Board, Waiting
from unbroken.core.restarts.failures import Failure, Move, describe
from unbroken.core.restarts.isolation import excluded
from unbroken.diagnosis.causes import Cause
from unbroken.reporting.launches import LaunchRecorder
from unbroken.store.logs.board import RENEW_S, advanced

NO_RUN_WARNING = (
    "WARNING: the script had not opened an unbroken run, and is restarted from its first line. "
    "Unless it loads its own checkpoint, it begins at step 0 and may overwrite that checkpoint. "
    "Pass --max-restarts 0 to turn restarts off"
)


class Announcer:
    """Reports one launcher's restarts, recoveries and changes of membership.

    Attributes:
        excluded: The moves that have taken a device or node out of the job, as last heard.
    """

    def __init__(
        self,
        monitor: ProgressMonitor,
        launches: LaunchRecorder,
        bulletin: Bulletin | None,
        clock: Clock,
        say: Callable[[str], None],
    ) -> None:
        self.num_restarts = 0
        self.excluded: tuple[Move, ...] = ()
        self._monitor = monitor
        self._launches = launches
        self._bulletin = bulletin
        self._clock = clock
        self._say = say
        self._said: set[str] = set()
        self._board = Board()
        self._coordinated_round = -1
        self._posted = Posted(time_s=0.0, waiting=None)
        # A wait that has ended. `job.waiting` stays set during the round that tries again.
        self._over: Waiting | None = None

    def say_once(self, text: str, *, about: str = "") -> None:
        """Print a line once per round. `about` identifies the line in place of its text."""
        if text and (about or text) not in self._said:
            self._say(text)
            self._said.add(about or text)

    def begin_round(self) -> None:
        """Let `say_once` print each line again."""
        self._said.clear()

    def show(self, job: JobState, node: NodeState, *, is_training: bool) -> None:
        """Update the `Board`, which tells the job's views what it waits for and has left out.

        Every launcher calls this, but only the job's `reporter` stores the board.
        """
        before = self.excluded
        self.excluded = tuple(excluded(job.moves))
        for move in self.excluded:
            if (
                move not in before
                and (job.failure is None or move != job.failure.move)
                and move.outcome not in job.reason
            ):
                self._say(f"{move.outcome}: {move.reason}")
        for part in job.step_downs:
            if part not in self._board.step_downs:
                self._say(f"WARNING: {part.notice} {part.advice}")
        if is_training:
            self._over = job.waiting
        # The board shows one wait. A silent node comes first, then idle workers, then absent nodes.
        waiting = job.absence or (None if job.waiting == self._over else job.waiting)
        if job.standstill is not None and job.phase == "running":
            waiting = job.standstill.waiting
        if job.silence is not None:
            waiting = job.silence.waiting
        board = Board(
            waiting=waiting,
            excluded=self.excluded,
            step_downs=job.step_downs,
            missing=job.missing,
            is_restarting=_is_restarting(job, node),
            lacks_coordinator=self._lacks_coordinator(job, node),
        )
        if board != replace(self._board, time_s=0.0):
            self._board = replace(board, time_s=unix_time(self._clock))
        self._launches.post(self._board)
        # The agent would still show a wait for an exit when this launcher has gone.
        if job.standstill is None or job.standstill.cause.stage != "exit":
            self._post_to_agent()
        # An empty board removes the stored one. A launcher that supervises another would remove
        # that one's.
        has_news = self._board != Board() or self._monitor.has_own_run
        if self._bulletin is not None:
            is_due = job.reporter == node.id and has_news
            self._bulletin.post(self._board if is_due else None, job.run)

    def _lacks_coordinator(self, job: JobState, node: NodeState) -> bool:
        """Return True if node 0 is missing, or if its agent has not opened the run yet."""
        if not _shows_restarts(job) or job.phase == "ended" or job.reporter != node.id:
            return False
        if 0 in job.missing:
            return True
        if job.phase != "running" or self._coordinated_round == job.round:
            return False
        has_looped = node.round == job.round and node.has_looped
        if has_looped or self._monitor.progress().generation is not None:
            self._coordinated_round = job.round
        return self._coordinated_round != job.round

    def _post_to_agent(self) -> None:
        """Tell the agent of a wait too, because a full or missing disk cannot store the board."""
        is_waiting = self._board.waiting is not None
        was_waiting = self._posted.waiting is not None
        if not (is_waiting or was_waiting):
            return
        board = advanced(self._board, unix_time(self._clock))
        if is_waiting != was_waiting or board.time_s - self._posted.time_s >= RENEW_S:
            self._posted = Posted(time_s=board.time_s, waiting=board.waiting)
            self._monitor.send(self._posted)

    def recovered(
        self,
        job: JobState,
        node: NodeState,
        detected_s: float | None,
        *,
        is_alone: bool,
        has_coordinator: bool,
    ) -> None:
        """Record that workers have started again.

        `has_coordinator`: this node had rank 0 in the last round too.
        """
        failure, respawn_s = job.failure, self._clock.monotonic()
        at = {"detect": detected_s or respawn_s, "respawn": respawn_s}
        self.num_restarts += 1
        facts = {"attempt": self.num_restarts} | _facts_of(failure, node.host)
        self._launches.recovered(dict(facts))
        facts |= _changes(job, is_alone=is_alone)
        if has_coordinator and self._monitor.directory is not None:
            self._monitor.note(RECOVERY, at, facts)
        elif node.index == 0 and (job.run or self._monitor.directory):
            self._monitor.note_for_next_agent(RECOVERY, at, facts)
        if (
            self.num_restarts == 1
            and self._monitor.directory is None
            and not job.run
            and job.waiting is None
            and attachment_in_force() is None  # such a script opens its run only after its set-up
        ):
            self._say(NO_RUN_WARNING)
        who = f"rank {', '.join(map(str, job.lost))}" if job.lost else "workers"
        after = "they stopped" if failure is None else "the failure was seen"
        self._say(f"{who} started again {(respawn_s - at['detect']) * 1000:.0f} ms after {after}")

    def joined(self, job: JobState, node: NodeState) -> None:
        """Journal the failure that has given rank 0 to this node, which was a spare until then.

        No other launcher can reach the journal.
        """
        if job.failure is not None and job.run and node.index == 0:
            facts = (
                {"attempt": job.round}
                | _facts_of(job.failure, node.host)
                | _changes(job, is_alone=False)
            )
            self._monitor.note_for_next_agent(RECOVERY, {"respawn": self._clock.monotonic()}, facts)


def _shows_restarts(job: JobState) -> bool:
    """Return True if the board shows restarts: on several nodes, unless snapshots are off.

    There, the run may have no writer until new workers open it.
    """
    return bool(job.leader.job) and all(part.level != "snapshots" for part in job.step_downs)


def _is_restarting(job: JobState, node: NodeState) -> bool:
    if not _shows_restarts(job):
        return False
    if job.phase in ("resizing", "stopping", "gathering"):
        return bool(job.members)
    is_in_loop = node.round == job.round and node.has_looped
    return job.phase != "ended" and job.round > 0 and not is_in_loop


def _facts_of(failure: Failure | None, own_node: str) -> dict[str, Any]:
    codes = failure.codes if failure is not None else ()
    return {
        "rank": failure.rank if failure is not None else -1,
        "exit_codes": {str(rank): code for rank, code in codes},
        "signals": {str(rank): describe(code) for rank, code in codes if code < 0},
        "cause": to_builtins(Cause.of(failure, own_node)) if failure is not None else None,
        "output": failure.output if failure is not None else "",
    }


def _changes(job: JobState, *, is_alone: bool) -> dict[str, Any]:
    """Return what the journal's event says about the nodes and devices of the new round."""
    failure, facts = job.failure, dict[str, Any]()
    if not is_alone:
        facts |= {
            "nodes": len(job.members),
            "node_lost": failure is not None and failure.is_node_lost,
        }
    if failure is not None and failure.is_cut_off:
        facts["cut_off"] = failure.summary
    if failure is not None and failure.node:
        facts["node"] = failure.node
    if failure is not None and failure.move is not None and failure.evicted:
        facts |= {"evicted": str(failure.move.part), "workers": job.world_size}
    if job.lost:
        facts["replaced"] = list(job.lost)
    return facts
