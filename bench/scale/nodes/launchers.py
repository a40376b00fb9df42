"""The real leader and its store, in a process of its own, with simulated launchers that poll as
often as real ones.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import secrets
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

from msgspec.structs import replace
from torch.distributed import TCPStore

from bench.scale.nodes.meter import NODES_PER_RACK, RANKS_PER_NODE, TIMEOUT_S, Meter
from unbroken.cluster.leader.endpoint import Endpoint
from unbroken.cluster.leader.job_state import JobState, Leader, Member, NodeState, action_for
from unbroken.cluster.leader.mailbox import VERSION, FollowerMailbox
from unbroken.cluster.leader.membership import Membership
from unbroken.cluster.leader.roles import LeaderRole, poll_interval_s, serve
from unbroken.cluster.leader.rules import Rules
from unbroken.cluster.leader.signatures import Signer
from unbroken.core.host.hosts import Timeouts
from unbroken.core.ports import SystemClock
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.restart_policy import Options

CONFIG = {
    "unbroken version": "0.1.0",
    "--rdzv-id": "job",
    "script": "train.py",
    "torch version": "2.11.0",
    "node_timeout_s": "30",
}
ERROR = "DistBackendError: NCCL communicator was aborted".ljust(300, ".")


def signer_of(launcher: str) -> Signer:
    """Return a signer that has the job's secret already, because there is no run folder."""
    signer = Signer(launcher, is_required=True)
    signer.name = ".secret-launchers-01234567@0123456789abcdef"
    signer._secrets[signer.name] = bytes(32)
    return signer


class Node:
    """The rule by which a launcher starts and stops its workers, without the workers."""

    def __init__(self, index: int | None) -> None:
        name = secrets.token_hex(16)
        self.node = NodeState(
            id=name,
            host=f"node-{name[:6]}.cluster.example",
            workers=RANKS_PER_NODE,
            index=index,
            config=CONFIG,
        )
        self.started = JobState()

    def publish(self, **changes: Any) -> None:
        self.node = replace(self.node, **changes)

    def obey(self, job: JobState, index: int | None) -> None:
        """Act on the job's state, in which this node has `index`."""
        if self.node.status == "running" and action_for(self.node, job, self.started) == "kill":
            self.fail()
        elif (
            self.node.status != "running"
            and job.phase == "running"
            and job.round > self.node.round
            and index is not None
        ):
            self.started = job
            self.publish(status="running", round=job.round, index=index, failure=None, store_port=0)
        elif job.first == self.node.id and self.node.status != "running":
            self.publish(store_port=1)

    def fail(self) -> None:
        ranks = range(self.node.index * RANKS_PER_NODE, (self.node.index + 1) * RANKS_PER_NODE)
        failure = Failure(
            at_s=0,
            codes=tuple((rank, 1) for rank in ranks),
            rank=ranks[0],
            error=ERROR,
            message=ERROR * 4,
            step=7,
        )
        self.publish(status="waiting", failure=failure)


class LeadingNode(Node):
    """Lives in the measured process."""

    def __init__(self, node: NodeState, rules: Rules) -> None:
        self.node, self.started, self.clock = node, JobState(), SystemClock()
        self.signer = signer_of(node.id)
        self.store = serve("127.0.0.1", 0, rules.timeouts)
        self.endpoint = Endpoint(
            host="127.0.0.1",
            port=self.store.port,
            rules=rules,
            is_host=True,
            connect_timeout_s=0,
            node=node,
        )

    def lead(self, previous: JobState | None) -> None:
        term = 0 if previous is None else previous.leader.term + 1
        leader = Leader(id=self.node.id, host="127.0.0.1", port=self.store.port, term=term)
        membership = Membership(
            self.node, self.endpoint.rules, Options(), self.clock.monotonic(), previous
        )
        self._role = LeaderRole(self, leader, self.store, membership, lambda: True)
        self._role.thread.start()

    def notify(self) -> None:
        self.obey(self._role.job, self._role.job.index_of(self.node.id))


def _lead(pipe: Connection, rules: Rules) -> None:
    pipe.send("ready")
    node, previous = pipe.recv()
    leading = LeadingNode(node, rules)
    leading.lead(previous)
    pipe.send(leading.store.port)
    with contextlib.suppress(EOFError):
        pipe.recv()


@contextlib.contextmanager
def leader_process(rules: Rules) -> Iterator[tuple[Connection, Any]]:
    """Start a process that has made its imports.

    It leads once it is sent its state and the job's.
    """
    context = multiprocessing.get_context("spawn")
    pipe, far_end = context.Pipe()
    process = context.Process(target=_lead, args=(far_end, rules), daemon=True)
    process.start()
    try:
        pipe.recv()
        yield pipe, process
    finally:
        process.kill()
        process.join()


