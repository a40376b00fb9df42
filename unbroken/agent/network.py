"""The control connection between agents: ZeroMQ sockets, authenticated and encrypted by CurveZMQ.

Both sides derive the server's key pair from the job's secret (`agent.secret`). The public key never
travels, and the handshake fails without it. So only a process that can read the secret can connect,
or pose as the coordinator.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import secrets
from collections import defaultdict
from collections.abc import Iterator
from socket import create_connection
from typing import Any, cast

import msgspec
import zmq
from zmq.utils import z85

from unbroken.agent.peer_messages import ToCoordinator, ToFollower
from unbroken.agent.repeats import Repeats
from unbroken.agent.secret import SECRET_BYTES, read_secret, write_secret
from unbroken.core.errors import StoreError
from unbroken.core.host.hosts import is_loopback, node_timeout_s
from unbroken.core.host.os import raise_open_files_limit
from unbroken.core.limits import CONNECT_TIMEOUT_S
from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import Join

MAX_PEER_MESSAGE_BYTES = 80 << 20
"""Room for the receipt of a node with 2 TB of shards."""

PROBE_S = 2.0
"""The timeout of one attempt to reconnect. Short, repeated attempts notice a restored link sooner
than TCP's own retries, whose pauses keep growing.
"""

# Frames are sent and received one by one, with plain integers as flags. pyzmq's multipart calls
# take three times as long.
_NOW = int(zmq.NOBLOCK)
_NOW_AND_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)

_connections = itertools.count()
_TO_COORDINATOR: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(ToCoordinator)
_TO_FOLLOWER: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(ToFollower)


def new_socket(context: zmq.Context[Any], kind: int) -> Any:
    """Create a socket that limits the size of messages and drops silent peers."""
    socket = cast(Any, context).socket(kind)  # pyzmq does not declare its option attributes
    socket.linger = 0
    socket.maxmsgsize = MAX_PEER_MESSAGE_BYTES
    socket.heartbeat_ivl = 1000
    socket.heartbeat_timeout = int(node_timeout_s() * 1000)
    socket.handshake_ivl = socket.connect_timeout = socket.heartbeat_timeout
    return socket


def listen(socket: Any, host: str, secret: bytes) -> tuple[str, int]:
    """Bind a free port: on loopback if `host` is a loopback address, else on all interfaces.

    Returns the address to connect to.
    """
    socket.curve_server = True
    socket.curve_secretkey = z85.encode(secret)
    socket.backlog = 1024
    socket.ipv6 = not is_loopback(host)
    host, interface = ("127.0.0.1", "127.0.0.1") if is_loopback(host) else (host, "*")
    return host, socket.bind_to_random_port(f"tcp://{interface}")


def connect(socket: Any, host: str, port: int, secret: bytes) -> None:
    """Start to connect.

    The socket never reconnects unnoticed, because messages could have been lost in between.
    """
    socket.curve_serverkey = zmq.curve_public(z85.encode(secret))
    socket.curve_publickey, socket.curve_secretkey = zmq.curve_keypair()
    socket.reconnect_ivl = -1
    socket.ipv6 = not is_loopback(host)
    socket.connect(f"tcp://{host}:{port}")


class _Endpoint:
    """A non-blocking socket for the agent's event loop."""

    def __init__(self, kind: int) -> None:
        self._socket = new_socket(zmq.Context.instance(), kind)

    @property
    def fd(self) -> int:
        """A descriptor to wait on. It signals edges only, so check `has_input` before each wait."""
        return int(self._socket.fileno())

    @property
    def has_input(self) -> bool:
        return bool(self._socket.poll(0))

    def close(self) -> None:
        self._socket.close()

    def _send(self, message: Any, *route: bytes) -> bool:
        raw = msgspec.msgpack.encode(message)
        try:
            for frame in route:
                self._socket.send(frame, _NOW_AND_MORE)
            self._socket.send(raw, _NOW)
        except zmq.ZMQError:
            return False
        return True

    def _receive(self, decoder: msgspec.msgpack.Decoder[Any]) -> Iterator[tuple[bytes, Any]]:
        """Yield each message with its route, which is empty on a follower."""
        while True:
            try:
                frame = self._socket.recv(_NOW, copy=False)
            except zmq.Again:
                return
            route = frame.bytes if frame.more else b""
            while frame.more:
                frame = self._socket.recv(_NOW, copy=False)
            try:
                message = decoder.decode(frame.buffer)
            except (msgspec.MsgspecError, ValueError, RecursionError):
                continue
            yield route, message


