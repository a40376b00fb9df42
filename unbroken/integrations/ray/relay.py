"""The actors that stand in for the launcher on the nodes of a standing Ray cluster.

The launcher runs only on the driver's node. A worker elsewhere sends its requests to its node's
`NodeKeeper`, which passes them through the one `Gateway` to the launcher's socket.

They take no resources, and end with the launcher. The gateway owns the keepers, so they end with
it too, and each node's agent ends with its keeper.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import socketserver
import threading
from typing import Any

import msgspec
import ray
from ray.exceptions import RayError

from unbroken.agent.client import AGENT_ERRORS, AgentClient
from unbroken.core.errors import Refused, describe
from unbroken.core.host.os import is_alive, pidfd, wait_any
from unbroken.core.host.runtime import scratch_directory
from unbroken.core.host.unix_sockets import address_of, ask
from unbroken.core.launch.attachment import Attachment
from unbroken.core.limits import PERSIST_TIMEOUT_S, REPLY_TIMEOUT_S
from unbroken.core.log import logger
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import Dismiss, Hello
from unbroken.integrations.ray.actors import on_node, own_node
from unbroken.integrations.ray.driver import Driver
from unbroken.worker import attached_link, link
from unbroken.worker.exits import store_error

NAMESPACE = "unbroken"
LOOK_S = 0.5
MAX_REQUESTS = 32
"""The gateway passes on this many at once."""

_REQUEST = link.Request | attached_link.Request


def start_gateway(attachment: Attachment, driver: Driver) -> None:
    """Start the launch's `Gateway` unless it exists, without waiting. Call in each driver."""
    options = on_node(own_node()) | {"lifetime": "detached", "max_concurrency": MAX_REQUESTS}
    named = {"name": driver.launch, "namespace": NAMESPACE, "get_if_exists": True}
    ray.remote(Gateway).options(**options, **named).remote(attachment.link, attachment.supervisor)
    # The launcher cannot see the workers, and would take an idle driver for a hang.
    link.tell(link.Staged("start", hang_timeout=None), attachment.link)


class NodeLink:
    """A worker's way to the launcher: the socket and the pid of its node's keeper."""

    def __init__(self, gateway: Any, driver: Driver) -> None:
        self._gateway = gateway
        self._driver = driver
        keeper = ray.get(gateway.keeper_on.remote(own_node()))
        self.path, self.pid = ray.get(keeper.admit.remote(os.getpid(), driver))

    @classmethod
    def find(cls, driver: Driver) -> NodeLink | None:
        """Returns None if our actors cannot run. The worker then uses only the run folder."""
        try:
            return cls(ray.get_actor(driver.launch, NAMESPACE), driver)
        except (ValueError, RayError) as error:
            logger.warning(
                "this worker cannot reach `unbroken run`, so a restart will load the "
                f"newest checkpoint instead of a snapshot: {describe(error)}"
            )
            return None

    def take_rank_0(self) -> str:
        """Wait until this node's agent can become the coordinator, and return its round."""
        return self._driver.round(ray.get(self._gateway.move_rank_0.remote(own_node())))


