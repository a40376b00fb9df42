"""The leader's decisions: which launchers have ranks, and when their workers start, restart and stop.

This module does no I/O and reads no clock. A node keeps its index, so its ranks stay with their memory snapshots, and a spare takes the
free index. If the job shrinks, the last node fills the gap, so that only its ranks change. If all surviving workers can stay, a round
starts only the ranks that were lost.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import JobState, NodeState, members_of
from unbroken.core.errors import GaveUp, Refused
from unbroken.core.hosts import Timeouts
from unbroken.core.os import HANG_EXIT_CODE
from unbroken.core.restart_policy import FINAL_EXIT_CODES, Decision, Failure, Options, decide, exit_code

MAX_HISTORY = 1024
"""Failures kept for the restart policy; no rule looks further back."""

MAX_NAMED = 8
NODE_LOST = "the loss of its node"

BEAT_S = 0.5
MAX_BEATS_PER_S = 8000
"""Of all launchers together."""

_CLOSED_BEATS = 3
"""A closed connection alone stops the workers only after this much silence, because a firewall may have reset it."""

MAX_CODES = 256
MAX_REPLACED_RANKS = 4096
"""Limits on the lists of ranks that every launcher receives. If more ranks are lost at once, all workers restart."""

_CONSEQUENCES = ("StepLost", "ExchangeFailed", "DistBackendError", "DistNetworkError", "Connection closed", "Connection reset")
"""Errors that a worker gets because a peer has gone."""


@dataclass(frozen=True, kw_only=True)
class Rules:
    """The size of a job, and how long it waits for nodes.

    Attributes:
        has_spares: Launchers beyond `max_nodes` wait. Otherwise they are rejected as a mistake.
        last_call_s: How long to wait for further nodes before starting, or growing, to fewer than `max_nodes`.
    """

    min_nodes: int
    max_nodes: int
    has_spares: bool = False
    join_timeout_s: float = 600
    last_call_s: float = 30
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
        self._now_s = self._since_s = now_s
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
            self._decide()
        if self.job.phase == "gathering":
            self._assign(waiting)
            self._gather(may_start=may_start and not self._own.state.is_leaving)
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
        self.job = replace(previous, phase="gathering" if previous.phase == "gathering" else "stopping")
        if previous.phase in ("running", "replacing") and self._own.state.stays:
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
        failure, decision, reason = self._judge(gone)
        members = self._members | self._spares_for(gone, waiting)
        absent = [index for index in gone if members[index] is self._members[index]]
        seated = set(members.values())
        has_misfit = any(not node.state.drain and node not in seated for node in waiting)
        can_shrink = len(members) - len(absent) >= self._rules.min_nodes and self._knows_spares
        must_restart_all = bool(absent) and (has_misfit or can_shrink)
        if decision != "restart" or must_restart_all:
            self.job = replace(self.job, phase="stopping")
            return
        self.job = replace(self.job, reason=reason, absent=_named(absent))
        if not absent and may_start and members[0].state.store_port:
            self._history = remembered(self._history, failure)
            self.job = replace(self.job, failure=failure, continues=job.store)
            self._start_round(list(members.values()))

    def _spares_for(self, gone: list[int], waiting: list[_Node]) -> dict[int, _Node]:
        """Choose launchers that can take over these indexes without changing any rank."""
        states = {node: node.state for node in sorted(waiting, key=lambda node: (node.state.risk, node.arrived_s))}
        spares = [node for node, state in states.items() if not state.drain and state.status == "waiting" and state.round <= self.job.round]
        chosen = {}
        for index in gone:
            fitting = (one for one in spares if self._rules.has_spares or one.state.index in (None, index))
            if spare := next((one for one in fitting if one.state.workers == self.job.members[index].workers), None):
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
        spares = sorted((node for node in waiting if not node.state.drain), key=_preference)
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
        return ""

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

    def _decide(self) -> None:
        """Once every node has stopped its workers or is lost, apply the restart policy to the root cause."""
        lost = [index for index, node in self._members.items() if self._status(node) not in ("waiting", "finished")]
        if not all(self._is_suspect(self._members[index]) for index in lost):
            return
        self._since_s = self._since_s if self.job.absent else self._now_s  # survivors may have waited for a node already
        self.job = replace(self.job, phase="gathering")
        asked = self._asked_to_end()
        if self._is_planned and not asked:
            return
        own = self._own.state.failure
        if self._is_alone and not asked and not (own and own.codes):  # the launcher has said why it stopped its workers
            self.job = replace(self.job, failure=None)
            return
        failure, decision, reason = self._judge(lost)
        self._history = remembered(self._history, failure)
        self.job = replace(self.job, reason=reason, failure=failure)
        if decision == "stop":
            self._end(exit_code(self._history, asked.signal if asked else None, self._options), reason)

    def _judge(self, lost: list[int]) -> tuple[Failure, Decision, str]:
        """Find the round's root cause, and apply the restart policy to it. `lost` has the indexes of the nodes that are gone."""
        failure = replace(self._root_cause(lost), at_s=self._now_s, asked_to_end=self._asked_to_end() is not None)
        index = self.job.index_of_rank(failure.rank) or 0
        node = self._members[index].state
        # The policy subtracts all evictions in the history, but a node counts only the devices that it has left.
        devices = node.devices + sum(old.evicted for old in self._history)
        options = replace(self._options, devices=devices, min_workers=node.min_workers, max_workers=node.workers)
        decision, reason = decide(self._now_s, remembered(self._history, failure), options)
        if not self._is_alone:
            reason = f"node {index} ({node.host}): {reason}"
        return replace(failure, evicted=decision == "evict"), decision, reason

    def _root_cause(self, lost: list[int]) -> Failure:
        gone = set(lost)
        reports = [node.state.failure for index, node in self._members.items() if index not in gone and node.state.failure]
        causes = [report for report in reports if report.codes]
        if lost or not causes:
            ranks = self.job.ranks_of(min(lost, default=len(self._members) - 1))
            stopped = "its launcher's SIGKILL" if self._is_alone else "the loss of contact between the launchers"
            error = NODE_LOST if lost else stopped
            cause = Failure(at_s=0, codes=tuple((rank, -int(signal.SIGKILL)) for rank in ranks), rank=ranks[0], error=error)
            cause = replace(cause, kind="node" if lost else "unknown" if self._is_alone else "network")
        else:
            cause = min(causes, key=_precedence)
            cause = replace(cause, codes=_exit_codes(cause, causes))
        progress = reports[0] if reports else cause  # node 0's agent keeps the journal, so it knows the exact step
        if (lost or causes) and not self._is_alone:  # a loss of contact singles out no node
            index = self.job.index_of_rank(cause.rank)
            cause = replace(cause, node="" if index is None else self._members[index].state.host)
        return replace(cause, run=progress.run, step=progress.step, committed=progress.committed)

    def _assign(self, waiting: list[_Node]) -> None:
        """Give out the indexes: to their holders first, then to those who ask for one, then in order of arrival."""
        rules = self._rules
        held = {self._nodes[member.id]: index for index, member in enumerate(self.job.members)}
        nodes = [node for node in (*self._members.values(), *waiting) if not self._is_suspect(node) and not node.state.is_leaving]
        nodes.sort(key=lambda node: (bool(node.state.drain), node not in held, _preference(node)))
        del nodes[max(rules.min_nodes, sum(not node.state.drain for node in nodes)) :]  # a drained node only serves to reach the minimum
        self._members, others = {}, []
        for node in nodes:
            index = held.get(node, node.state.index)
            if index is not None and index < rules.max_nodes and index not in self._members:
                self._members[index] = node
            elif index is None or rules.has_spares:
                others.append(node)
        self._members |= dict(zip([index for index in range(rules.max_nodes) if index not in self._members], others, strict=False))

    def _gather(self, *, may_start: bool) -> None:
        """Start the next round if enough nodes are ready."""
        rules, count = self._rules, len(self._members)
        named = _named([index for index in range(rules.max_nodes) if index not in self._members])
        beyond = [node for index, node in sorted(self._members.items()) if index >= count]
        nodes = [self._members.get(index) or beyond.pop() for index in range(count)]
        is_known = self._knows_spares and (self.job.round >= 0 or self._is_settled(nodes))
        is_enough = count == rules.max_nodes or (count >= rules.min_nodes and is_known)
        states = [node.state for node in nodes]
        self.job = replace(self.job, absent="" if is_enough else named, first=states[0].id if is_enough else "")
        is_ready = all(state.status != "running" and not self.job.device_to_evict(state) for state in states)
        if is_enough and is_ready and may_start and states[0].store_port:
            self.job = replace(self.job, lost=(), continues=("", 0))
            self._start_round(nodes)
        elif self._now_s - self._since_s > rules.join_timeout_s:
            what = f"{named or 'a node'} of {rules.max_nodes} did not join" if may_start else "the leader's lease could not be read"
            fix = "Start the job again, or allow more time with --rdzv-conf join_timeout=SECONDS"
            self._end(GaveUp.exit_code, f"{what} within {rules.join_timeout_s:g} s. {fix}")

    def _start_round(self, nodes: list[_Node]) -> None:
        states = [node.state for node in nodes]
        self._members, self._is_planned = dict(enumerate(nodes)), False
        self._drain_since_s = math.inf
        self.job = replace(
            self.job,
            phase="running",
            round=1 + max(self.job.round, *(state.round for state in states)),
            members=members_of(states),
            store=(states[0].address, states[0].store_port),
            peer=next((state.address for state in states if state.address != states[0].address), ""),
            preparing=(),
        )

    def _reject(self, state: NodeState, why: str) -> None:
        self.job = replace(self.job, rejected=self.job.rejected | {state.id: why})

    def _end(self, code: int, reason: str) -> None:
        self.job = replace(self.job, phase="ended", exit_code=code, reason=reason)


