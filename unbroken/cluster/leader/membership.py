"""The leader's decisions: when the workers start, restart and stop. Start at `Membership.update`.

When a worker dies, a job usually goes from "running" through "stopping" and "gathering" to
"running" again, in a new round.

| Phase | The workers | Method | Next |
|---|---|---|---|
| gathering | do not exist, until enough nodes are ready | `_gather` | running, ended |
| running | run | `_supervise` | any but gathering |
| resizing | commit their step and exit, for a planned restart | `_supervise` | stopping, ended |
| replacing | stay, while only the lost ranks start again | `_replace` | running, stopping |
| stopping | are killed. The restart policy then decides. | `_decide` | gathering, ended |

The *members* are the nodes that have ranks, each with a node *index*. Throughout this package, the
argument `waiting` lists the live launchers without one. These words say what is wrong with a node:

- *suspect*: it has left, its connection has closed, or it has not been heard for `suspect_s`.
  `JobState.missing` shows the suspect members to the user.
- *silent*: suspect, but not known to have exited. It is *cut off* if it still writes to storage.
- *lost*: suspect, and given up. That takes a second sign, such as failed workers (`_has_losses`),
  or a long silence (`silent_nodes.py`).
- *absent*: the next round needs a node with this index, and no launcher is there to take it.

Two fields list ranks, and not nodes. `JobState.lost` has those that are being replaced, and
`JobState.gone` the dead ones for which a rescue must not wait.

No decision does I/O or reads a clock. If the job shrinks, the last node fills the gap, so that only
its ranks change. If all surviving workers can stay, a round starts only the ranks that were lost.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable

from msgspec.structs import replace

from unbroken.cluster.leader.admission import screen_newcomers
from unbroken.cluster.leader.blame import root_cause
from unbroken.cluster.leader.job_state import JobState, NodeState, members_of, peer_of
from unbroken.cluster.leader.node_tests import NodeTesting
from unbroken.cluster.leader.placement import moved, nearest_first, with_workers
from unbroken.cluster.leader.resizing import Resizing
from unbroken.cluster.leader.roster import Node, Roster
from unbroken.cluster.leader.rules import Rules
from unbroken.cluster.leader.seating import (
    assign,
    can_start_anew,
    forget_old_moves,
    room_of,
    spares_for,
)
from unbroken.cluster.leader.silent_nodes import judge_silence, rounded_s
from unbroken.cluster.leader.standby_groups import group_for, in_order, plan_groups
from unbroken.cluster.leader.standstills import Standstills
from unbroken.core.errors import GaveUp
from unbroken.core.readable.amounts import abbreviate
from unbroken.core.restarts.board import Waiting, subject_of
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.own_errors import in_force_after
from unbroken.core.restarts.restart_policy import Options, Verdict, decide, exit_code
from unbroken.diagnosis.causes import Cause

MAX_HISTORY = 1024
"""Failures kept for the restart policy; no rule looks further back."""

MAX_NAMED = 8

MAX_GONE_RANKS = 256
MAX_REPLACED_RANKS = 4096
"""Limit on the list of ranks that every launcher receives.