class CountingStore:
    """A client of the leader's store that counts the bytes of the values."""

    def __init__(self, port: int, meter: Meter) -> None:
        self._store = TCPStore(
            "127.0.0.1",
            port,
            is_master=False,
            wait_for_workers=False,
            timeout=timedelta(seconds=TIMEOUT_S),
        )
        self._meter, self.append, self.port = meter, self._store.append, port
        self._store.wait([VERSION])

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        value = self._store.compare_set(key, expected, desired)
        self._meter.count(len(value), is_sent=True)
        return value

    def multi_get(self, keys: list[str]) -> list[bytes]:
        values = self._store.multi_get(keys)
        self._meter.count(sum(map(len, values)), is_sent=True)
        return values

    def multi_set(self, keys: list[str], values: list[bytes]) -> None:
        self._meter.count(sum(map(len, values)), is_sent=False)
        self._store.multi_set(keys, values)


class Mailbox(FollowerMailbox):
    """Keeps the index apart, so that this process does not hold a list of all nodes for
    each node.
    """

    index: int | None = None

    def _abridged(self, runs: list[tuple[int, int]], own: tuple[int, Member] | None) -> tuple[()]:
        self.index = None if own is None else own[0]
        return ()

    def seat(self, job: JobState) -> int | None:
        return job.index_of(self._id) if job.members else self.index


class Followers:
    """All launchers but the leader.

    `now_s` advances by one poll interval for each poll of all, however long this process needs for
    it.
    """

    def __init__(self, rules: Rules) -> None:
        self.nodes = [Node(index) for index in range(1, rules.max_nodes)]
        self.jobs: dict[Node, JobState] = {}
        self.now_s, self._rules = 0.0, rules

    def connect(self, port: int, meter: Meter) -> None:
        self._store = CountingStore(port, meter)
        self._mailboxes: dict[Node, Mailbox] = {}

    def until(self, is_reached: Callable[[], bool]) -> None:
        deadline_s, poll_s = time.monotonic() + TIMEOUT_S, poll_interval_s(self._rules)
        while not is_reached():
            began_s = time.monotonic()
            assert began_s < deadline_s, self.jobs[self.nodes[0]].reason
            self.now_s += poll_s
            for node in self.nodes:
                self._poll(node)
            time.sleep(max(0.0, began_s + poll_s - time.monotonic()))

    def until_round(self, number: int) -> None:
        self.until(
            lambda: all(
                (one.node.round, one.node.status) == (number, "running") for one in self.nodes
            )
        )

    def lose(self, positions: range) -> None:
        """Replace launchers. All other workers fail, because their peers are gone."""
        for position, node in enumerate(self.nodes):
            if position not in positions:
                node.fail()
                continue
            # It stands for the reset of its connection.
            self._mailboxes.pop(node).send(replace(node.node, status="left"))
            self.nodes[position] = Node(node.node.index)

    def _poll(self, node: Node) -> None:
        if node not in self._mailboxes:
            self._mailboxes[node] = Mailbox(self._store, signer_of(node.node.id), node.node.id)
        mailbox = self._mailboxes[node]
        job = mailbox.job()
        if job is not None and job is not self.jobs.get(node):
            self.jobs[node] = job
            node.obey(job, mailbox.seat(job))
        mailbox.send(replace(node.node, beat=int(self.now_s / self._rules.beat_s)))


class SlowTimeouts(Timeouts):
    """One process plays all launchers in turn, so none may count as silent."""

    @property
    def suspect_s(self) -> float:
        return TIMEOUT_S


def measure(num_nodes: int) -> dict[str, dict[str, float]]:
    """Return the leader's costs by event. For "lost leader" they are its successor's."""
    rules = Rules(
        min_nodes=num_nodes, max_nodes=num_nodes, has_spares=True, timeouts=SlowTimeouts(TIMEOUT_S)
    )
    followers = Followers(rules)
    with leader_process(rules) as (pipe, process):
        meter = Meter(process.pid)
        with meter.event("start-up"):
            pipe.send((Node(0).node, None))
            followers.connect(pipe.recv(), meter)
            followers.until_round(0)
        with meter.event("training", rate_of=lambda: followers.now_s):
            end_s = followers.now_s + max(1, 2 * rules.beat_s)
            followers.until(lambda: followers.now_s >= end_s)
        for number, (name, lost) in enumerate((("lost node", 1), ("lost rack", NODES_PER_RACK)), 1):
            with meter.event(name):
                followers.lose(range(NODES_PER_RACK, NODES_PER_RACK + lost))
                followers.until_round(number)
    with leader_process(rules) as (pipe, process):
        successor, deputy = Meter(process.pid), followers.nodes[0]
        with successor.event("lost leader"):
            followers.lose(range(0))
            followers.nodes[0] = Node(0)  # the lost leader's replacement
            pipe.send((deputy.node, followers.jobs[deputy]))
            followers.connect(pipe.recv(), successor)
            followers.until_round(3)
    return meter.results | successor.results
