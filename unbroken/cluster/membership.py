"""Which launchers form a job of several nodes, and when their workers start, restart and stop.

Each launcher publishes a `NodeState`. Node 0 folds them into one `JobState`, which all launchers obey. This module does no I/O and reads
no clock. A node keeps its index for life, so its ranks stay with their memory snapshots, and a replacement takes the free index.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from msgspec import Struct, field
from msgspec.structs import replace

from unbroken.core.errors import GaveUp, Refused
from unbroken.core.hosts import NODE_TIMEOUT_S
from unbroken.core.os import HANG_EXIT_CODE
from unbroken.core.restart_policy import FINAL_EXIT_CODES, Failure, Options, decide, exit_code

SUSPECT_S = 5.0
"""A node that is silent for this long counts as lost if there is a second sign: other workers failed, or a replacement has arrived."""

MAX_HISTORY = 1024
"""Failures kept for the restart policy; no rule looks further back."""

MAX_NAMED = 8
NODE_LOST = "the loss of its node"

_CONSEQUENCES = ("StepLost", "ExchangeFailed", "DistBackendError", "DistNetworkError", "Connection closed", "Connection reset")
"""Errors that a worker gets because a peer has gone."""


class NodeState(Struct, frozen=True, kw_only=True):
    """What one launcher publishes.

    Attributes:
        index: The node index that it has or asks for; None accepts any.
        config: Settings that must be equal on all nodes, by the name that an error gives them.
        round: The last round in which it started workers. `status` and `failure` refer to that round.
        failure: Why its workers failed. `codes` is empty if they were only stopped; the step is then still known.
        signal: The signal that asked this launcher to end the job, or 0.
        beat: Changes for as long as the launcher lives.
    """

    id: str
    host: str
    workers: int
    index: int | None = None
    config: dict[str, str] = field(default_factory=dict)
    round: int = -1
    status: Literal["waiting", "running", "finished", "left"] = "waiting"
    failure: Failure | None = None
    signal: int = 0
    beat: int = 0


class JobState(Struct, frozen=True, kw_only=True):
    """What node 0 publishes.

    Attributes:
        members: The launcher id and worker count of each node in `round`, by index.
        port: Of the store in which the workers of `round` meet.
        reason: Why the last round ended, or the job.
        absent: The nodes that the next round waits for.
        rejected: The launchers that must exit, with the reason.
    """

    round: int = -1
    phase: Literal["gathering", "running", "stopping", "ended"] = "gathering"
    members: tuple[tuple[str, int], ...] = ()
    port: int = 0
    reason: str = ""
    failure: Failure | None = None
    exit_code: int = 0
    absent: str = ""
    rejected: dict[str, str] = field(default_factory=dict)


@dataclass
class _Node:
    state: NodeState
    arrived_s: float
    heard_s: float


class Membership:
    """Node 0's decisions. A new node 0 rebuilds the indexes and the round number from the states of the others."""

    def __init__(self, own: NodeState, num_nodes: int, options: Options, join_timeout_s: float, now_s: float) -> None:
        self.job = JobState()
        self._num_nodes = num_nodes
        self._options = options
        self._join_timeout_s = join_timeout_s
        self._nodes = {own.id: _Node(own, now_s, now_s)}
        self._members = {0: self._nodes[own.id]}
        self._history: list[Failure] = []
        self._now_s = self._since_s = now_s

    def update(self, now_s: float, states: Iterable[NodeState]) -> JobState:
        """Take in the launchers' current states, and return the job's."""
        was_frozen, self._now_s = now_s - self._now_s > SUSPECT_S, now_s
        for state in states:
            node = self._nodes.setdefault(state.id, _Node(state, now_s, now_s))
            if state != node.state or was_frozen:  # the others' silence means nothing if this node was not listening
                node.state, node.heard_s = state, now_s
        newcomers = self._screen_newcomers() if self.job.phase != "ended" else []
        if self.job.phase == "running":
            self._supervise(has_replacement=bool(newcomers))
        if self.job.phase == "stopping":
            self._decide()
        if self.job.phase == "gathering":
            self._gather(newcomers)
        return self.job

    @property
    def others_have_left(self) -> bool:
        """True when no other launcher still needs to read the job's state."""
        return all(self._is_silent(node) for node in self._nodes.values() if node is not self._members[0])

    def _is_silent(self, node: _Node, limit_s: float = SUSPECT_S) -> bool:
        return node.state.status == "left" or self._now_s - node.heard_s > limit_s

    def _screen_newcomers(self) -> list[_Node]:
        """Reject the launchers that do not fit this job, and return those that wait for an index."""
        own, known = self._members[0].state, {node.state.id for node in self._members.values()} | self.job.rejected.keys()
        waiting = []
        for node in [node for node in self._nodes.values() if node.state.id not in known and not self._is_silent(node)]:
            state = node.state
            holders = [self._members.get(index) for index in self._indexes_for(state)]
            if difference := _difference(state, own):
                if self.job.round >= 0 or state.config.get("--rdzv-id") != own.config.get("--rdzv-id"):
                    self._reject(state, difference)
                elif state.round >= 0:  # the others were training: this node is the one that came back changed
                    self._reject(own, difference)
                else:
                    self._end(Refused.exit_code, difference)
            elif all(one is not None and one.heard_s > node.arrived_s + 1 and not self._is_silent(one) for one in holders):
                taken = f"all its {self._num_nodes} nodes" if state.index is None else f"a live node {state.index}"
                self._reject(state, f"{name_of(state)} cannot join: the job already has {taken}. Check --nnodes and --node-rank")
            else:
                waiting.append(node)
        return waiting

    def _indexes_for(self, state: NodeState) -> list[int]:
        return [index for index in range(self._num_nodes) if state.index in (None, index)]

    def _supervise(self, *, has_replacement: bool) -> None:
        limit_s = SUSPECT_S if has_replacement else NODE_TIMEOUT_S
        busy = [node for node in self._members.values() if self._status(node) != "finished"]
        if not busy:
            asked = self._signalled()
            because = f"{signal.Signals(asked.signal).name} on {name_of(asked)}: " if asked else ""
            self._end(0, f"{because}all workers ended by themselves")
        elif any(self._status(node) == "waiting" or self._is_silent(node, limit_s) for node in busy):
            self.job = replace(self.job, phase="stopping")

    def _status(self, node: _Node) -> str:
        return node.state.status if node.state.round == self.job.round else "starting"

    def _signalled(self) -> NodeState | None:
        return next((node.state for node in self._members.values() if node.state.signal), None)

    def _decide(self) -> None:
        """Once every node has stopped its workers or is lost, apply the restart policy to the root cause."""
        lost = [index for index, node in self._members.items() if self._status(node) not in ("waiting", "finished")]
        if not all(self._is_silent(self._members[index]) for index in lost):
            return
        asked = self._signalled()
        failure = replace(self._root_cause(lost), at_s=self._now_s, asked_to_end=asked is not None)
        self._history = [*self._history[1 - MAX_HISTORY :], failure]
        decision, reason = decide(self._now_s, self._history, self._options)
        index = next((index for index in self._members if failure.rank in ranks_of(self.job, index)), 0)
        reason = f"node {index} ({self._members[index].state.host}): {reason}"
        self.job, self._since_s = replace(self.job, phase="gathering", reason=reason, failure=failure), self._now_s
        if decision == "stop":
            self._end(exit_code(self._history, asked.signal if asked else None, self._options), reason)

    def _root_cause(self, lost: list[int]) -> Failure:
        reports = [node.state.failure for index, node in sorted(self._members.items()) if index not in lost and node.state.failure]
        causes = [report for report in reports if report.codes]
        if lost or not causes:
            index = min(lost or (index for index, node in self._members.items() if index))
            ranks = ranks_of(self.job, index)
            cause = Failure(at_s=0, codes=tuple((rank, -int(signal.SIGKILL)) for rank in ranks), rank=ranks[0], error=NODE_LOST)
        else:
            cause = replace(min(causes, key=_precedence), codes=tuple(code for one in causes for code in one.codes))
        progress = reports[0] if reports else cause  # node 0's agent keeps the journal, so it knows the exact step
        return replace(cause, run=progress.run, step=progress.step, committed=progress.committed)

    def _gather(self, newcomers: list[_Node]) -> None:
        self._members = {index: node for index, node in self._members.items() if index == 0 or not self._is_silent(node)}
        for node in sorted(newcomers, key=lambda node: node.state.index is None):
            free = [index for index in self._indexes_for(node.state) if index not in self._members]
            if free:
                self._members[free[0]] = node
            elif node.state.index and self._members[node.state.index].state.index is None:  # a survivor has the older claim
                self._members[node.state.index] = node
        states = [node.state for _, node in sorted(self._members.items()) if node.state.status != "running"]
        absent = [str(index) for index in range(self._num_nodes) if index not in self._members]
        named = f"node {', '.join(absent[:MAX_NAMED])}{' and more' * (len(absent) > MAX_NAMED)}" if absent else ""
        self.job = replace(self.job, absent=named)
        if len(states) == self._num_nodes:
            members, number = tuple((state.id, state.workers) for state in states), 1 + max(state.round for state in states)
            self.job = replace(self.job, phase="running", round=max(number, self.job.round + 1), members=members)
        elif self._now_s - self._since_s > self._join_timeout_s:
            self._end(
                GaveUp.exit_code,
                f"{named or 'a node'} of {self._num_nodes} did not join within {self._join_timeout_s:g} s. Start the job again, or allow "
                "more time with --rdzv-conf join_timeout=SECONDS",
            )

    def _reject(self, state: NodeState, why: str) -> None:
        self.job = replace(self.job, rejected=self.job.rejected | {state.id: why})

    def _end(self, code: int, reason: str) -> None:
        self.job = replace(self.job, phase="ended", exit_code=code, reason=reason)


