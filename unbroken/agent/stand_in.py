"""Commit one last checkpoint in place of a lost coordinator.

If a job stops after it has lost the node of rank 0, no new coordinator saves the snapshots in the
other nodes' memory. The first follower to put its address into the run folder then becomes the
*stand-in*, and all followers connect to it, including its own node (`last_commit.py`). They write
their shares as for any checkpoint. The lost node's share is written from its peer copy.
"""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from unbroken.agent.folder import RunFolder
from unbroken.agent.inventories import Inventories
from unbroken.agent.network import ListeningSocket
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.peer_copy import complete_set
from unbroken.agent.peer_messages import Directive, Done, Inventory, ToFollower
from unbroken.agent.persist import PersistJob, persist
from unbroken.agent.receipts import ReceiptBox
from unbroken.agent.service import SHORT_TICK_S
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.core.errors import SaveFailed
from unbroken.core.journal.records import LogState
from unbroken.core.limits import HEARTBEAT_S
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.store.logs.lease import LeaseRecord
from unbroken.store.logs.log import newest_generation

GATHER_S = 10.0
"""How long the stand-in waits for the other nodes, whose launchers stop at the same time."""

_Parts = dict[SnapshotPart, str]
"""The nodes' parts that make up one snapshot, each with the agent that holds it."""


class StandIn:
    """Acts as the coordinator of the followers that connect to `socket`. Use it from one thread."""

    def __init__(self, folder: RunFolder, socket: ListeningSocket, memory: NodeMemory) -> None:
        self._folder = folder
        self._socket = socket
        self._memory = memory
        self._clock = folder.clock
        self._inventories = Inventories()
        self._receipts = ReceiptBox()
        self._directed_s = self._clock.monotonic()

    def commit(self, expired: LeaseRecord) -> int:
        """Commit the newest snapshot that the followers have completely, and return its step.

        `expired` is the lost coordinator's lease, which the caller has watched expire. It is taken
        over only once a snapshot is complete, because a single node may be leaving a job that goes
        on. Raises OSError or UnbrokenError if nothing was committed.
        """
        complete, folder = self._gather(), self._folder
        if not complete:
            raise SaveFailed("the remaining nodes have no complete snapshot")
        try:
            folder.take_over(expired)
            repository, journal = folder.repository, folder.take_over_journal()
            usable = unstored(complete, repository.log.state)
            newest = max((one for one in usable if one.step <= journal.last_applied), default=None)
            if newest is None:
                raise SaveFailed("the journal has no step of a complete snapshot to commit")
            # The cut has no local slots, because this node too writes its share as a follower.
            job = PersistJob(
                newest.cut(()), repository, journal, self._memory, complete[newest], self._receipts
            )
            with ThreadPoolExecutor(1, "persist") as thread:
                result = thread.submit(persist, job, folder, NodeWriter.of(repository))
                while not result.done():
                    self._turn()
            result.result()
            return newest.step
        finally:
            folder.close()

    def _gather(self) -> dict[SnapshotId, _Parts]:
        """Return the complete snapshots, once all other nodes have connected or the time is up."""
        deadline_s = self._clock.monotonic() + GATHER_S
        while True:
            self._turn()
            complete = {
                one: parts for one in self._inventories.snapshots if (parts := self._parts(one))
            }
            # Only the lost node, which had rank 0, should need a peer copy. If a copy stands in for
            # another node, that node may still connect.
            has_all = any(
                all(0 in part.ranks for part in parts if part.is_copy)
                for parts in complete.values()
            )
            if has_all or self._clock.monotonic() > deadline_s:
                return complete

    def _parts(self, snapshot: SnapshotId) -> _Parts:
        remote = self._inventories.snapshots[snapshot]
        if remote.num_ranks < snapshot.world_size:
            return {}
        found = {part: agent for agent, parts in remote.parts.items() for part in parts}
        return {part: found[part] for part in complete_set(found, snapshot.world_size)}

    def _turn(self) -> None:
        self._clock.sleep(SHORT_TICK_S)
        for agent, message in self._socket.receive():
            if isinstance(message, Inventory):
                self._inventories.put(agent, message)
            elif isinstance(message, Done):
                self._receipts.put(agent, message)
        for agent, task in self._receipts.take_requests():
            self._send(agent, task)
        if self._clock.monotonic() - self._directed_s >= HEARTBEAT_S:
            self._directed_s = self._clock.monotonic()
            # As a coordinator's heartbeat does, this tells the followers to keep their snapshots
            # and that a save is in progress.
            directive = Directive(hold=frozenset(self._inventories.snapshots), phase="draining")
            for agent in list(self._inventories.by_agent):
                self._send(agent, directive)

    def _send(self, agent: str, message: ToFollower) -> None:
        """Send a message. If that fails, the agent's node counts as lost."""
        if not self._socket.send(agent, message):
            self._inventories.pop(agent)
            self._receipts.fail(agent, "another node was lost")


def unstored(snapshots: Iterable[SnapshotId], log: LogState) -> list[SnapshotId]:
    """Return the snapshots of the newest generation that are ahead of its checkpoints."""
    generation = newest_generation(log)
    if generation is None:
        return []
    stored = (commit.step for commit in log.commits if commit.generation == generation.number)
    step = max(stored, default=generation.base_step)
    return [one for one in snapshots if one.generation == generation.number and one.step > step]
