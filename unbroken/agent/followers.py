"""The coordinator's connections to the agents of the other nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from unbroken.agent.cluster_table import LOCAL
from unbroken.agent.hang import Activity, overall
from unbroken.agent.peer_copy import divert
from unbroken.agent.peer_messages import Deliver, Directive, Done, Inventory, Left, ToFollower
from unbroken.agent.registry import SnapshotRegistry
from unbroken.agent.server import Server
from unbroken.core import messages as m
from unbroken.core.limits import HEARTBEAT_S
from unbroken.core.ports import Clock
from unbroken.health.network.routes import Routes

if TYPE_CHECKING:
    from unbroken.agent.network import CoordinatorSocket

GATHER_S = 50e-6
"""The wait for further messages, for each follower. Acting on them visits every node, so a larger job needs larger batches."""


class Followers:
    """Feeds the followers' inventories and receipts to the registry, and sends them its decisions. A single node opens no port."""

    def __init__(self, server: Server, registry: SnapshotRegistry, clock: Clock) -> None:
        self._server = server
        self._registry = registry
        self._clock = clock
        self._inventories = registry.table.inventories
        self._socket: CoordinatorSocket | None = None
        self._unreachable: set[str] = set()
        self._routes: Callable[[], Routes] = Routes
        self._published: object = None
        self._published_s = 0.0

    @property
    def ranks(self) -> list[int]:
        """The workers that are connected to a follower."""
        return [rank for inventory in self._inventories.values() for rank in inventory.ranks]

    @property
    def hosts(self) -> list[str]:
        """The followers' host names, in rank order."""
        return [inventory.host for inventory in sorted(self._inventories.values(), key=lambda inventory: inventory.ranks)]

    @property
    def names(self) -> list[str]:
        """The names of the followers' nodes, in the order of `hosts`."""
        return [one.name or one.host for one in sorted(self._inventories.values(), key=lambda inventory: inventory.ranks)]

    @property
    def activity(self) -> Activity:
        return overall(inventory.activity for inventory in self._inventories.values())

    @property
    def has_input(self) -> bool:
        return self._socket is not None and (self._socket.has_input or bool(self._unreachable))

    def listen(self, directory: str, lineage: str, host: str) -> m.Join:
        """Open the port if necessary, and return the invitation for the followers."""
        from unbroken.agent.network import CoordinatorSocket

        if self._socket is None or self._socket.host != host or not self._socket.secret_path.exists():
            self.close()
            self._socket = CoordinatorSocket(directory, lineage, host)
            self._server.wake_on(self._socket.fd)
            self._registry.table.memory.serve(self._socket.invitation, self._socket.secret)
        self._routes = partial(Routes.load, directory, lineage, 0)
        return self._socket.invitation

    def retain(self, agents: Collection[str]) -> None:
        """Forget the followers that are not part of the job that is starting."""
        for agent in self._inventories.keys() - agents:
            self._forget(agent)
            self._registry.settle()

    def receive(self) -> Iterator[Left | m.Ready | m.Refuse | m.Journal]:
        """Take in inventories and receipts, and yield the messages of remote workers. A lost node yields `Left` for each rank."""
        if self._socket is None or not self.has_input:
            return
        self._clock.sleep(GATHER_S * len(self._inventories))
        announced = set()
        for agent, message in self._socket.receive():
            if isinstance(message, Inventory):
                self._inventories[agent] = message
                self._unreachable.discard(agent)
            elif isinstance(message, Done):
                self._registry.receipts.put(agent, message)
            elif isinstance(message, m.Ready) and agent in self._inventories:
                if (snapshot := replace(message, rank=0, slot=0)) not in announced:  # one rank's announcement stands for all
                    announced.add(snapshot)
                    yield message
            elif agent in self._inventories:
                yield message
        while self._unreachable:
            lost = self._forget(self._unreachable.pop())
            yield from (Left(self._registry.generation, rank, f"the agent on {lost.name or lost.host} was lost") for rank in lost.ranks)
        self._registry.settle()

    def tell(self, message: m.Committed | m.Failed | m.DamageFound | m.Verdict, rank: int | None = None) -> None:
        """Send to one remote worker, or to all of them."""
        for agent, inventory in self._inventories.items():
            if rank is None or rank in inventory.ranks:
                self._send(agent, Deliver(message, rank))

    def publish(self, own: Activity) -> None:
        """Send new tasks and copy orders, and the directive if it has changed or is due. A failed send reveals a lost node."""
        registry, now_s = self._registry, self._clock.monotonic()
        for agent, request in registry.receipts.take_requests():
            self._send(agent, request)
        if orders := registry.copy_orders():
            routes = self._routes()
            for agent, order in divert(orders, routes.avoided):
                if agent == LOCAL:
                    registry.table.memory.start_copy(order, routes)
                else:
                    self._send(agent, order)
        state = (registry.table.to_hold, registry.phase, registry.generation, set(self._inventories))
        if not self._inventories or (state == self._published and now_s - self._published_s < HEARTBEAT_S):
            return
        self._published, self._published_s = state, now_s
        activities = Counter([own, *(inventory.activity for inventory in self._inventories.values())])
        phase, facts = registry.phase, registry.facts()
        for agent, inventory in self._inventories.items():
            others = overall(activities - Counter([inventory.activity]))
            self._send(agent, Directive(hold=registry.table.to_hold, activity=others, phase=phase, facts=facts))

    def close(self) -> None:
        """Close the port and remove the secret."""
        if self._socket is not None:
            self._server.ignore(self._socket.fd)
            self._socket.close()
            self._socket = None

    def _send(self, agent: str, message: ToFollower) -> None:
        if agent not in self._inventories or self._socket is None or not self._socket.send(agent, message):
            self._unreachable.add(agent)

    def _forget(self, agent: str) -> Inventory:
        inventory = self._inventories.pop(agent, Inventory(host="another node"))
        self._registry.receipts.fail(agent, f"the agent on {inventory.name or inventory.host} was lost")
        return inventory
