"""The leader's decisions: which launchers have ranks, and when their workers start, restart and stop.

This module does no I/O and reads no clock. A node keeps its index, so its ranks stay with their memory snapshots, and a spare takes the
free index. If the job shrinks, the last node fills the gap, so that only its ranks change. If all surviving workers can stay, a round
starts only the ranks that were lost.
"""

from __future__ import annotations

import itertools
import math
import signal
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from unbroken.cluster.leader.blame import root_cause
from unbroken.cluster.leader.job_state import SCRIPT_ARGUMENT, JobState, NodeState, members_of
from unbroken.cluster.leader.node_tests import NodeTests, has_unknown_place
from unbroken.cluster.leader.placement import excluded_nodes, moved, nearest_first, room_for, with_workers
from unbroken.cluster.leader.slow_parts import SlowParts
from unbroken.core.board import Waiting, subject_of
from unbroken.core.errors import GaveUp, Refused
from unbroken.core.failures import Failure, Move
from unbroken.core.hosts import Timeouts
from unbroken.core.isolation import Room, streaks
from unbroken.core.restart_policy import Options, Verdict, decide, exit_code

MAX_HISTORY = 1024
"""Failures kept for the restart policy; no rule looks further back."""

MAX_NAMED = 8

BEAT_S = 0.5
MAX_BEATS_PER_S = 8000
"""Of all launchers together."""

_CLOSED_BEATS = 3
"""A closed connection alone stops the workers only after this much silence, because a firewall may have reset it."""

MAX_REPLACED_RANKS = 4096
"""Limit on the list of ranks that every launcher receives. If more are lost at once, all workers restart."""


@dataclass(frozen=True, kw_only=True)
class Rules:
    """The size of a job, and how long it waits for nodes.

    Attributes:
        has_spares: Launchers beyond `max_nodes` wait. Otherwise they are rejected as a mistake.
        last_call_s: How long to wait for further nodes before starting, or growing, to fewer than `max_nodes`. A job with a broken
            node waits as long for a spare.
        outage_timeout_s: Replaces a shorter `join_timeout_s` while nodes that had ranks are silent, or the lease cannot be read.
    """

    min_nodes: int
    max_nodes: int
    has_spares: bool = False
    join_timeout_s: float = 600
    last_call_s: float = 30
    outage_timeout_s: float = 0
    timeouts: Timeouts = field(default_factory=Timeouts)

    @property
    def beat_s(self) -> float:
        """The interval of each launcher's heartbeat."""
        return max(BEAT_S, min(self.max_nodes / MAX_BEATS_PER_S, self.timeouts.suspect_s / 3))


@dataclass(eq=False)
class _Node:
    state: NodeState
    arrived_s: float
    heard_s: float
    is_closed: bool = False
    is_tested: bool = False


