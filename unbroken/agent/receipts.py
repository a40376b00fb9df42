"""Write one node's share of a checkpoint, and pass the receipts of all nodes to the coordinator.

The coordinator sends two requests to each node. `Prepare` is answered with the shapes that the node
holds and digests of its replicas. `Write` is answered, once the share is durable, with a receipt
that names its manifest. Neither answer contains tensors.
"""

from __future__ import annotations

import itertools
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.peer_messages import Done, Prepare, Report, Task
from unbroken.agent.write_gate import OUTAGES
from unbroken.checkpoint.node_state import NodeState
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.core.codec.finite import poison
from unbroken.core.errors import SaveFailed, UnbrokenError, Unsound, describe
from unbroken.core.host.hosts import own_node_name
from unbroken.core.interpreter.garbage import without_collections
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.tensors.ownership import ShardMap
from unbroken.snapshot.memory_source import Diverged, Key, MemorySource, first_few
from unbroken.snapshot.node_snapshot import Verifier
from unbroken.store.packs.layout import is_large
from unbroken.store.packs.parts import Part


@without_collections()
def run_task(task: Task, memory: NodeMemory, writer: NodeWriter) -> Report:
    """Answer a request for one part of a snapshot.

    Raises Unsound for non-finite values, else UnbrokenError or OSError.
    """
    near, request = task.near or dict(enumerate(task.parts)), task.request
    source = memory.source(task.id, near[task.node].ranks[0])
    if isinstance(request, Prepare):
        with memory.peers(task.id, task.parts) as peers:
            fingerprints = fingerprints_of(
                source, memory.layouts.shard_map(task.parts, peers, source.layout())
            )
        return Report(holdings=node_state(source).holdings(), fingerprints=fingerprints)
    position = {node: number for number, node in enumerate(near)}
    with memory.peers(task.id, tuple(near.values())) as peers:
        receipt = writer.write(
            request.ticket,
            task.node,
            node_state(source),
            fetch=lambda node, regions: peers[position[node]].read_many(
                [Key(*region) for region in regions]
            ),
            look=None if request.allow_nonfinite else poison,
            is_intact=source.is_intact,
            pace=lambda: memory.gate.wait(task.id),
        )
    require_intact(source)
    if writer.altered is None:
        return Report(receipt=receipt)
    step, pointers = writer.altered
    return Report(
        receipt=receipt,
        altered=(
            f"the snapshot of step {step} no longer matches its checkpoint: {first_few(pointers)}"
        ),
    )


def report_of(task: Task, memory: NodeMemory, writer: NodeWriter) -> Report:
    """Like `run_task`, but return an error as a report.

    A failed save must not end the agent (I9).
    """
    try:
        return run_task(task, memory, writer)
    except Unsound as error:
        return Report(error=first_few(error.faults), is_poisoned=True)
    except Exception as error:  # noqa: BLE001
        if not isinstance(error, (OSError, UnbrokenError)):
            traceback.print_exc()
        return Report(
            error=f"node {task.node} ({own_node_name()}): {describe(error)}",
            is_diverged=isinstance(error, Diverged),
            is_outage=isinstance(error, OUTAGES),
        )


def node_state(source: MemorySource) -> NodeState:
    """Return a part of a snapshot as the writer's input.

    A piece is verified in the pass that scans and hashes it.
    """
    parts: dict[int | None, list[Part]] = {rank: [] for rank in (None, *source.ranks)}
    for key, staged in source.staged.items():
        if is_large(len(staged.data)):
            verifier = Verifier(staged)
            part = Part(staged.piece, staged.data, verifier.finish, verifier.advance)
        else:  # it is read at once
            part = Part(staged.piece, staged.data, staged.verify)
        parts[key.rank].append(part)
    return NodeState(parts[None], {rank: parts[rank] for rank in source.ranks})


def fingerprints_of(source: MemorySource, shards: ShardMap) -> dict[str, str]:
    """Return one digest for each set of nodes with which this part shares replicas."""
    return shards.fingerprints(
        {key[:2]: one.fingerprint.hex() for key, one in source.staged.items() if key.rank is None}
    )


def require_intact(source: MemorySource) -> None:
    """Raise SaveFailed if the slots were reused."""
    if not source.is_intact():
        raise SaveFailed(
            "the snapshot was discarded while it was being written, because the job resumed from "
            "another step"
        )


class ReceiptBox:
    """Passes one round of tasks at a time from the persist thread to the event loop, and the
    reports back.
    """

    def __init__(self, wake: Callable[[], None] = lambda: None) -> None:
        self._wake = wake
        self._changed = threading.Condition()
        self._rounds = itertools.count()
        self._round = -1
        self._unsent: list[tuple[str, Task]] = []
        self._awaited: dict[int, str] = {}
        self._nodes_of: dict[str, list[int]] = {}
        self._reports: dict[int, Report] = {}

    def send(self, tasks: Sequence[tuple[str, Task]]) -> None:
        """Start a round. Each task comes with the id of its follower."""
        with self._changed:
            self._round = next(self._rounds)
            self._reports = {}
            self._awaited = {task.node: agent for agent, task in tasks}
            self._nodes_of = {}
            for agent, task in tasks:
                self._nodes_of.setdefault(agent, []).append(task.node)
            self._unsent = [(agent, replace(task, round=self._round)) for agent, task in tasks]
        if tasks:
            self._wake()

    def wait(self) -> Mapping[int, Report]:
        """Return the round's reports by node.

        A lost or silent follower gets a report with an error.
        """
        with self._changed:
            self._changed.wait_for(lambda: not self._awaited, PERSIST_TIMEOUT_S)
            late = {
                node: Report(error=f"node {node} sent no receipt within {PERSIST_TIMEOUT_S:g} s")
                for node in self._awaited
            }
            return self._reports | late

    def take_requests(self) -> list[tuple[str, Task]]:
        """Return the tasks to send, each with its follower."""
        with self._changed:
            unsent = self._unsent
            self._unsent = []
            return unsent

    def put(self, agent: str, done: Done) -> None:
        """Accept a report. A late answer to an earlier round is dropped."""
        with self._changed:
            if done.round == self._round and self._awaited.get(done.node) == agent:
                del self._awaited[done.node]
                self._reports[done.node] = done.report
                if not self._awaited:
                    self._changed.notify()

    def fail(self, agent: str, why: str) -> None:
        """Fail the tasks that wait for this follower."""
        with self._changed:
            for node in self._nodes_of.get(agent, ()):
                self.put(agent, Done(self._round, node, Report(error=why)))
