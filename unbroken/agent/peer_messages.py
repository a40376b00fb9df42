"""Messages between the coordinator and the followers, the agents of the other nodes.

`Inventory` and `Directive` each carry the sender's whole state, so the newest one is enough. No
message is sent per step, and none carries tensors: agents read those from each other with
`snapshot.transfer`.

A *part* of a snapshot is that of one node's ranks. A node's *share* of a checkpoint is what it must
write: its own shards, and some of the replicated pieces.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import Struct

from unbroken.agent.hang import Alarm, Stall
from unbroken.checkpoint.protocol import Holdings, Receipt, Ticket
from unbroken.core.journal.records import EventRecord
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.limits import HEARTBEAT_S
from unbroken.core.protocol.messages import (
    Committed,
    DamageFound,
    Failed,
    Journal,
    LocalSearch,
    Ready,
    Refuse,
    SnapshotPart,
    Verdict,
)
from unbroken.snapshot.slot_table import SnapshotId


class LocalSnapshot(Struct, frozen=True, gc=False):
    """The parts of a snapshot on one node, its own first.

    `held` slots are protected from overwriting.
    """

    id: SnapshotId
    parts: tuple[SnapshotPart, ...]
    held: bool
    is_copy_done: bool = False


class KeepLocal(Struct, frozen=True):
    """Write a snapshot, whose generation has this `nonce`, to the local disk."""

    id: SnapshotId
    nonce: str


class LocalState(Struct, frozen=True, omit_defaults=True):
    """What a node has done with its local disk.

    Attributes:
        done: The last snapshot that it has written, or has failed to.
        rest_s: The pause that its disk needs after that.
        has_failed: It could not write `done`.
        searched: The last search that it has answered.
        offered: The last snapshots that it has found.
    """

    done: SnapshotId | None = None
    rest_s: float = 0.0
    searched: LocalSearch | None = None
    offered: tuple[SnapshotId, ...] = ()
    has_failed: bool = False


class Inventory(Struct, frozen=True, kw_only=True, tag="inventory"):
    """A follower's state, sent to the coordinator when it changes.

    Attributes:
        ranks: The follower's connected workers.
        not_rescued: Why its last rescue failed. It is repeated here for a new coordinator, because
            the lost one may not have journalled it.
        interrupted: The event with its ranks' results of an interrupted step, by generation. It is
            repeated for the same reason.
        heard: The `number` of the last `Deliver` that it has received. Set only on a connection
            that the follower has reopened by itself.
    """

    host: str
    name: str = ""
    ranks: tuple[int, ...] = ()
    snapshots: tuple[LocalSnapshot, ...] = ()
    stall: Stall | None = None
    not_rescued: str = ""
    interrupted: dict[int, EventRecord] = {}
    local: LocalState = LocalState()
    heard: int | None = None


class Directive(Struct, frozen=True, kw_only=True, tag="directive"):
    """The coordinator's state, sent when it changes and as a heartbeat.

    `hold` names the snapshots to protect, and `cancelled` one that must not be written any further.
    `in_transit` is the one that is held only for its peer copies. `alarm` is for the watchdogs.
    `phase` and `facts` answer the workers' `Status`.
    `has_unstored` is set while the newest snapshot would be lost without the nodes' memory.
    The next directive is due within `heartbeat_s`.
    """

    hold: frozenset[SnapshotId] = frozenset()
    in_transit: SnapshotId | None = None
    cancelled: SnapshotId | None = None
    keep_local: KeepLocal | None = None
    alarm: Alarm | None = None
    phase: str = "idle"
    has_unstored: bool = False
    heartbeat_s: float = HEARTBEAT_S
    facts: dict[str, Any] = msgspec.field(default_factory=dict)


class Prepare(Struct, frozen=True, tag="prepare"):
    """Report what a part of the snapshot holds."""


class Write(Struct, frozen=True, tag="write"):
    """Write a part's share of the checkpoint."""

    ticket: Ticket
    allow_nonfinite: bool


class Task(Struct, frozen=True, tag="task"):
    """A request about one node's part of a snapshot.

    A node that holds the copy of a lost node gets the tasks of both.

    Attributes:
        parts: All parts or, if there is a `near`, only representatives of their layouts (see
            `agent.directory`).
        near: The node's own part and those that it may read from, by node.
    """

    request: Prepare | Write
    id: SnapshotId
    parts: tuple[SnapshotPart, ...]
    node: int
    round: int = 0
    near: dict[int, SnapshotPart] = msgspec.field(default_factory=dict)


class Report(Struct, frozen=True, kw_only=True):
    """The result of a task.

    Attributes:
        holdings: For `Prepare`: the part's pieces, and the boxes (index ranges) of its shards.
        fingerprints: For `Prepare`: a digest for each set of nodes with which it shares replicas.
        receipt: For `Write`: the confirmation that the share is durable, which names its manifest.
        altered: A warning that the previous snapshot changed in memory after its commit.
        error: Why the task failed.
        is_poisoned: `error` names pieces with non-finite values.
        is_diverged: `error` names pieces whose replicas differ.
        is_outage: `error` comes from the storage.
    """

    holdings: Holdings | None = None
    fingerprints: dict[str, str] = msgspec.field(default_factory=dict)
    receipt: Receipt | None = None
    altered: str = ""
    error: str = ""
    is_poisoned: bool = False
    is_diverged: bool = False
    is_outage: bool = False


class Done(Struct, frozen=True, tag="done"):
    """A follower's answer to a `Task`."""

    round: int
    node: int
    report: Report


class CopyPart(Struct, frozen=True, tag="copy"):
    """Keep a copy of `(*parts, *ends)[source]` of a snapshot. The inventory reports the result.

    If `parts` are only representatives (see `agent.directory`), `ends` has the part to copy and the
    receiver's own.

    `total` is the number of orders that the node gets for this snapshot. With 0 it copies nothing,
    because another node does. Its copies from before `keeps_from` make room for this one.
    """

    id: SnapshotId
    parts: tuple[SnapshotPart, ...]
    source: int
    bytes_per_s: float
    total: int = 1
    ends: tuple[SnapshotPart, ...] = ()
    keeps_from: StepPoint = StepPoint(0)


class Left(Struct, frozen=True, tag="left"):
    """A follower's worker has disconnected, or is exiting with the error `why`."""

    generation: int
    rank: int
    why: str


class Relay(Struct, frozen=True, tag="relay"):
    """What a follower's workers have said or done, in order."""

    messages: tuple[Left | Ready | Refuse, ...]


class Deliver(Struct, frozen=True, tag="deliver"):
    """Tells a follower to pass a message on to some of its workers, or to all if `ranks` is None.

    Messages to all workers are numbered, so that missed ones can be resent after a reconnection.
    """

    message: Committed | Failed | DamageFound | Verdict
    ranks: tuple[int, ...] | None = None
    number: int = 0


ToCoordinator = Inventory | Done | Relay | Journal
ToFollower = Directive | Task | CopyPart | Deliver