class ListeningSocket(_Endpoint):
    """Listens on a free port for the followers that know the secret."""

    def __init__(self, host: str, secret: bytes) -> None:
        raise_open_files_limit()
        super().__init__(zmq.ROUTER)
        self._socket.router_mandatory = True
        self._routes: dict[str, bytes] = {}
        self._sent: defaultdict[bytes, Repeats] = defaultdict(Repeats)
        self._received: defaultdict[bytes, Repeats] = defaultdict(Repeats)
        self.address = listen(self._socket, host, secret)

    def send(self, agent_id: str, message: ToFollower) -> bool:
        """Queue a message.

        Returns False if the follower has disconnected or has stopped reading.
        """
        route = self._routes.get(agent_id, b"unknown")
        is_sent = self._send(self._sent[route].shorten(message), route)
        if not is_sent:
            del self._sent[route]
        return is_sent

    def connection_of(self, agent_id: str) -> bytes:
        """Return the name of a follower's newest connection.

        Messages may have been lost if it changes.
        """
        return self._routes[agent_id]

    def receive(self) -> Iterator[tuple[str, ToCoordinator]]:
        """Yield the messages that have arrived, each with its sender's id."""
        for route, message in self._receive(_TO_COORDINATOR):
            agent_id = route.partition(b"/")[0].decode(errors="replace")
            newest = self._routes.setdefault(agent_id, route)
            # A route is "<agent id>/<connection number>", so a later connection sorts higher.
            if route < newest:  # an outdated inventory must not replace that of the new connection
                continue
            if route > newest:
                self._routes[agent_id] = route
                self._sent.pop(newest, None)
                self._received.pop(newest, None)
            yield agent_id, self._received[route].complete(message)


class CoordinatorSocket(ListeningSocket):
    """Creates the secret and listens. Requires the writer's lease."""

    def __init__(self, directory: str, lineage: str, host: str) -> None:
        self.secret = secrets.token_bytes(SECRET_BYTES)
        self.secret_path = write_secret(directory, lineage, self.secret)
        super().__init__(host, self.secret)
        self.host = host
        host, port = self.address
        self.invitation = Join(host=host, port=port, secret_file=self.secret_path.name)

    def close(self) -> None:
        super().close()
        with contextlib.suppress(OSError, StoreError):
            self.secret_path.unlink()


class FollowerSocket(_Endpoint):
    """A follower's connection to the coordinator.

    Raises:
        Refused: This node does not see the coordinator's secret, so the run folder is not shared.
        TimeoutError: The coordinator cannot be reached, or does not accept the secret.
    """

    def __init__(self, directory: str, invitation: Join, agent_id: str, clock: Clock) -> None:
        self.secret = read_secret(directory, invitation.secret_file, clock)
        self.invitation = invitation
        self._agent_id = agent_id
        self._open()

    def reopened(self, stand_in: Join | None = None) -> FollowerSocket:
        """Return another connection to the same coordinator, or to its stand-in. It needs no
        storage, and may block.

        Raises ConnectionRefusedError if the coordinator has exited, and otherwise OSError.
        """
        other = copy.copy(self)
        other.invitation = stand_in or self.invitation
        # ZeroMQ does not say why a connection has failed.
        create_connection((other.invitation.host, other.invitation.port), PROBE_S).close()
        other._open()
        return other

    def _open(self) -> None:
        super().__init__(zmq.DEALER)
        invitation, agent_id = self.invitation, self._agent_id
        self._sent = Repeats()
        self._received = Repeats()
        self._socket.routing_id = f"{agent_id}/{next(_connections):012d}".encode()
        self._socket.immediate = True
        connect(self._socket, invitation.host, invitation.port, self.secret)
        if not self._socket.poll(int(CONNECT_TIMEOUT_S * 1000), zmq.POLLOUT):
            self.close()
            raise TimeoutError(
                f"cannot connect to the coordinator at {invitation.host}:{invitation.port}. "
                "MASTER_ADDR must name the node of rank 0, and the firewall must allow TCP "
                "between the nodes"
            )

    @property
    def is_connected(self) -> bool:
        return bool(self._socket.poll(0, zmq.POLLOUT))

    def send(self, message: ToCoordinator) -> bool:
        """Queue a message.

        Returns False if the coordinator has disconnected or has stopped reading.
        """
        is_sent = self._send(self._sent.shorten(message))
        if not is_sent:
            self._sent = Repeats()
        return is_sent

    def receive(self) -> Iterator[ToFollower]:
        """Yield the messages that have arrived."""
        for _, message in self._receive(_TO_FOLLOWER):
            yield self._received.complete(message)
