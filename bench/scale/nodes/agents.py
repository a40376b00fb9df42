"""The real coordinator, in a process of its own, with simulated followers.

Node 0 has real slots with a tiny state of its own. The other nodes report the layout of a 70B
model, but move none of its bytes. Each writes a real manifest and pack for its ranks' random state,
into a folder in memory.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import zmq
from msgspec.structs import replace

from bench.scale.nodes.meter import NODES_PER_RACK, RANKS_PER_NODE, TIMEOUT_S, Meter
from bench.scale.nodes.model import NODES_PER_REPLICA, shard_of, shares
from bench.scale.nodes.multiplex import LOST, unlimited_socket
from tests.rigs.fake_trainer import FakeRank, open_run, prepared_agent, run_folder, status
from unbroken.agent.channel import encode
from unbroken.agent.followers import HEARTBEATS_PER_S
from unbroken.agent.network import connect
from unbroken.agent.outbox import Outbox
from unbroken.agent.peer_messages import (
    CopyPart,
    Directive,
    Done,
    Inventory,
    Left,
    LocalSnapshot,
    Prepare,
    Report,
    Task,
    ToFollower,
)
from unbroken.agent.repeats import Repeats
from unbroken.agent.secret import read_secret
from unbroken.checkpoint.node_state import NodeState
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.checkpoint.placement import Placement
from unbroken.core.journal.records import Keep, Piece
from unbroken.core.limits import MAX_DESCRIPTION_CHARS
from unbroken.core.ports import SystemClock
from unbroken.core.protocol import messages as m
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.snapshot.transfer import SnapshotServer
from unbroken.store.packs.parts import Part

STEPS_PER_S = 10
RULES = m.Rules(peer_bytes_per_s=1e9, keep=Keep(newest=1))
NO_PLACEMENT = Placement((), ()).encode()
RANDOM_STATE = Piece(pointer="/rng", dtype="uint8", shape=(64,), scope="rank")

_decode = msgspec.msgpack.Decoder(ToFollower).decode


class Follower:
    """Sends the messages that a real follower would."""

    def __init__(self, job: Job, index: int) -> None:
        self.id, self.index, self._job = secrets.token_hex(16), index, job
        self.ranks = self.connected = tuple(
            range(index * RANKS_PER_NODE, (index + 1) * RANKS_PER_NODE)
        )
        self.route = f"{self.id}/{0:012d}".encode()
        self._host = f"node-{index}.cluster.example"
        self._snapshots: list[LocalSnapshot] = []
        self._sent, self._received = Repeats(), Repeats()

    def report(self) -> None:
        self._send(
            Inventory(host=self._host, ranks=self.connected, snapshots=tuple(self._snapshots))
        )

    def relay(self, messages: Iterable[Left | m.Ready | m.Refuse]) -> None:
        outbox = Outbox()
        for message in messages:
            outbox.add(message, self._job.world_size, 0.0)
        self._send(outbox.take())

    def snapshot(self, name: SnapshotId) -> None:
        server, rack = self._job.server, f"rack-{self.index // NODES_PER_RACK}"
        layout = f"{self.index % NODES_PER_REPLICA:016x}"
        part = m.SnapshotPart(
            ranks=self.ranks, domain=rack, host=server.host, port=server.port, layout_id=layout
        )
        self._snapshots = [LocalSnapshot(name, (part,), held=False), *self._snapshots[:1]]
        self.report()
        self.relay(
            m.Ready(generation=name.generation, step=name.step, rank=rank, slot=0)
            for rank in self.ranks
        )

    def hear(self, message: ToFollower) -> None:
        message = self._received.complete(message)
        if isinstance(message, Directive):
            snapshots = [replace(one, held=one.id in message.hold) for one in self._snapshots]
            if snapshots != self._snapshots:
                self._snapshots = snapshots
                self.report()
        elif isinstance(message, CopyPart):
            newest, source = self._snapshots[0], (*message.parts, *message.ends)[message.source]
            self._snapshots[0] = replace(
                newest,
                parts=(*newest.parts, replace(source, is_copy=True, layout_id="")),
                is_copy_done=True,
            )
            self.report()
        elif isinstance(message, Task):
            self._send(Done(message.round, message.node, self._run(message)))
        else:
            self._job.told.append(message.message)

    def _run(self, task: Task) -> Report:
        position = task.node % NODES_PER_REPLICA
        if isinstance(task.request, Prepare):
            return Report(
                holdings=shard_of(position).holdings,
                fingerprints={f"{position:016x}": "0" * 64, "f" * 16: "0" * 64},
            )
        ticket = task.request.ticket
        state = NodeState(
            [],
            {
                rank: [Part(RANDOM_STATE, memoryview(secrets.token_bytes(64)))]
                for rank in self.ranks
            },
        )
        receipt = self._job.writer.write(replace(ticket, placement=NO_PLACEMENT), task.node, state)
        share = shares(ticket.placement)[task.node]
        return Report(
            receipt=replace(receipt, pieces=tuple(share.pieces), leaves=tuple(share.leaves))
        )

    def _send(self, message: object) -> None:
        raw = msgspec.msgpack.encode(self._sent.shorten(message))
        self._job.meter.count(len(raw), is_sent=False)
        self._job.socket.send_multipart([self.route, raw])


def _source(snapshot: SnapshotId, rank: int) -> Any:
    """Give node 0 the layout of a node, and nothing to copy."""
    return SimpleNamespace(
        layout=lambda: shard_of(rank // RANKS_PER_NODE % NODES_PER_REPLICA).layout,
        entries=lambda rank: [],
    )


class Job:
    """The workers of node 0, and all followers.

    `told` has what the followers' workers were told.
    """

    def __init__(
        self, directory: str, num_nodes: int, meter: Meter, stack: contextlib.ExitStack
    ) -> None:
        self.meter, self.world_size = meter, num_nodes * RANKS_PER_NODE
        self.told: list[object] = []
        self.socket = stack.enter_context(unlimited_socket(zmq.Context.instance(), zmq.DEALER))
        self._directory, self._stack = directory, stack
        self._nodes = {index: Follower(self, index) for index in range(1, num_nodes)}
        self._routes: dict[bytes, Follower] = {}
        self._workers: list[FakeRank] = []
        self._step = 0

    def start(self) -> m.Plan:
        """Start all workers, and open a generation."""
        self._workers = [
            FakeRank(self._directory, rank, self.world_size) for rank in range(RANKS_PER_NODE)
        ]
        for worker in self._workers:
            worker.hello(keeper_pid=os.getpid())
        first, followers = self._workers[0], tuple(node.id for node in self._nodes.values())
        more, begin = m.Begin(
            world_size=self.world_size, resume="auto", rules=RULES, followers=followers
        ).in_packets()
        for message in (*more, begin):
            self.meter.count(len(encode(message)), is_sent=False)
            first.send(message)
        plan = first.expect(m.Plan)
        invitation = first.ask(m.Listen(host="localhost"), m.Join)
        if not self._routes:
            secret = read_secret(self._directory, invitation.secret_file, SystemClock())
            connect(self.socket, invitation.host, invitation.port, secret)
            self.server = self._stack.enter_context(
                contextlib.closing(SnapshotServer("localhost", secret, _source))
            )
        self._routes = {node.route: node for node in self._nodes.values()}
        for node in self._nodes.values():
            node.connected = node.ranks
            node.report()
        first.open(plan)
        # This writer never sees a commit, or each node would look through the manifests of all for
        # its own.
        if not plan.step:
            self.writer = NodeWriter.of(open_run(self._directory))
        self._step = plan.step
        for worker in self._workers:
            worker.generation = plan.generation
            worker.need_slots()
        self._until_status(lambda reply: reply.facts["workers"] == self.world_size)
        return plan

    def train(self, seconds: float) -> None:
        """Journal steps without taking a snapshot."""
        for _ in range(round(seconds * STEPS_PER_S)):
            self._step += 1
            self._workers[0].journal(self._step, self._step)
            self._answer_for(1 / STEPS_PER_S)

    def checkpoint(self) -> None:
        """Take a snapshot on all nodes, and wait until all know that it is committed, and the
        previous one is deleted.
        """
        self.train(1 / STEPS_PER_S)
        old = set(Path(self._directory).glob("manifests/**/*.json"))
        for worker in self._workers:
            assert worker.ready(self._step)
        for node in self._nodes.values():
            node.snapshot(
                SnapshotId(self._step, self._workers[0].generation, False, self.world_size)
            )
        assert all(isinstance(message, m.Committed) for message in self._all_told())
        self._until_status(
            lambda reply: reply.phase == "idle" and not any(path.exists() for path in old)
        )

    def vote(self) -> None:
        """Fail a step on all ranks, each with a long reason of its own, and wait for
        the verdict.
        """

        def refusal(rank: int) -> m.Refuse:
            reason = f"rank {rank}: ".ljust(MAX_DESCRIPTION_CHARS, "x")
            return m.Refuse(
                generation=self._workers[0].generation,
                step=self._step + 1,
                attempt=0,
                rank=rank,
                reason=reason,
            )

        for worker in self._workers:
            worker.send(refusal(worker.rank))
        for node in self._nodes.values():
            node.relay(map(refusal, node.ranks))
        assert all(isinstance(message, m.Verdict) and message.retry for message in self._all_told())

    def lose(self, indexes: range) -> None:
        """Lose nodes.

        All other workers exit with an error, and start again from memory with new nodes in their
        place.
        """
        generation = self._workers[0].generation
        for index in indexes:
            route = self._nodes.pop(index).route
            del self._routes[route]
            self.socket.send_multipart([route, LOST])
        for node in self._nodes.values():
            node.relay(
                Left(generation, rank, f"StepLost: rank {rank}: ".ljust(300, "x"))
                for rank in node.ranks
            )
            node.connected = ()
            node.report()
            node.relay(Left(generation, rank, "") for rank in node.ranks)
        for worker in self._workers:
            worker.vanish()
        self._until_status(lambda reply: reply.facts["workers"] <= len(indexes) * RANKS_PER_NODE)
        self._nodes |= {index: Follower(self, index) for index in indexes}
        assert self.start().source == "memory"

    def _all_told(self) -> list[object]:
        deadline_s = time.monotonic() + TIMEOUT_S
        while len(self.told) < len(self._nodes):
            assert time.monotonic() < deadline_s, f"only {len(self.told)} nodes were told"
            self._answer_for(0.05)
        told, self.told = self.told, []
        assert not isinstance(told[0], m.Failed), told[0]
        return told

    def _until_status(self, is_reached: Callable[[m.StatusReply], bool]) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not is_reached(reply := status(self._directory)):
            assert time.monotonic() < deadline_s, reply
            self._answer_for(0.3)
        self.meter.count(len(encode(reply)), is_sent=True)
        self._answer_for(0.1)

    def _answer_for(self, seconds: float) -> None:
        """Answer the coordinator for this long, and then until no message waits."""
        end_s = time.monotonic() + seconds
        while self.socket.poll(max(0, int(1000 * (end_s - time.monotonic())))):
            with contextlib.suppress(zmq.Again):
                while True:
                    route, raw = self.socket.recv_multipart(zmq.NOBLOCK)
                    self.meter.count(len(raw), is_sent=True)
                    if route in self._routes:
                        self._routes[route].hear(_decode(raw))


def measure(num_nodes: int) -> dict[str, dict[str, float]]:
    """Return the coordinator's costs by event."""
    for position in range(NODES_PER_REPLICA):
        shard_of(position)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        directory = stack.enter_context(
            run_folder(folder, stack.enter_context(pytest.MonkeyPatch.context()))
        )
        # The agent's log goes to its standard output, which is for this benchmark's result.
        prepare = (
            "import bench.scale.nodes.multiplex as m; m.install(); os.dup2(os.open(os.devnull, "
            "os.O_WRONLY), 1)"
        )
        meter = Meter(stack.enter_context(prepared_agent(directory, prepare)))
        job = Job(directory, num_nodes, meter, stack)
        with meter.event("start-up"):
            job.start()
        with meter.event("first checkpoint"):
            job.checkpoint()
        with meter.event("between checkpoints", rate_of=time.monotonic):
            job.train(max(1, num_nodes / HEARTBEATS_PER_S))
        with meter.event("retry vote"):
            job.vote()
        with meter.event("lost node"):
            job.lose(range(5, 6))
        with meter.event("checkpoint"):
            job.checkpoint()
        with meter.event("lost rack"):
            job.lose(range(NODES_PER_RACK, 2 * NODES_PER_RACK))
        return meter.results