def remembered(history: list[Failure], failure: Failure) -> list[Failure]:
    """Return `history` with one more failure. Of those before the last MAX_HISTORY, only the evictions are kept."""
    evictions = [old for old in history[: 1 - MAX_HISTORY] if old.evicted]
    return [*evictions, *history[1 - MAX_HISTORY :], failure]


def _exit_codes(cause: Failure, causes: list[Failure]) -> tuple[tuple[int, int], ...]:
    """Return the failed ranks with their codes. Of many, keep the root cause's node, and the first rank with each code."""
    codes = [pair for one in causes for pair in one.codes]
    if len(codes) <= MAX_CODES:
        return tuple(codes)
    first_with = {code: rank for rank, code in reversed(codes)}
    return tuple(sorted({*cause.codes, *((rank, code) for code, rank in first_with.items())}))


def _preference(node: _Node) -> tuple[int, int, float]:
    """Order the candidates for an index: the healthiest first, then those that have trained most recently."""
    return node.state.risk, -node.state.round, node.arrived_s


def _named(indexes: list[int]) -> str:
    return f"node {', '.join(map(str, indexes[:MAX_NAMED]))}{' and more' * (len(indexes) > MAX_NAMED)}" if indexes else ""


def _precedence(failure: Failure) -> tuple[bool, bool]:
    """Order failures from different nodes, whose clocks cannot be compared: the likeliest root cause first."""
    is_certain = any(code < 0 or code in (HANG_EXIT_CODE, *FINAL_EXIT_CODES) for _, code in failure.codes)
    return not is_certain, failure.kind in ("peer", "timeout") or any(word in failure.error for word in _CONSEQUENCES)


def _difference(state: NodeState, own: NodeState) -> str:
    for key in own.config | state.config:
        found, expected = state.config.get(key, "none"), own.config.get(key, "none")
        if found == expected:
            continue
        if key.startswith("script argument"):  # only digests are published
            return (
                f"{state} and {own} differ in {key}. Give all nodes the same arguments and run folder; if they must "
                "differ, pass --rdzv-conf check_args=false on all nodes"
            )
        return f"{state} has {key} {found}, but {own} has {expected}. Use the same on all nodes"
    return ""