If more are lost at once, all workers restart.
"""


class Membership:
    """Turns the launchers' states into the job's state. The leader calls `update` periodically.

    A new leader continues from `previous`, the last state that it received as a follower.
    `silent_s` is the time since then if the previous leader has fallen silent, and None if it has
    exited or resigned.
    """

    def __init__(
        self,
        own: NodeState,
        rules: Rules,
        options: Options,
        now_s: float,
        previous: JobState | None = None,
        *,
        silent_s: float | None = None,
    ) -> None:
        self._roster = Roster(own, rules, now_s)
        self._options = options
        self._resizing = Resizing(self._roster)
        self._standstills = Standstills()
        self._testing = NodeTesting(self._roster, options)
        self._history: list[Failure] = []
        self._since_s = self._started_s = self._paused_until_s = now_s
        self._stopped_s: float | None = None
        self._waited_s = 0.0  # for silent nodes, beyond `node_timeout_s`
        self._is_planned = False  # the workers stop for a resize, and not for a failure
        if previous is not None and previous.members:
            self._take_over(previous, silent_s)

    @property
    def job(self) -> JobState:
        """The job's state after the last `update`."""
        return self._roster.job

    @property
    def others_have_left(self) -> bool:
        """True when no other launcher still needs to read the job's state."""
        return self._roster.others_have_left

    @property
    def missed(self) -> list[str]:
        """The ids of the silent launchers whose beacons the leader should read."""
        return self._roster.missed

    def update(
        self,
        now_s: float,
        states: Iterable[NodeState],
        closed: Iterable[str] = (),
        *,
        may_start: bool = True,
        cut_off: frozenset[str] = frozenset(),
    ) -> JobState:
        """Take in the launchers' states and the ids of those whose connection has just closed, and
        return the job's state.

        Args:
            may_start: This launcher holds the lease.
            cut_off: The ids of the silent launchers that still write to the storage.
        """
        roster = self._roster
        roster.hear(now_s, states, closed)
        roster.cut_off = cut_off
        waiting = screen_newcomers(roster) if roster.job.phase != "ended" else []

        if (budget := roster.own.state.budget) != "none":
            roster.job = replace(
                roster.job,
                held_workers=sum(
                    node.state.workers for node in (*roster.members.values(), *waiting)
                ),
                is_over_budget=roster.job.is_over_budget or budget == "spent",
            )

        if roster.own.state.is_asked_to_stop:
            roster.job = replace(roster.job, is_asked_to_stop=True)

        # Each phase may lead into the next, so that one call can take the job from a failure to its
        # next round.
        if roster.job.phase in ("running", "resizing"):
            self._supervise(waiting, may_start=may_start)
        if roster.job.phase == "running":
            plan_groups(roster, waiting, self._resizing.planned)
        if roster.job.phase == "replacing":
            self._replace(waiting, may_start=may_start)
        if roster.job.phase == "stopping":
            roster.job = replace(roster.job, gone=roster.job.gone or self._gone_ranks())
            self._decide(waiting)
        if roster.job.phase == "gathering" and (asked := roster.asked_to_end()):
            name = signal.Signals(asked.signal).name
            roster.end(128 + asked.signal, f"{name} came to {asked} while no worker was running")
        if roster.job.phase == "gathering":
            assign(roster, waiting)
            self._gather(waiting, may_start=may_start and not roster.own.state.is_leaving)
        if roster.job.silence is not None and roster.job.phase not in ("running", "resizing"):
            roster.job = replace(roster.job, silence=None)
        self._describe(may_start=may_start)
        return roster.job

    def _describe(self, *, may_start: bool) -> None:
        """Update the fields of the job's state that follow from the others."""
        roster, job = self._roster, self._roster.job
        gives_way = job.silence is not None and job.silence.gives_way
        missing = roster.missing
        first = job.members[0].id if job.members else ""
        described = replace(
            job,
            lacks_lease=not may_start and (gives_way or job.phase in ("gathering", "replacing")),
            absence=self._absence(may_start=may_start),
            missing=missing,
            has_signalled_members=any(node.state.signal for node in roster.members.values()),
            reporter=roster.own.state.id if 0 in missing else first,
        )
        if described != job:
            roster.job = described

    def _take_over(self, previous: JobState, silent_s: float | None) -> None:
        """Continue a former leader's job. Its members count as running until they report.

        The workers keep running if that leader was only silent or had no ranks. Otherwise its ranks
        are replaced if the survivors can stay, and all workers stop if they cannot.
        """
        roster = self._roster
        for index, member in enumerate(previous.members):
            state = NodeState(
                id=member.id,
                host=member.host,
                workers=member.workers,
                index=index,
                round=previous.round,
                status="running",
            )
            unheard = Node(replace(state, stays=True), roster.now_s, roster.now_s)
            if member.id == previous.leader.id:
                unheard.is_closed = silent_s is None
                unheard.heard_s -= silent_s or 0
            roster.members[index] = roster.nodes.setdefault(member.id, unheard)
        self._is_planned = previous.phase == "resizing"
        previous = replace(previous, test=None, waiting=None)
        roster.job = replace(
            previous, phase="gathering" if previous.phase == "gathering" else "stopping"
        )
        if previous.phase == "running" and (silent_s is not None or not previous.leader_has_ranks):
            roster.job = previous
        elif previous.phase in ("running", "replacing") and roster.own.state.stays:
            roster.job = replace(
                previous,
                phase="replacing",
                lost=previous.lost if previous.phase == "replacing" else (),
            )

    # While the workers run

    def _supervise(self, waiting: list[Node], *, may_start: bool) -> None:
        """Watch a running job, and change its phase when workers end, fail or should be resized."""
        roster = self._roster
        members = list(roster.members.values())
        busy = [node for node in members if roster.status(node) != "finished"]
        if roster.job.phase == "running":
            forget_old_moves(roster)
            roster.job = self._standstills.update(
                roster.job, [node.state for node in busy], roster.now_s - self._started_s
            )
        if (fits := members[0].state.fits) is not None:
            roster.job = replace(roster.job, fits=fits)
        if not roster.job.run:
            roster.job = replace(roster.job, run=members[0].state.run)
        is_sent_back = roster.own.state.ended_round == roster.job.round
        if roster.job.phase == "running" and (
            reason := ("the run goes back to an older checkpoint" if is_sent_back else "")
            or self._resizing.reason(waiting, is_training=len(busy) == len(members))
        ):
            roster.job = replace(roster.job, phase="resizing", reason=reason, failure=None)
            self._is_planned = True
        is_silent_too_long = judge_silence(roster, waiting, may_start=may_start)
        silent_s = roster.job.silence.lasted_s if roster.job.silence else 0
        self._waited_s = max(0, silent_s - roster.rules.timeouts.node_s)
        asked = roster.asked_to_end()
        if not busy and (asked or not self._is_planned):
            because = (
                f"{signal.Signals(asked.signal).name} on {asked}: "
                if asked and not roster.is_alone
                else ""
            )
            roster.end(0, f"{because}all workers ended by themselves")
        elif not busy or any(
            # A replacement cannot join once another node's workers have finished.
            self._has_stopped(node) or (node.state.is_joining and len(busy) < len(members))
            for node in busy
        ):
            roster.job = replace(roster.job, phase="stopping")
        elif is_silent_too_long or self._has_losses(busy, waiting):
            # `_replace` goes on to "stopping" at once unless the survivors can stay.
            roster.job = replace(
                roster.job,
                phase="replacing" if roster.job.phase == "running" else "stopping",
                lost=(),
            )
            self._since_s = roster.now_s

    def _has_stopped(self, node: Node) -> bool:
        """Return True once a node's workers have been stopped before their end."""
        state = node.state
        has_failed = state.awaits is not None and bool(state.failure and state.failure.codes)
        return has_failed or self._roster.status(node) == "waiting"

    def _has_losses(self, members: list[Node], waiting: list[Node]) -> bool:
        """Return True if a member, or some ranks of a member that still runs, are lost."""
        roster = self._roster
        running = [node.state for node in members if roster.status(node) == "running"]
        if any(state.failure for state in running) and any(map(roster.is_suspect, members)):
            return True
        return any(state.lost for state in running) or any(
            roster.is_lost(node, waiting) for node in members
        )

    def _replace(self, waiting: list[Node], *, may_start: bool) -> None:
        """Keep the surviving workers, and start a round for the lost ranks once they have nodes.

        This is `--survivors stay`. Any doubt leads to "stopping", and so to a restart of all
        workers. A return that leaves the phase as it is waits for the next call.
        """
        roster = self._roster
        job = roster.job
        lost_nodes = [index for index, node in roster.members.items() if roster.is_suspect(node)]
        if sum(job.members[index].workers for index in lost_nodes) > MAX_REPLACED_RANKS:
            roster.job = replace(job, phase="stopping")
            return
        kept = [node for node in roster.members.values() if not roster.is_suspect(node)]
        lost_ranks = {rank for index in lost_nodes for rank in job.ranks_of(index)} | {
            rank for node in kept for rank in node.state.lost
        }
        if not lost_ranks and not job.lost:  # only a leader without ranks was lost
            roster.job = replace(job, phase="running")
            return
        can_stay = all(roster.status(node) == "running" and node.state.stays for node in kept)
        is_ending = (
            any(node.state.signal for node in roster.members.values())
            or roster.now_s - self._since_s > roster.rules.join_timeout_s
        )
        # Without the lease, a successor may be training with the silent nodes.
        can_stay &= may_start or not any(map(roster.is_silent, roster.members.values()))
        is_too_much = len(lost_ranks) == job.world_size or len(lost_ranks) > MAX_REPLACED_RANKS
        # The last case: a rank is back, although the survivors have been told that it is lost.
        if not can_stay or is_ending or is_too_much or not lost_ranks.issuperset(job.lost):
            roster.job = replace(job, phase="stopping")
            return
        host = next((node.state for node in kept if node.state.store_port), None)
        if host is None:  # no launcher has opened a store yet, at which the survivors could meet
            return
        roster.job = replace(
            job, lost=tuple(sorted(lost_ranks)), survivors_store=(host.address, host.store_port)
        )
        if not all(node.state.failure for node in kept):  # the restart policy needs the step
            return
        failure = self._root_cause(lost_nodes)
        verdict = self._judge(failure, waiting)
        members = roster.members | spares_for(roster, lost_nodes, waiting)
        absent = [index for index in lost_nodes if members[index] is roster.members[index]]
        # No spare can take over the ranks of the `absent` nodes as they are. A full restart gives
        # out the ranks anew, so it can shrink the job, or use a node of another size or one that
        # was set aside. If the job could not start that way either, the survivors wait for a node.
        must_restart_all = bool(absent) and can_start_anew(roster, waiting)
        must_pause = verdict.outage is not None and verdict.outage.pause_s > 0
        if (
            verdict.decision != "restart"
            or verdict.move  # this and `undone` change where ranks run
            or verdict.undone
            or failure.suspect is not None  # unbroken may have failed: all ranks step down
            or must_pause  # the job waits for an outage to end
            or must_restart_all
        ):
            roster.job = replace(roster.job, phase="stopping")
            return
        roster.job = replace(roster.job, reason=verdict.reason, absent=_named(absent))
        if not absent and may_start and members[0].state.store_port:
            self._remember(failure, verdict)
            roster.job = replace(roster.job, continues=job.store)
            self._start_round(list(members.values()))

    # After a failure

    def _gone_ranks(self) -> tuple[int, ...]:
        """Return the ranks of the nodes that are lost or suspect, and those that were killed or
        have lost their device.
        """
        roster = self._roster
        gone: list[int] = []
        for index, node in roster.members.items():
            failure = node.state.failure
            if roster.is_suspect(node):
                gone += roster.job.ranks_of(index)
            elif (
                failure is not None
                and failure.rank >= 0
                and (failure.is_from_outside or failure.broken)
            ):
                gone.append(failure.rank)
            if len(gone) >= MAX_GONE_RANKS:
                break
        return tuple(gone)

    def _decide(self, waiting: list[Node]) -> None:
        """Once every node has stopped its workers or is lost, apply the restart policy to the root
        cause.
        """
        roster = self._roster
        # The members that have not reported a stop. Once all of them are suspect, they are lost.
        lost_nodes = [
            index
            for index, node in roster.members.items()
            if roster.status(node) not in ("waiting", "finished")
        ]
        busy = [
            node for index in lost_nodes if not roster.is_suspect(node := roster.members[index])
        ]
        if awaited := next((node.state.awaits for node in busy if node.state.awaits), None):
            roster.job = replace(roster.job, waiting=awaited)
        if busy:
            return
        if self._stopped_s is None:
            self._stopped_s = roster.now_s
        asked, own = roster.asked_to_end(), roster.own.state.failure
        # A single node whose workers have no exit codes has stopped them itself, and has said why.
        is_explained = roster.is_alone and not (own and own.codes)
        if not asked and (self._is_planned or is_explained):
            roster.job = replace(roster.job, failure=None, waiting=None)
        elif not self._conclude(
            self._root_cause(lost_nodes), waiting, roster.now_s - self._stopped_s
        ):
            return
        # The timeout for gathering includes the time already spent waiting for a lost or silent
        # node, and excludes a pause that the restart policy has ordered.
        self._since_s = self._since_s if roster.job.absent else roster.now_s - self._waited_s
        self._since_s = max(self._since_s, self._paused_until_s)
        self._testing.forget()
        if roster.job.phase != "ended":
            roster.job = replace(roster.job, phase="gathering", test=None)

    def _conclude(self, failure: Failure, waiting: list[Node], waited_s: float) -> bool:
        """Decide what follows a failure.

        Returns False while that depends on a test, or on a spare that may still come.
        """
        roster = self._roster
        if (tested := self._testing.locate(failure, self._history, waiting)) is None:
            return False
        failure, rules = tested, roster.rules
        verdict = self._judge(failure, waiting)
        if (
            verdict.decision == "stop"
            and verdict.culprit is not None
            and rules.has_spares
            and waited_s < rules.last_call_s
        ):
            subject = f"a spare in place of {verdict.culprit}"
            awaited = Waiting(
                subject=subject,
                error=failure.summary or failure.error,
                lasted_s=0,
                limit_s=rules.last_call_s,
            )
            roster.job = replace(roster.job, waiting=awaited)
            return False
        self._remember(failure, verdict)
        if verdict.decision == "stop":
            asked = roster.asked_to_end()
            roster.end(
                exit_code(self._history, asked.signal if asked else None, self._options),
                verdict.reason,
            )
        return True

    def _root_cause(self, lost: list[int]) -> Failure:
        """Describe what has ended the round. `lost` has the indexes of the lost nodes."""
        roster = self._roster
        failure = root_cause(
            roster.job,
            [node.state for node in roster.members.values()],
            lost,
            is_alone=roster.is_alone,
        )
        # Only a node that is gone from the storage too has itself failed (I20).
        if lost and roster.members[min(lost)].state.id in roster.cut_off:
            link = f"{roster.own.state.host} and {failure.node}"
            failure = replace(failure, is_cut_off=True, summary=f"the link between {link} was down")
        at_s = roster.now_s if self._stopped_s is None else self._stopped_s
        return replace(
            failure,
            at_s=at_s,
            ran_s=at_s - self._started_s,
            stalled_s=at_s - roster.members[min(lost)].heard_s if lost else failure.stalled_s,
            asked_to_end=roster.asked_to_end() is not None,
        )

    def _judge(self, failure: Failure, waiting: list[Node]) -> Verdict:
        """Ask the restart policy what should follow a failure. This changes no state."""
        roster = self._roster
        room = nearest_first(room_of(roster, failure.index, waiting), failure.place)
        history = remembered(self._history, failure)
        verdict = decide(roster.now_s, history, self._options, room, roster.job.step_downs)
        if roster.is_alone:
            return verdict
        return replace(
            verdict,
            reason=(
                f"node {failure.index} ({roster.members[failure.index].state.host}): "
                f"{verdict.reason}"
            ),
        )

    def _remember(self, failure: Failure, verdict: Verdict) -> None:
        """Put a verdict into effect."""
        failure = verdict.applied_to(failure)
        outage = verdict.outage
        awaited = None
        if outage is not None:
            self._paused_until_s = failure.at_s + outage.pause_s
            error = failure.summary or failure.error
            awaited = Waiting(
                subject=subject_of(failure.kind),
                error=error,
                lasted_s=outage.lasted_s,
                limit_s=outage.limit_s,
            )
            if failure.kind != "device_memory":  # smaller batches are not what it waits for
                awaited = replace(awaited, remedy=Cause.of(failure, "").remedy)
        self._history = remembered(self._history, failure)
        self._roster.job = replace(
            moved(self._roster.job, verdict.move, verdict.undone),
            reason=verdict.reason,
            failure=failure,
            waiting=awaited,
        )
        job = self._roster.job
        if (step_downs := in_force_after(failure, job.step_downs)) != job.step_downs:
            # The hot standbys have run their set-up with other parts of unbroken turned on.
            self._roster.job = replace(job, step_downs=step_downs, standby_groups=())

    # Before a round

    def _gather(self, waiting: list[Node], *, may_start: bool) -> None:
        """Start the next round if enough nodes are ready."""
        roster = self._roster
        rules, count = roster.rules, len(roster.members)
        named = _named([index for index in range(rules.max_nodes) if index not in roster.members])
        nodes = in_order(roster.members)
        # Start with fewer nodes only when no more are expected: spares need a moment to find a new
        # leader, and the first round waits `last_call_s` for latecomers.
        is_known = roster.knows_spares and (roster.job.round >= 0 or roster.is_settled(nodes))
        is_enough = count == rules.max_nodes or (count >= roster.min_nodes and is_known)
        roster.job = replace(
            roster.job,
            absent="" if is_enough else named,
            first=nodes[0].state.id if is_enough else "",
        )
        is_ready = is_enough and may_start and self._is_ready(nodes)
        if not is_ready:
            self._testing.forget()
            roster.job = replace(roster.job, test=None)
        if is_ready and not self._testing.test_newcomers(nodes, waiting):
            roster.job = replace(roster.job, lost=(), continues=("", 0))
            self._start_round(nodes)
        elif roster.job.test is None and roster.now_s - self._since_s > (
            limit_s := self._patience_s(may_start=may_start)
        ):
            what = (
                f"{named or 'a node'} of {rules.max_nodes} did not join"
                if may_start
                else "the leader's lease could not be read"
            )
            fix = "Start the job again, or allow more time with --rdzv-conf join_timeout=SECONDS"
            roster.end(GaveUp.exit_code, f"{what} within {limit_s:g} s. {fix}")

    def _absence(self, *, may_start: bool) -> Waiting | None:
        job = self._roster.job
        if job.phase != "gathering" or not job.absent or not job.members:
            return None
        return Waiting(
            subject=job.absent,
            error=job.reason,
            lasted_s=rounded_s(max(0, self._roster.now_s - self._since_s)),
            limit_s=self._patience_s(may_start=may_start),
            remedy="Start the same command on that node, or on a replacement.",
        )

    def _is_ready(self, nodes: list[Node]) -> bool:
        roster = self._roster
        # If rank 0 moves to another node, the former coordinator must first write what only it
        # holds, and exit.
        holders = [
            node
            for node in roster.nodes.values()
            if node.state.holds_run and not roster.is_suspect(node)
        ]
        is_idle = all(node.state.status != "running" for node in nodes) and all(
            node is nodes[0] for node in holders
        )
        return is_idle and bool(nodes[0].state.store_port) and roster.now_s >= self._paused_until_s

    def _patience_s(self, *, may_start: bool) -> float:
        """Return how long to wait for nodes.

        A silent node gets longer than one that has exited, because it may be behind an outage.
        """
        roster = self._roster
        members = (roster.nodes[member.id] for member in roster.job.members)
        is_silent = any(map(roster.is_silent, members))
        return max(
            roster.rules.join_timeout_s,
            roster.rules.outage_timeout_s if is_silent or not may_start else 0,
        )

    def _start_round(self, nodes: list[Node]) -> None:
        roster = self._roster
        states = with_workers([node.state for node in nodes], roster.job.moves)
        roster.members = dict(enumerate(nodes))
        self._is_planned = False
        self._started_s = roster.now_s
        self._stopped_s = None
        self._resizing.restarted()
        for node in nodes:
            node.is_tested = False
        next_round = 1 + max(roster.job.round, *(state.round for state in states))
        group = group_for(roster.job, states, next_round)
        roster.job = replace(
            roster.job,
            phase="running",
            round=next_round,
            members=members_of(states),
            store=group.store if group else (states[0].address, states[0].store_port),
            promotes=group.number if group else 0,
            standby_groups=(),
            peer=peer_of(states),
            gone=(),
            standstill=None,
        )
        forget_old_moves(roster)


def remembered(history: list[Failure], failure: Failure) -> list[Failure]:
    """Return the last MAX_HISTORY failures, with one more."""
    return [*history[1 - MAX_HISTORY :], failure]


def _named(indexes: list[int]) -> str:
    return f"node {abbreviate(indexes, MAX_NAMED)}" if indexes else ""