class Membership:
    """Folds the launchers' states into the job's. A successor continues from `previous`, the last state that it received."""

    def __init__(self, own: NodeState, rules: Rules, options: Options, now_s: float, previous: JobState | None = None) -> None:
        self.job = JobState()
        self._rules, self._suspect_s = rules, rules.timeouts.suspect_s
        self._is_alone = rules.max_nodes == 1
        self._options = options
        self._own = _Node(own, now_s, now_s)
        self._nodes = {own.id: self._own}
        self._members: dict[int, _Node] = {}
        self._history: list[Failure] = []
        self._now_s = self._since_s = self._started_s = self._paused_until_s = now_s
        self._stopped_s: float | None = None
        self._tests: NodeTests | None = None
        self._test_numbers = itertools.count()
        self._slow_parts = SlowParts()
        self._is_planned = False
        self._drain_since_s = math.inf
        if previous is not None and previous.members:
            self._take_over(previous)

    def update(self, now_s: float, states: Iterable[NodeState], closed: Iterable[str] = (), *, may_start: bool = True) -> JobState:
        """Take in the launchers' states and the ids of those whose connection has just closed, and return the job's state."""
        if now_s - self._now_s > self._suspect_s:  # the others' silence means nothing if this node was frozen
            for node in self._nodes.values():
                node.heard_s += now_s - self._now_s
        self._now_s = now_s
        for state in states:
            if state.id not in self._nodes:
                self._nodes[state.id] = _Node(state, now_s, now_s)
            node = self._nodes[state.id]
            if state != node.state:
                node.state, node.heard_s, node.is_closed = state, now_s, False
        for name in closed:
            self._nodes[name].is_closed = True
        waiting = self._screen_newcomers() if self.job.phase != "ended" else []
        if self.job.phase in ("running", "resizing"):
            self._supervise(waiting)
        if self.job.phase == "replacing":
            self._replace(waiting, may_start=may_start)
        if self.job.phase == "stopping":
            self._decide(waiting)
        if self.job.phase == "gathering":
            self._assign(waiting)
            self._gather(waiting, may_start=may_start and not self._own.state.is_leaving)
        return self.job

    @property
    def others_have_left(self) -> bool:
        """True when no other launcher still needs to read the job's state."""
        return all(self._is_suspect(node) for node in self._nodes.values() if node is not self._own)

    def _take_over(self, previous: JobState) -> None:
        for index, member in enumerate(previous.members):
            state = NodeState(id=member.id, host=member.host, workers=member.workers, index=index, round=previous.round, status="running")
            absent = _Node(replace(state, stays=True), self._now_s, self._now_s, is_closed=member.id == previous.leader.id)
            self._members[index] = self._nodes.setdefault(member.id, absent)
        self._is_planned = previous.phase == "resizing"
        previous = replace(previous, test=None, waiting=None)
        self.job = replace(previous, phase="gathering" if previous.phase == "gathering" else "stopping")
        if previous.phase == "running" and not previous.leader_has_ranks:
            self.job = previous
        elif previous.phase in ("running", "replacing") and self._own.state.stays:
            self.job = replace(previous, phase="replacing", lost=previous.lost if previous.phase == "replacing" else ())

    def _is_suspect(self, node: _Node) -> bool:
        """A suspect node gets no ranks. It counts as lost if there is a second sign: workers failed, or a replacement has arrived."""
        return node.is_closed or node.state.status == "left" or self._now_s - node.heard_s > self._suspect_s

    def _is_lost(self, node: _Node, waiting: list[_Node]) -> bool:
        if not self._is_suspect(node):
            return False
        is_replaced = not self._rules.has_spares and bool(waiting)
        limit_s = _CLOSED_BEATS * self._rules.beat_s if node.is_closed else self._rules.timeouts.node_s
        return is_replaced or node.state.status == "left" or self._now_s - node.heard_s > limit_s

    def _screen_newcomers(self) -> list[_Node]:
        """Reject the launchers that do not fit this job, and return those that wait for an index."""
        own, known = self._own.state, {node.state.id for node in self._members.values()} | self.job.rejected.keys()
        waiting = []
        for node in [node for node in self._nodes.values() if node.state.id not in known and not self._is_suspect(node)]:
            state = node.state
            if difference := _difference(state, own):
                if self.job.round >= 0 or state.config.get("--rdzv-id") != own.config.get("--rdzv-id"):
                    self._reject(state, difference)
                elif state.round >= 0:  # the others were training: this node is the one that came back changed
                    self._reject(own, difference)
                else:
                    self._end(Refused.exit_code, difference)
            elif not self._rules.has_spares and self._is_surplus(node):
                size = self._rules.max_nodes
                taken = f"all its {size} nodes" if state.index is None else f"a live node {state.index}"
                fix = f"Check --nnodes and --node-rank. With --nnodes {size}:{size} on all nodes, further ones wait as spares"
                self._reject(state, f"{state} cannot join: the job already has {taken}. {fix}")
            elif not state.is_leaving:
                waiting.append(node)
        return waiting

    def _is_surplus(self, node: _Node) -> bool:
        indexes = range(self._rules.max_nodes) if node.state.index is None else [node.state.index]
        holders = map(self._members.get, indexes)
        return all(one and one.heard_s > node.arrived_s + 1 and not self._is_suspect(one) and not one.state.is_leaving for one in holders)

    def _supervise(self, waiting: list[_Node]) -> None:
        members = list(self._members.values())
        busy = [node for node in members if self._status(node) != "finished"]
        if self.job.phase == "running":
            self._forget_old_moves()
        if not self.job.run:
            self.job = replace(self.job, run=members[0].state.run)
        if self.job.phase == "running" and (reason := self._reason_to_resize(waiting, is_training=len(busy) == len(members))):
            self.job, self._is_planned = replace(self.job, phase="resizing", reason=reason, failure=None), True
        asked = self._asked_to_end()
        if not busy and (asked or not self._is_planned):
            because = f"{signal.Signals(asked.signal).name} on {asked}: " if asked and not self._is_alone else ""
            self._end(0, f"{because}all workers ended by themselves")
        elif not busy or any(self._status(node) == "waiting" or (node.state.is_joining and len(busy) < len(members)) for node in busy):
            self.job = replace(self.job, phase="stopping")
        elif self._has_losses(busy, waiting):
            self.job = replace(self.job, phase="replacing" if self.job.phase == "running" else "stopping", lost=())
            self._since_s = self._now_s

    def _has_losses(self, members: list[_Node], waiting: list[_Node]) -> bool:
        running = [node.state for node in members if self._status(node) == "running"]
        if any(state.failure for state in running) and any(map(self._is_suspect, members)):
            return True
        return any(state.lost for state in running) or any(self._is_lost(node, waiting) for node in members)

    def _replace(self, waiting: list[_Node], *, may_start: bool) -> None:
        """Keep the surviving workers, and start a round for the lost ranks once they have nodes. Otherwise stop all workers."""
        job = self.job
        gone = [index for index, node in self._members.items() if self._is_suspect(node)]
        if sum(job.members[index].workers for index in gone) > MAX_REPLACED_RANKS:
            self.job = replace(job, phase="stopping")
            return
        kept = [node for node in self._members.values() if not self._is_suspect(node)]
        lost = {rank for index in gone for rank in job.ranks_of(index)} | {rank for node in kept for rank in node.state.lost}
        if not lost and not job.lost:  # a leader without ranks was lost
            self.job = replace(job, phase="running")
            return
        is_able = all(self._status(node) == "running" and node.state.stays for node in kept)
        is_ending = any(node.state.signal for node in self._members.values()) or self._now_s - self._since_s > self._rules.join_timeout_s
        is_too_much = len(lost) == job.world_size or len(lost) > MAX_REPLACED_RANKS
        if not is_able or is_ending or is_too_much or not lost.issuperset(job.lost):
            self.job = replace(job, phase="stopping")
            return
        host = next((node.state for node in kept if node.state.store_port), None)
        if host is None:
            return
        self.job = replace(job, lost=tuple(sorted(lost)), survivors_store=(host.address, host.store_port))
        if not all(node.state.failure for node in kept):  # the restart policy needs the step
            return
        failure = self._root_cause(gone)
        verdict = self._judge(failure, waiting)
        members = self._members | self._spares_for(gone, waiting)
        absent = [index for index in gone if members[index] is self._members[index]]
        seated = set(members.values())
        has_misfit = any(not node.state.drain and node not in seated for node in self._not_evicted(waiting))
        can_shrink = len(members) - len(absent) >= self._rules.min_nodes and self._knows_spares
        must_restart_all = bool(absent) and (has_misfit or can_shrink)
        must_pause = verdict.outage is not None and verdict.outage.pause_s > 0
        if verdict.decision != "restart" or verdict.move or verdict.undone or must_pause or must_restart_all:
            self.job = replace(self.job, phase="stopping")
            return
        self.job = replace(self.job, reason=verdict.reason, absent=_named(absent))
        if not absent and may_start and members[0].state.store_port:
            self._remember(failure, verdict)
            self.job = replace(self.job, continues=job.store)
            self._start_round(list(members.values()))

    def _spares(self, waiting: list[_Node]) -> list[_Node]:
        """Return the waiting launchers against which nothing speaks, the best first."""
        out = excluded_nodes(self.job.moves)
        return sorted((node for node in waiting if not node.state.drain and node.state.id not in out), key=_preference)

    def _not_evicted(self, nodes: Iterable[_Node]) -> list[_Node]:
        evicted = {launcher for launcher, move in excluded_nodes(self.job.moves).items() if move.kind == "evict"}
        return [node for node in nodes if node.state.id not in evicted]

    def _spares_for(self, gone: list[int], waiting: list[_Node]) -> dict[int, _Node]:
        """Choose launchers that can take over these indexes without changing any rank."""
        ordered = sorted(self._spares(waiting), key=lambda node: (node.state.risk, node.arrived_s))
        spares = [node for node in ordered if node.state.status == "waiting" and node.state.round <= self.job.round]
        sizes = {state.id: state.workers for state in with_workers([node.state for node in spares], self.job.moves)}
        chosen = {}
        for index in gone:
            fitting = (one for one in spares if self._rules.has_spares or one.state.index in (None, index))
            if spare := next((one for one in fitting if sizes[one.state.id] == self.job.members[index].workers), None):
                spares.remove(spare)
                chosen[index] = spare
        return chosen

    @property
    def _knows_spares(self) -> bool:
        """False while spares may still be looking for a new leader."""
        return self._now_s - self._own.arrived_s > 4 * self._rules.beat_s

    def _reason_to_resize(self, waiting: list[_Node], *, is_training: bool) -> str:
        states = [node.state for node in self._members.values()]
        leader = [] if self._own.state.stays else [self._own.state]  # it may have no ranks, as after a drain
        spares = self._spares(waiting)
        if leaving := next((state for state in (*states, *leader) if state.is_leaving), None):
            self._prepare([state for state in states if state.is_leaving], spares)  # while the workers commit
            return f"{leaving} leaves the job"
        if not is_training or self._asked_to_end():
            return ""
        drained = [state for state in states if state.drain and (spares or len(states) > self._rules.min_nodes)]
        is_ready = self._prepare(drained, spares)
        if drained:
            late = "" if is_ready or not self.job.preparing else " (without waiting for its spare to be ready)"
            return f"{drained[0]} is drained{late}: {drained[0].drain}" if is_ready or self._is_overdue(drained) else ""
        room = self._rules.max_nodes - len(states)
        if room and spares and (len(spares) >= room or self._is_settled(spares)):
            return f"the job grows from {len(states)} to {len(states) + min(room, len(spares))} nodes"
        return self._replace_slow_part(states, waiting)

    def _replace_slow_part(self, states: list[NodeState], waiting: list[_Node]) -> str:
        """Return the reason for a restart, or "". A move that has not helped is taken back without one."""
        if any(state.round != self.job.round for state in states):
            return ""
        move, undone = self._slow_parts.look(self._now_s, self.job, states, lambda index: self._room(index, waiting))
        if move is not None or undone:
            self.job = moved(self.job, move, undone)
        return "" if move is None else f"{move.outcome}, because {move.reason}"

    def _prepare(self, drained: list[NodeState], spares: list[_Node]) -> bool:
        """Ask the spares that will replace the drained nodes to prepare. Returns True once all have."""
        asked = [node.state for node in spares[: len(drained)]] if any(state.prepare_s is not None for state in drained) else []
        self.job = replace(self.job, preparing=tuple(state.id for state in asked))
        self._drain_since_s = min(self._drain_since_s, self._now_s) if drained else math.inf
        return all(state.is_prepared for state in asked)

    def _is_overdue(self, drained: list[NodeState]) -> bool:
        return any(self._now_s - self._drain_since_s >= (state.prepare_s or 0) for state in drained)

    def _is_settled(self, nodes: Iterable[_Node]) -> bool:
        return all(self._now_s - node.arrived_s >= self._rules.last_call_s for node in nodes)

    def _status(self, node: _Node) -> str:
        if node.state.round > self.job.round and node.state.status != "running":  # a round of another leader
            return "waiting"
        return node.state.status if node.state.round == self.job.round else "starting"

    def _asked_to_end(self) -> NodeState | None:
        return next((node.state for node in self._members.values() if node.state.signal and not node.state.is_leaving), None)

    def _decide(self, waiting: list[_Node]) -> None:
        """Once every node has stopped its workers or is lost, apply the restart policy to the root cause."""
        lost = [index for index, node in self._members.items() if self._status(node) not in ("waiting", "finished")]
        if not all(self._is_suspect(self._members[index]) for index in lost):
            return
        if self._stopped_s is None:
            self._stopped_s = self._now_s
        asked, own = self._asked_to_end(), self._own.state.failure
        is_explained = self._is_alone and not (own and own.codes)  # the launcher has said why it stopped its workers
        if not asked and (self._is_planned or is_explained):
            self.job = replace(self.job, failure=None, waiting=None)
        elif not self._conclude(self._root_cause(lost), waiting, self._now_s - self._stopped_s):
            return
        self._since_s = self._since_s if self.job.absent else self._now_s  # survivors may have waited for a node already
        self._since_s = max(self._since_s, self._paused_until_s)
        self._tests = None
        if self.job.phase != "ended":
            self.job = replace(self.job, phase="gathering", test=None)

    def _conclude(self, failure: Failure, waiting: list[_Node], waited_s: float) -> bool:
        """Decide what follows a failure. Returns False while that depends on a test, or on a spare that may still come."""
        if (tested := self._locate(failure, waiting)) is None:
            return False
        failure, rules = tested, self._rules
        verdict = self._judge(failure, waiting)
        if verdict.decision == "stop" and verdict.culprit is not None and rules.has_spares and waited_s < rules.last_call_s:
            subject = f"a spare in place of {verdict.culprit}"
            awaited = Waiting(subject=subject, error=failure.summary or failure.error, lasted_s=0, limit_s=rules.last_call_s)
            self.job = replace(self.job, waiting=awaited)
            return False
        self._remember(failure, verdict)
        if verdict.decision == "stop":
            asked = self._asked_to_end()
            self._end(exit_code(self._history, asked.signal if asked else None, self._options), verdict.reason)
        return True

    def _locate(self, failure: Failure, waiting: list[_Node]) -> Failure | None:
        """Test the nodes if the place of a failure is unknown. Returns it with the result, or None while the tests run."""
        if self._tests is None and self._is_worth_testing(failure):
            self._tests = self._new_tests()
        if self._tests is None or failure.asked_to_end:
            return failure
        if self._run_tests(self._tests, waiting):
            return None
        for place, evidence in self._tests.faults.items():
            if (index := self.job.index_of(place.launcher)) is not None:
                return replace(failure, place=place, index=index, failed_test=evidence)
        return replace(failure, kind="network") if self._tests.has_failures and failure.kind == "peer" else failure

    def _is_worth_testing(self, failure: Failure) -> bool:
        states = [node.state for node in self._members.values()]
        can_test = all(state.can_test for state in states) and states[0].store_port and (len(states) > 1 or states[0].devices)
        if not can_test or not self._options.max_restarts or not has_unknown_place(failure, is_alone=len(states) == 1):
            return False
        # A test that fails is slow, so an outage has one only after 1, 2, 4, 8... failures.
        return len(streaks([*self._history, failure])[-1]).bit_count() == 1

    def _new_tests(self, newcomers: Sequence[str] = ()) -> NodeTests:
        """Their workers meet at the store of the next round, under keys of their own."""
        host = next(node.state for _, node in sorted(self._members.items()) if node.state.store_port)
        return NodeTests(f"{self._own.state.id}/{next(self._test_numbers)}", (host.address, host.store_port), newcomers)

    def _run_tests(self, tests: NodeTests, waiting: list[_Node]) -> bool:
        """Return True while they run. A spare that has failed them is set aside."""
        nodes = [*self._members.values(), *self._spares(waiting)]
        idle = {node.state.id: node.state for node in nodes if node.state.can_test and not self._is_suspect(node)}
        self.job = replace(self.job, test=tests.update(self._now_s, self.job, idle))
        if self.job.test is not None:
            return True
        for place, evidence in tests.faults.items():
            if self.job.index_of(place.launcher) is None and place.launcher not in excluded_nodes(self.job.moves):
                self.job = moved(self.job, Move(kind="set_aside", part=place.whole_node, reason=evidence))
        return False

    def _root_cause(self, lost: list[int]) -> Failure:
        failure = root_cause(self.job, [node.state for node in self._members.values()], lost, is_alone=self._is_alone)
        at_s = self._now_s if self._stopped_s is None else self._stopped_s
        return replace(failure, at_s=at_s, ran_s=at_s - self._started_s, asked_to_end=self._asked_to_end() is not None)

    def _judge(self, failure: Failure, waiting: list[_Node]) -> Verdict:
        room = nearest_first(self._room(failure.index, waiting), failure.place)
        verdict = decide(self._now_s, remembered(self._history, failure), self._options, room)
        if self._is_alone:
            return verdict
        return replace(verdict, reason=f"node {failure.index} ({self._members[failure.index].state.host}): {verdict.reason}")

    def _room(self, index: int, waiting: list[_Node]) -> Room:
        spares = sorted((node for node in waiting if self._rules.has_spares and not node.state.drain), key=_preference)
        members = [node.state for node in self._members.values()]
        return room_for(index, members, [node.state for node in spares], self.job.moves, min_nodes=self._rules.min_nodes)

    def _remember(self, failure: Failure, verdict: Verdict) -> None:
        """Put a verdict into effect."""
        failure, outage, awaited = verdict.applied_to(failure), verdict.outage, None
        if outage is not None:
            self._paused_until_s = failure.at_s + outage.pause_s
            error = failure.summary or failure.error
            awaited = Waiting(subject=subject_of(failure.kind), error=error, lasted_s=outage.lasted_s, limit_s=outage.limit_s)
        self._history = remembered(self._history, failure)
        self.job = replace(moved(self.job, verdict.move, verdict.undone), reason=verdict.reason, failure=failure, waiting=awaited)

    def _assign(self, waiting: list[_Node]) -> None:
        """Give out the indexes: to their holders first, then to those who ask for one, then in order of arrival."""
        rules, out = self._rules, excluded_nodes(self.job.moves)
        held = {self._nodes[member.id]: index for index, member in enumerate(self.job.members)}
        nodes = self._not_evicted((*self._members.values(), *waiting))
        nodes = [node for node in nodes if not self._is_suspect(node) and not node.state.is_leaving]
        unwanted = {node for node in nodes if node.state.drain or node.state.id in out}
        nodes.sort(key=lambda node: (node in unwanted, node not in held, _preference(node)))
        del nodes[max(rules.min_nodes, len(nodes) - len(unwanted)) :]  # those only serve to reach the minimum
        self._members, others = {}, []
        for node in nodes:
            index = held.get(node, node.state.index)
            if index is not None and index < rules.max_nodes and index not in self._members:
                self._members[index] = node
            elif index is None or rules.has_spares:
                others.append(node)
        self._members |= dict(zip([index for index in range(rules.max_nodes) if index not in self._members], others, strict=False))

    def _gather(self, waiting: list[_Node], *, may_start: bool) -> None:
        """Start the next round if enough nodes are ready."""
        rules, count = self._rules, len(self._members)
        named = _named([index for index in range(rules.max_nodes) if index not in self._members])
        beyond = [node for index, node in sorted(self._members.items()) if index >= count]
        nodes = [self._members.get(index) or beyond.pop() for index in range(count)]
        is_known = self._knows_spares and (self.job.round >= 0 or self._is_settled(nodes))
        is_enough = count == rules.max_nodes or (count >= rules.min_nodes and is_known)
        self.job = replace(self.job, absent="" if is_enough else named, first=nodes[0].state.id if is_enough else "")
        is_ready = is_enough and may_start and self._is_ready(nodes)
        if not is_ready:
            self._tests, self.job = None, replace(self.job, test=None)
        if is_ready and not self._test_newcomers(nodes, waiting):
            self.job = replace(self.job, lost=(), continues=("", 0))
            self._start_round(nodes)
        elif self.job.test is None and self._now_s - self._since_s > (limit_s := self._patience_s(may_start=may_start)):
            what = f"{named or 'a node'} of {rules.max_nodes} did not join" if may_start else "the leader's lease could not be read"
            fix = "Start the job again, or allow more time with --rdzv-conf join_timeout=SECONDS"
            self._end(GaveUp.exit_code, f"{what} within {limit_s:g} s. {fix}")

    def _is_ready(self, nodes: list[_Node]) -> bool:
        # The former coordinator first writes what only it holds.
        holders = [node for node in self._nodes.values() if node.state.holds_run and not self._is_suspect(node)]
        is_idle = all(node.state.status != "running" for node in nodes) and all(node is nodes[0] for node in holders)
        return is_idle and bool(nodes[0].state.store_port) and self._now_s >= self._paused_until_s

    def _test_newcomers(self, nodes: list[_Node], waiting: list[_Node]) -> bool:
        """Test each spare with a member before it joins. Returns True until the nodes have been assigned with the results."""
        if self._tests is None and self.job.members and self._rules.has_spares:
            known = {member.id for member in self.job.members}
            # The workers of a prepared spare have already run the script on its devices.
            new = [node for node in nodes if node.state.id not in known and node.state.can_test and not node.state.is_prepared]
            if new := [node for node in new if not node.is_tested]:
                self._tests = self._new_tests([node.state.id for node in new])
            for node in new:
                node.is_tested = True
        if self._tests is None:
            return False
        if not self._run_tests(self._tests, waiting):
            self._tests = None
        return True

    def _patience_s(self, *, may_start: bool) -> float:
        """Return how long to wait for nodes. One that is silent may be behind a network outage, unlike one that has exited."""
        members = (self._nodes[member.id] for member in self.job.members)
        is_silent = any(self._is_suspect(node) and not node.is_closed and node.state.status != "left" for node in members)
        return max(self._rules.join_timeout_s, self._rules.outage_timeout_s if is_silent or not may_start else 0)

    def _start_round(self, nodes: list[_Node]) -> None:
        states = with_workers([node.state for node in nodes], self.job.moves)
        self._members, self._is_planned = dict(enumerate(nodes)), False
        self._drain_since_s, self._started_s, self._stopped_s = math.inf, self._now_s, None
        self._slow_parts.restarted()
        for node in nodes:
            node.is_tested = False
        self.job = replace(
            self.job,
            phase="running",
            round=1 + max(self.job.round, *(state.round for state in states)),
            members=members_of(states),
            store=(states[0].address, states[0].store_port),
            peer=next((state.address for state in states if state.address != states[0].address), ""),
            preparing=(),
        )
        self._forget_old_moves()

    def _forget_old_moves(self) -> None:
        """A move ends with its launcher, and when a suspect node is needed again."""
        if not self.job.moves:
            return
        members, kept = {member.id for member in self.job.members}, []
        for move in self.job.moves:
            node, is_member = self._nodes.get(move.part.launcher), move.part.launcher in members
            has_exited = node is not None and (node.is_closed or node.state.status == "left") and not is_member
            # A new leader has never heard of a launcher that exited before its time.
            has_exited |= node is None and any(other.state.host == move.part.node for other in self._nodes.values())
            is_back = is_member and not move.part.device and move.kind != "exchange"
            if not (has_exited or is_back):
                kept.append(move)
        self.job = replace(self.job, moves=tuple(kept))

    def _reject(self, state: NodeState, why: str) -> None:
        self.job = replace(self.job, rejected=self.job.rejected | {state.id: why})

    def _end(self, code: int, reason: str) -> None:
        self.job = replace(self.job, phase="ended", exit_code=code, reason=reason, test=None, waiting=None)


def remembered(history: list[Failure], failure: Failure) -> list[Failure]:
    """Return the last MAX_HISTORY failures, with one more."""
    return [*history[1 - MAX_HISTORY :], failure]


def _preference(node: _Node) -> tuple[int, int, float]:
    """Order the candidates for an index: the healthiest first, then those that have trained most recently."""
    return node.state.risk, -node.state.round, node.arrived_s


def _named(indexes: list[int]) -> str:
    return f"node {', '.join(map(str, indexes[:MAX_NAMED]))}{' and more' * (len(indexes) > MAX_NAMED)}" if indexes else ""


def _difference(state: NodeState, own: NodeState) -> str:
    for key in own.config | state.config:
        found, expected = state.config.get(key, "none"), own.config.get(key, "none")
        if found == expected:
            continue
        if key.startswith(SCRIPT_ARGUMENT):  # only digests are published
            return (
                f"{state} and {own} differ in {key}. Give all nodes the same arguments and run folder; if they must "
                "differ, pass --rdzv-conf check_args=false on all nodes"
            )
        return f"{state} has {key} {found}, but {own} has {expected}. Use the same on all nodes"
    return ""