class Gateway:
    """The actor that runs beside the launcher, creates the keepers and forwards their requests.

    `path` is the launcher's socket, and `launcher` its pid.
    """

    def __init__(self, path: str, launcher: int) -> None:
        self._path = path
        self._launcher = launcher
        self._handle = ray.get_runtime_context().current_actor
        self._lock = threading.Lock()
        self._keepers: dict[str, Any] = {}
        self._first_node = ""
        self._num_moves = 0
        threading.Thread(target=self._follow_launcher, daemon=True).start()

    def keeper_on(self, node: str) -> Any:
        with self._lock:
            if node not in self._keepers:
                keeper = ray.remote(NodeKeeper).options(**on_node(node))
                self._keepers[node] = keeper.remote(self._handle)
            return self._keepers[node]

    def move_rank_0(self, node: str) -> int:
        """Note that rank 0 is on `node`, and return how often the coordinator has changed nodes.

        After a restart, Ray may put rank 0 elsewhere. The old coordinator must then commit its
        snapshot and exit, before the count rises: an agent with a higher count takes the run's
        lease at once. The count stays if the old coordinator still has workers.
        """
        before = self._keepers.get(self._first_node) if node != self._first_node else None
        if before is not None:
            with contextlib.suppress(RayError):  # the node is lost
                if not ray.get(before.end_coordinators.remote(is_final=False)):
                    return self._num_moves
            self._num_moves += 1
        self._first_node = node
        return self._num_moves

    def forward(self, driver: Driver, data: bytes) -> bytes:
        """Return the launcher's answer. To it, the driver is the process that trains."""
        request = msgspec.json.decode(data, type=_REQUEST)
        if isinstance(request, link.Failed):
            store_error(driver.error_file, request.report)
        return ask(self._path, link.line(link.Relayed(driver.pid)) + data, timeout_s=None)

    def _follow_launcher(self) -> None:
        """Close unused keepers whenever a run is opened, and end all when the launch has ended."""
        num_opened = 0
        while is_alive(self._launcher):
            launch = link.tell(link.Ask(), self._path) or link.Launch()
            if launch.has_ended:
                break
            if len(launch.runs) > num_opened:
                num_opened = len(launch.runs)
                unused = [node for node, is_used in self._ask_all("is_used").items() if not is_used]
                self._close(unused)
            SystemClock().sleep(LOOK_S)
        # The other agents must stay until they have written their shares.
        self._ask_all("end_coordinators", is_final=True)
        # A launcher waits for this process, unless it is killed, as by `ray job stop` after 3 s.
        was_awaited = bool(self._keepers)
        self._close(list(self._keepers))
        if was_awaited and not is_alive(self._launcher):
            shutil.rmtree(os.path.dirname(self._path), ignore_errors=True)
        ray.kill(self._handle)

    def _ask_all(self, method: str, **kwargs: Any) -> dict[str, Any]:
        """Return the keepers' answers by node, and None for a lost one."""
        keepers = self._keepers.copy()
        calls = {node: getattr(one, method).remote(**kwargs) for node, one in keepers.items()}
        answers = dict.fromkeys(calls)
        for node, call in calls.items():
            with contextlib.suppress(RayError):
                answers[node] = ray.get(call)
        return answers

    def _close(self, nodes: list[str]) -> None:
        with self._lock:
            keepers = [self._keepers.pop(node) for node in nodes]
        for keeper in keepers:
            with contextlib.suppress(RayError):
                ray.get(keeper.close.remote(), timeout=REPLY_TIMEOUT_S)
            ray.kill(keeper)


class NodeKeeper:
    """Keeps its node's agent alive between two drivers, and offers the launcher's socket there."""

    def __init__(self, gateway: Any) -> None:
        self._gateway = gateway
        self._folder = scratch_directory("unbroken-run-")
        self._path = os.path.join(self._folder, "launch")
        self._driver: Driver | None = None
        self._workers: set[int] = set()
        self._coordinated: set[tuple[str, str]] = set()
        with address_of(self._path) as address:
            server = _Server(address, self._answer)
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def admit(self, pid: int, driver: Driver) -> tuple[str, int]:
        self._workers = {pid, *filter(is_alive, self._workers)}
        self._driver = driver
        return self._path, os.getpid()

    def is_used(self) -> bool:
        return not self._workers or any(map(is_alive, self._workers))

    def end_coordinators(self, *, is_final: bool) -> bool:
        """Wait for this node's coordinators to commit and exit. False if one still has workers."""
        hello = Hello(role="observer", pid=os.getpid())
        for directory, lineage in list(self._coordinated):
            try:
                agent = AgentClient.open(
                    directory, hello, SystemClock(), start=False, lineage=lineage
                )
                with contextlib.closing(agent), open(pidfd(agent.agent_pid), "rb", 0) as process:
                    agent.ask(Dismiss(keeper_pid=os.getpid(), is_final=is_final), Dismiss)
                    agent.close()
                    wait_any([process.fileno()], PERSIST_TIMEOUT_S)
            except Refused:
                return False
            except AGENT_ERRORS:  # it is gone already
                pass
        self._coordinated.clear()
        return True

    def close(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)

    def _answer(self, connection: socket.socket, *_: object) -> Any:
        with contextlib.suppress(OSError, RayError), connection.makefile("rb") as stream:
            data = stream.readline()
            request = msgspec.json.decode(data, type=_REQUEST)
            if isinstance(request, link.Opened) and request.first_rank == 0:
                self._coordinated.add((request.directory, request.lineage))
            connection.sendall(ray.get(self._gateway.forward.remote(self._driver, data)))


class _Server(socketserver.ThreadingUnixStreamServer):
    daemon_threads = True
    request_queue_size = socket.SOMAXCONN