def ranks_of(job: JobState, index: int) -> range:
    """Return the global ranks of a node."""
    first = sum(workers for _, workers in job.members[:index])
    return range(first, first + job.members[index][1])


def _precedence(failure: Failure) -> tuple[bool, bool]:
    """Order failures from different nodes, whose clocks cannot be compared: the likeliest root cause first."""
    is_certain = any(code < 0 or code in (HANG_EXIT_CODE, *FINAL_EXIT_CODES) for _, code in failure.codes)
    return not is_certain, any(word in failure.error for word in _CONSEQUENCES)


def name_of(state: NodeState) -> str:
    """Return how messages name a node."""
    return f"the node on {state.host}" if state.index is None else f"node {state.index} ({state.host})"


def _difference(state: NodeState, own: NodeState) -> str:
    for key in own.config | state.config:
        found, expected = state.config.get(key, "none"), own.config.get(key, "none")
        if found == expected:
            continue
        if key.startswith("script argument"):  # only digests are published
            return (
                f"{name_of(state)} and {name_of(own)} differ in {key}. Give all nodes the same arguments and run folder; if they must "
                "differ, pass --rdzv-conf check_args=false on all nodes"
            )
        return f"{name_of(state)} has {key} {found}, but {name_of(own)} has {expected}. Use the same on all nodes"
    return ""
