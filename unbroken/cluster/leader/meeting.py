"""A launcher's connection to its leader: it publishes its own state, and gets the job's state.

This `Meeting` is unrelated to the ranks' meeting after a step. `JobOfOne` serves a single node, and
`Rendezvous` in `rendezvous.py` serves several.
"""

from __future__ import annotations

import contextlib
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager
from types import SimpleNamespace
from typing import Any

import msgspec
from msgspec.structs import replace

from unbroken.cluster.leader.endpoint import Endpoint
from unbroken.cluster.leader.job_state import JobState, Member, NodeState, members_of
from unbroken.cluster.leader.membership import Membership
from unbroken.cluster.leader.roles import serve
from unbroken.compat.torchrun import LaunchConfig
from unbroken.core.host.hosts import gloo_interface
from unbroken.core.host.interfaces import DEFAULT_GLOO_VARIABLE, GLOO_VARIABLE
from unbroken.core.ports import Clock
from unbroken.core.restarts.restart_policy import Options

_MEMBERS = "unbroken/members"

_NO_STORE = SimpleNamespace(port=-1)
"""Stands in for the workers' store under an attached command, which has no ranks. The leader starts
no round without a port, and a real store would need the import of torch.
"""


class Meeting(ABC):
    """Exchanges this launcher's state for the job's. Other threads may `peek` and `publish`.

    Attributes:
        fds: Become readable when the job's state changes.
    """

    def __init__(self, endpoint: Endpoint, options: Options, clock: Clock) -> None:
        self.endpoint = endpoint
        self.clock = clock
        self.node = replace(endpoint.node, min_workers=options.min_workers)
        self.fds: list[int] = []
        self._options = options
        self._publishing = threading.Lock()
        self._interface: str | None = None

    @property
    def error(self) -> str:
        """Why the leader cannot be reached."""
        return ""

    def open(self) -> None:  # noqa: B027
        """Join the job."""

    def close(self) -> None:  # noqa: B027
        """Leave the job."""

    @abstractmethod
    def job(self) -> JobState | None:
        """Return the job's state, or None while no leader can be reached."""

    @abstractmethod
    def peek(self) -> JobState | None:
        """Return the last state that was received."""

    def publish(self, **changes: Any) -> None:
        """Change fields of this launcher's state."""
        with self._publishing:
            self.node = replace(self.node, **changes)

    def open_store(self) -> Any:
        """Start a store at which workers can meet."""
        if not self.endpoint.has_ranks:
            return _NO_STORE
        return serve(self.node.address or self.endpoint.host, 0, self.endpoint.rules.timeouts)

    def choose_interface(self, job: JobState) -> None:
        """Give Gloo an interface that the other nodes can reach, unless the user has chosen one."""
        if os.environ.get(GLOO_VARIABLE, self._interface) != self._interface:
            return
        self._interface = gloo_interface(job.store[0], job.peer)
        for name in (GLOO_VARIABLE, DEFAULT_GLOO_VARIABLE):
            if self._interface is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = self._interface


class JobOfOne(Meeting):
    """A single node, which is its own leader."""

    def __init__(self, endpoint: Endpoint, options: Options, clock: Clock) -> None:
        super().__init__(endpoint, options, clock)
        self._membership = Membership(self.node, endpoint.rules, options, clock.monotonic())
        self._beat = 0

    def job(self) -> JobState:
        self._beat += 1
        return self._membership.update(
            self.clock.monotonic(), [replace(self.node, beat=self._beat)]
        )

    def peek(self) -> JobState | None:
        return self._membership.job


class ElasticRendezvous(JobOfOne):
    """The meeting for torchrun's rendezvous backends other than c10d and static, such as etcd.

    Each node decides its own restarts, and gets its ranks from TorchElastic's rendezvous.

    Args:
        waiting: The context in which to wait for the other nodes.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        options: Options,
        clock: Clock,
        *,
        config: LaunchConfig,
        waiting: Callable[[], AbstractContextManager[None]],
        say: Callable[[str], None],
    ) -> None:
        from torch.distributed.elastic.rendezvous import RendezvousParameters
        from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

        super().__init__(endpoint, options, clock)
        where = config.rdzv_backend, config.rdzv_endpoint, config.run_id
        parameters = RendezvousParameters(
            *where, config.min_nodes, config.max_nodes, config.local_addr, **config.rdzv_configs
        )
        self._handler = get_rendezvous_handler(parameters)
        self._max_nodes = config.max_nodes
        self._waiting = waiting
        self._say = say
        self._store: Any = None
        self._met = JobState()

    def job(self) -> JobState:
        from torch.distributed.elastic.rendezvous import RendezvousGracefulExitError
        from torch.distributed.elastic.utils.store import barrier

        job = super().job()
        if job.phase == "ended" and not job.exit_code:
            # The other nodes' workers may still use this node's store. As under torchrun, a node
            # that does not come is no error.
            with self._waiting(), contextlib.suppress(Exception):
                barrier(self._store, len(self._met.members), "unbroken/finished")
        if job.phase != "running":
            return job
        if job.round != self._met.round:
            try:
                self._met = self._meet(job)
            except RendezvousGracefulExitError:
                return JobState(phase="ended", reason="another node closed the rendezvous")
        elif (
            self.node.status == "running"
            and not self.node.signal
            and self._handler.num_nodes_waiting() > 0
        ):
            self._say("nodes joined or left")
            return replace(self._met, phase="stopping")
        return self._met

    def peek(self) -> JobState | None:
        return self._met

    def close(self) -> None:
        self._handler.shutdown()

    def _meet(self, job: JobState) -> JobState:
        """Return `job` with the members of all nodes, and the store of the first."""
        with self._waiting():
            self._say(f"waiting for other nodes, at most {self._max_nodes} in all")
            found: Any = self._handler.next_rendezvous()
            self._store = store = found.store
            store.set(f"{_MEMBERS}/{found.rank}", msgspec.json.encode(self.node).decode())
            if found.rank == 0:
                states = [
                    msgspec.json.decode(store.get(f"{_MEMBERS}/{index}"), type=NodeState)
                    for index in range(found.world_size)
                ]
                store.set(
                    _MEMBERS, msgspec.json.encode((members_of(states), job.store[1])).decode()
                )
            members, port = msgspec.json.decode(
                store.get(_MEMBERS), type=tuple[tuple[Member, ...], int]
            )
        address = found.bootstrap_store_info.master_addr
        return replace(job, members=members, store=(address, port), reporter=members[0].id)
