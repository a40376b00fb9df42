"""The coordinator's connections to the agents of the other nodes, its *followers*.

Each follower sends an `Inventory` of its workers and snapshots whenever they change. All get the
same `Directive`, which names the snapshots that they must keep, and is repeated as a heartbeat.
Only the tasks of a checkpoint and the orders for peer copies differ from node to node.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, KeysView
from typing import TYPE_CHECKING

from msgspec.structs import replace

from unbroken.agent.cluster_table import LOCAL
from unbroken.agent.hang import Stall
from unbroken.agent.hang_judge import HangJudge
from unbroken.agent.peer_messages import (
    Deliver,
    Directive,
    Done,
    Inventory,
    Left,
    Relay,
    ToFollower,
)
from unbroken.agent.registry import SnapshotRegistry
from unbroken.agent.server import Server
from unbroken.core.limits import HEARTBEAT_S
from unbroken.core.ports import Clock
from unbroken.core.protocol import messages as m
from unbroken.health.network.routes import RecentRoutes, Routes
from unbroken.snapshot.slot_table import SnapshotId

if TYPE_CHECKING:
    from unbroken.agent.network import CoordinatorSocket

GATHER_S = 10e-6
"""How long the coordinator waits for further messages before it reads, per follower.

Acting on them may visit every node, so a larger job needs larger batches.
"""

HEARTBEATS_PER_S = 1000
"""With more followers than this, each gets the unchanged directive less often than once
a second.
"""

MAX_REPEATED = 64
"""How many broadcasts, such as `Committed`, are kept to be resent to a follower that reconnects."""


class Followers:
    """Feeds the followers' inventories and receipts to the registry, and sends them its decisions.

    The coordinator calls `listen` when a job has several nodes, and `receive` and `publish` from
    its event loop. A single node opens no port.
    """

    def __init__(self, server: Server, registry: SnapshotRegistry, clock: Clock) -> None:
        self._server = server
        self._registry = registry
        self._clock = clock
        self._inventories = registry.table.inventories
        self._socket: CoordinatorSocket | None = None
        self._unreachable: set[str] = set()
        self._connections: dict[str, bytes] = {}
        self._routes: Callable[[], Routes] = Routes
        self._nodes: list[Inventory] = []
        self._nodes_version = -1
        self._newcomers: set[str] = set()
        self._retained: Collection[str] = ()
        self._told: deque[Deliver] = deque(maxlen=MAX_REPEATED)
        self._num_told = 0
        self._has_returns = False
        self._published: object = None
        self._published_s = 0.0

    @property
    def ranks(self) -> KeysView[int]:
        """A live view of the workers that are connected to a follower."""
        return self._inventories.agent_of.keys()

    @property
    def nodes(self) -> list[Inventory]:
        """An inventory of each follower, in rank order. Only the names and ranks are up to date."""
        inventories = self._inventories
        if self._nodes_version != inventories.nodes_version:
            self._nodes_version = inventories.nodes_version
            self._nodes = sorted(
                inventories.by_agent.values(), key=lambda inventory: inventory.ranks
            )
        return self._nodes

    @property
    def stalls(self) -> Iterator[Stall | None]:
        """The report of each follower's watchdog."""
        return (inventory.stall for inventory in self._inventories.by_agent.values())

    @property
    def heartbeat_s(self) -> float:
        """The interval of periodic work that visits every node."""
        return max(HEARTBEAT_S, len(self._inventories.by_agent) / HEARTBEATS_PER_S)

    @property
    def has_input(self) -> bool:
        return self._socket is not None and (self._socket.has_input or bool(self._unreachable))

    def listen(self, directory: str, lineage: str, host: str) -> m.Join:
        """Open the port if necessary, and return the invitation for the followers."""
        from unbroken.agent.network import CoordinatorSocket

        if (
            self._socket is None
            or self._socket.host != host
            or not self._socket.secret_path.exists()
        ):
            self.close()
            self._socket = CoordinatorSocket(directory, lineage, host)
            self._server.wake_on(self._socket.fd)
            self._registry.table.memory.serve(self._socket.invitation, self._socket.secret)
        self._routes = RecentRoutes(directory, lineage, 0, self._clock)
        return self._socket.invitation

    def retain(self, agents: Collection[str]) -> None:
        """Forget the followers that are not part of the job that is starting."""
        self._retained = agents
        self._told.clear()
        strangers = self._inventories.by_agent.keys() - agents
        for agent in strangers:
            self._forget(agent)
        if strangers:
            self._registry.settle()

    def receive(self) -> Iterator[Left | m.Ready | m.Refuse | m.Journal]:
        """Take in inventories and receipts, and yield the messages of remote workers.

        A lost node yields `Left` for each rank.

        Call only if `has_input`, and settle the registry afterwards.
        """
        assert self._socket is not None
        known = self._inventories.by_agent
        self._clock.sleep(GATHER_S * len(known))
        for agent, message in self._socket.receive():
            if isinstance(message, Inventory):
                # Ignore a follower that has reconnected by itself but is not in this job. The job
                # has gone on without it, and another node has its ranks.
                if message.heard is None or agent in self._retained:
                    self._greet(agent, self._socket.connection_of(agent), message)
            elif isinstance(message, Done):
                self._registry.receipts.put(agent, message)
            elif agent not in known:
                continue
            elif isinstance(message, Relay):
                yield from message.messages
            else:
                yield message
        while self._unreachable:
            lost = self._forget(self._unreachable.pop())
            yield from (
                Left(
                    self._registry.generation,
                    rank,
                    f"the agent on {lost.name or lost.host} was lost",
                )
                for rank in lost.ranks
            )

    def take_returns(self) -> bool:
        """Return True if a follower has connected again by itself since the last call."""
        has_returns, self._has_returns = self._has_returns, False
        return has_returns

    def tell(
        self,
        message: m.Committed | m.Failed | m.DamageFound | m.Verdict,
        ranks: Iterable[int] | None = None,
    ) -> None:
        """Send to those of `ranks` that are remote, or to all remote workers."""
        if ranks is None:
            self._num_told += 1
            self._told.append(to_all := Deliver(message, number=self._num_told))
            for agent in self._inventories.by_agent:
                self._send(agent, to_all)
            return
        ranks_of: dict[str, list[int]] = {}
        for rank in ranks:
            if (found := self._inventories.agent_of.get(rank)) is not None:
                ranks_of.setdefault(found, []).append(rank)
        for agent, of_agent in ranks_of.items():
            self._send(agent, Deliver(message, tuple(of_agent)))

    def publish(self, judge: HangJudge) -> None:
        """Send new tasks and copy orders, and the directive if it has changed or is due.

        A failed send reveals a lost node.
        """
        registry = self._registry
        for agent, request in registry.receipts.take_requests():
            self._send(agent, request)
        for agent, order in registry.copy_orders(self._routes):
            if agent == LOCAL:
                registry.table.memory.start_copy(order, self._routes())
            else:
                self._send(agent, order)
        if self._inventories.by_agent:
            self._direct(judge)

    def close(self) -> None:
        """Close the port and remove the secret."""
        if self._socket is not None:
            self._server.ignore(self._socket.fd)
            self._socket.close()
            self._socket = None

    def _greet(self, agent: str, connection: bytes, inventory: Inventory) -> None:
        """Record an inventory. On a new connection, resend the missed broadcasts.

        The connections are compared because a follower can reconnect before any send to it has
        failed.
        """
        previous = self._connections.get(agent)
        is_new = previous != connection or agent in self._unreachable
        self._connections[agent] = connection
        self._unreachable.discard(agent)
        self._inventories.put(agent, inventory)
        if is_new and inventory.heard is not None:
            self._has_returns = True
            for missed in self._told:
                if missed.number > inventory.heard:
                    self._send(agent, missed)
        if is_new:
            self._newcomers.add(agent)
            self._registry.receipts.fail(
                agent,
                f"the connection to the agent on {inventory.name or inventory.host} was "
                "interrupted",
            )

    def _direct(self, judge: HangJudge) -> None:
        registry = self._registry
        known = self._inventories.by_agent
        now_s = self._clock.monotonic()
        in_transit = registry.in_transit
        directive = Directive(
            hold=registry.table.to_hold,
            in_transit=None if in_transit is None else SnapshotId.of(in_transit),
            cancelled=registry.table.memory.gate.cancelled,
            keep_local=registry.local.order,
            alarm=judge.alarm,
            phase=registry.phase,
            has_unstored=registry.has_unstored,
            heartbeat_s=self.heartbeat_s,
        )
        state = (directive, registry.generation)
        receivers: Iterable[str] = self._newcomers
        if state != self._published or now_s - self._published_s >= self.heartbeat_s:
            self._published = state
            self._published_s = now_s
            receivers = known
        directive = replace(directive, facts=registry.facts() | judge.facts())
        for agent in receivers:
            self._send(agent, directive)
        self._newcomers.clear()

    def _send(self, agent: str, message: ToFollower) -> None:
        if (
            agent not in self._inventories.by_agent
            or self._socket is None
            or not self._socket.send(agent, message)
        ):
            self._unreachable.add(agent)

    def _forget(self, agent: str) -> Inventory:
        inventory = self._inventories.pop(agent) or Inventory(host="another node")
        self._newcomers.discard(agent)
        self._connections.pop(agent, None)
        self._registry.receipts.fail(
            agent, f"the agent on {inventory.name or inventory.host} was lost"
        )
        return inventory
