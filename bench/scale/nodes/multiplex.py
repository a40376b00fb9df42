"""Carry the messages of all simulated followers over one real connection.

Each has its follower's route as a further frame.
"""

from __future__ import annotations

from typing import Any

import zmq

from unbroken.agent import network

LOST = b""
"""In place of a message: this follower's connection has closed."""

_MORE = int(zmq.SNDMORE)


def unlimited_socket(context: Any, kind: int, new_socket: Any = network.new_socket) -> Any:
    """Return an agent's socket whose queues have room for the messages of all nodes."""
    socket = new_socket(context, kind)
    socket.sndhwm = socket.rcvhwm = 0
    return socket


class _Router:
    def __init__(self, socket: Any) -> None:
        self._socket, self._connection = socket, b""
        self._lost: set[bytes] = set()
        self._frames: list[Any] = []
        self.poll, self.fileno, self.close = socket.poll, socket.fileno, socket.close

    def send(self, frame: bytes, flags: int) -> None:
        if flags & _MORE:  # the route
            if frame in self._lost:
                raise zmq.ZMQError(zmq.EHOSTUNREACH)
            self._socket.send(self._connection, flags)
        self._socket.send(frame, flags)

    def recv(self, flags: int, copy: bool) -> Any:
        while not self._frames:
            self._connection = self._socket.recv(flags)
            route, body = self._socket.recv(flags, copy=copy), self._socket.recv(flags, copy=copy)
            if len(body) == len(LOST):
                self._lost.add(route.bytes)
            else:
                self._frames = [body, route]
        return self._frames.pop()


class _Socket(network.CoordinatorSocket):
    def __init__(self, directory: str, lineage: str, host: str) -> None:
        super().__init__(directory, lineage, host)
        self._socket = _Router(self._socket)


def install() -> None:
    """Call in the coordinator's process, before it listens."""
    network.new_socket = unlimited_socket  # type: ignore[assignment]
    network.CoordinatorSocket = _Socket  # type: ignore[misc]
