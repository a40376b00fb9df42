"""The agent's side of its Unix socket: it accepts the node's workers and launcher, passes their
messages to the agent, and notices when one is gone. `client.py` is the other side.

Nothing here blocks, so a worker that is stopped or does not read cannot stall the others.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import socket
from collections import deque
from collections.abc import Callable, Iterator, Sequence

from unbroken.agent.channel import Channel, accept, encode, listen
from unbroken.core.errors import Damaged
from unbroken.core.host.os import pidfd
from unbroken.core.protocol.messages import Bye, Hello, Message

MAX_CLIENTS = 1024
MAX_OUTBOX = 1024
"""Messages to queue for a client that does not read, before it is dropped."""

MESSAGES_PER_TURN = 64
"""Messages read from one client before the others are served."""

MAX_LAST_WORDS = 4096
"""Limit on the queued messages processed after a client disconnects."""


class Client:
    """A connection and the identity that its peer declared."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.pid, _ = channel.peer()
        self.hello: Hello | None = None
        self.outbox: deque[tuple[Message, tuple[int, ...]]] = deque()

    @property
    def role(self) -> str:
        """The role in its Hello, or "" before that."""
        return self.hello.role if self.hello is not None else ""

    @property
    def rank(self) -> int:
        """Its rank if it is a worker, else -1."""
        return self.hello.rank if self.hello is not None and self.hello.role == "worker" else -1

    def send(self, message: Message, fds: Sequence[int] = ()) -> None:
        """Send a message, or queue it if the client is not reading.

        Raises ConnectionError if the client is gone or its queue is full, and ValueError if the
        message is too large.
        """
        encode(message)
        if len(self.outbox) >= MAX_OUTBOX:
            raise ConnectionAbortedError(f"process {self.pid} does not read its messages")
        self.outbox.append((message, tuple(fds)))
        self.flush()

    def flush(self) -> None:
        """Send as many queued messages as the client accepts."""
        with contextlib.suppress(TimeoutError):
            while self.outbox:
                message, fds = self.outbox[0]
                self.channel.send(message, fds, timeout_s=0.0)
                self.outbox.popleft()


class Server:
    """The agent's Unix socket, and its connections to the node's workers and launcher.

    During `turn`, it calls `hear` for each message and `gone` for each client that has
    disconnected.
    """

    def __init__(
        self,
        listener: socket.socket,
        hear: Callable[[Client, Message], None],
        gone: Callable[[Client], None],
    ) -> None:
        self._listener = listener
        self._name = _identity(listener.getsockname())
        self._hear = hear
        self._gone = gone
        self._clients: dict[int, Client] = {}
        self._processes: dict[int, tuple[int, Client | None]] = {}
        self._selector = selectors.DefaultSelector()
        self._wake_in, self._wake_out = socket.socketpair()
        for end in (self._wake_in, self._wake_out):
            end.setblocking(False)
        self._selector.register(self._listener, selectors.EVENT_READ, self._accept)
        self._selector.register(self._wake_in, selectors.EVENT_READ, self._woken)

    def __iter__(self) -> Iterator[Client]:
        """Iterate over the clients that have sent a Hello."""
        return iter([client for client in self._clients.values() if client.hello is not None])

    @property
    def keepers(self) -> list[int]:
        """The pids of the live *keepers*: processes, such as the launcher that will restart the
        workers, that keep the agent alive without being connected to it.
        """
        return [pid for pid, client in self._processes.values() if client is None]

    @property
    def wake_fd(self) -> int:
        """A write to this descriptor wakes `turn`. Used for signals."""
        return self._wake_out.fileno()

    def wake(self) -> None:
        """Wake `turn`. Safe in any thread, also after `close`."""
        with contextlib.suppress(OSError):  # enough wake-ups are waiting, or nobody waits any more
            self._wake_out.send(b"\0")

    def turn(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for events, and handle them."""
        for key, events in self._selector.select(timeout_s):
            if isinstance(key.data, Client):
                self._serve(key.data, events)
            else:
                key.data()

    def hear_queued(self) -> None:
        """Handle all messages that the clients have sent by now."""
        for client in self:
            self._serve(client, selectors.EVENT_READ, MAX_LAST_WORDS)

    def watch(self, pid: int, client: Client | None) -> None:
        """Watch for a process's exit.

        A client's socket is not enough, because a forked child may keep it open. A keeper has no
        `client`.
        """
        if client is None and pid in self.keepers:
            return
        fd = pidfd(pid)
        self._processes[fd] = pid, client
        self._selector.register(fd, selectors.EVENT_READ, lambda: self._ended(fd))

    def forget_keeper(self, pid: int) -> None:
        """Undo `watch` for a keeper, which then no longer keeps the agent alive."""
        for fd in [fd for fd, watched in self._processes.items() if watched == (pid, None)]:
            self._unwatch(fd)

    def wake_on(self, fd: int) -> None:
        """End the wait of `turn` whenever `fd` is readable, until `ignore`."""
        self._selector.register(fd, selectors.EVENT_READ, lambda: None)

    def ignore(self, fd: int) -> None:
        """Undo `wake_on`."""
        self._selector.unregister(fd)

    @property
    def ranks(self) -> tuple[int, ...]:
        """The connected workers."""
        return tuple(sorted(client.rank for client in self if client.rank >= 0))

    def tell(self, message: Message, rank: int | None = None) -> None:
        """Send to one worker if it is connected, or to all workers."""
        for client in self:
            if client.rank >= 0 and rank in (None, client.rank):
                self.send(client, message)

    def worker(self, rank: int) -> Client | None:
        """The connection of a rank."""
        return next((client for client in self._clients.values() if client.rank == rank), None)

    def send(self, client: Client, message: Message, fds: Sequence[int] = ()) -> bool:
        """Send to a client that may be gone by now. Return False if it is."""
        try:
            client.send(message, fds)
        except OSError:
            self.drop(client)
            return False
        self._adjust(client)
        return True

    def drop(self, client: Client) -> None:
        """Close a connection after processing its queued messages, which may announce the step or
        snapshot to resume from.
        """
        fd = client.channel.fileno()
        if self._clients.get(fd) is not client:
            return
        del self._clients[fd]
        self._selector.unregister(client.channel)
        for watched in [
            watched for watched, (_, owner) in self._processes.items() if owner is client
        ]:
            self._unwatch(watched)
        for message in self._messages(client, MAX_LAST_WORDS):
            if client.hello is not None and not isinstance(message, (Hello, Bye)):
                with contextlib.suppress(OSError):
                    self._hear(client, message)
        client.channel.close()
        if client.hello is not None:
            self._gone(client)

    def retire(self) -> bool:
        """Unlink the socket to stop new connections.

        If a client has just connected, listen again and return False.
        """
        path = self._listener.getsockname()
        if self.is_at(path):
            os.unlink(path)
        before = len(self._clients)
        self._accept()
        if len(self._clients) == before:
            return True
        self.listen_at(path)
        return False

    def is_at(self, path: str) -> bool:
        """Return True if `path` is still this server's socket.

        A /tmp cleaner may remove it, or another agent replace it.
        """
        return path == self._listener.getsockname() and _identity(path) == self._name is not None

    def listen_at(self, path: str) -> None:
        """Listen at `path`, first accepting pending connections.

        The caller must hold that path's lock.
        """
        listener = listen(path)
        self._accept()
        self._selector.unregister(self._listener)
        self._listener.close()
        self._name = _identity(path)
        self._listener = listener
        self._selector.register(self._listener, selectors.EVENT_READ, self._accept)

    def close(self) -> None:
        """End all connections."""
        for client in list(self._clients.values()):
            self.drop(client)
        for fd in list(self._processes):
            self._unwatch(fd)
        self._selector.close()
        for end in (self._listener, self._wake_in, self._wake_out):
            end.close()

    def _accept(self) -> None:
        while (channel := accept(self._listener)) is not None:
            if len(self._clients) >= MAX_CLIENTS:
                channel.close()
                continue
            client = Client(channel)
            self._clients[channel.fileno()] = client
            self._selector.register(channel, selectors.EVENT_READ, client)

    def _serve(self, client: Client, events: int, at_most: int = MESSAGES_PER_TURN) -> None:
        try:
            if events & selectors.EVENT_WRITE:
                client.flush()
            if events & selectors.EVENT_READ:
                for message in self._messages(client, at_most, is_alive=True):
                    self._hear(client, message)
        except (OSError, Damaged):
            self.drop(client)
        self._adjust(client)

    def _messages(
        self, client: Client, at_most: int, *, is_alive: bool = False
    ) -> Iterator[Message]:
        """Yield a client's queued messages.

        With `is_alive`, a disconnect or `Bye` raises ConnectionError.
        """
        for _ in range(at_most):
            try:
                message, fds = client.channel.receive(0.0)
            except TimeoutError:
                return
            except (OSError, Damaged):
                if is_alive:
                    raise
                return
            for fd in fds:
                os.close(fd)
            if isinstance(message, Bye) and is_alive:
                raise ConnectionResetError("bye")
            yield message

    def _adjust(self, client: Client) -> None:
        if self._clients.get(client.channel.fileno()) is client:
            events = selectors.EVENT_READ | (selectors.EVENT_WRITE if client.outbox else 0)
            self._selector.modify(client.channel, events, client)

    def _ended(self, fd: int) -> None:
        if fd in self._processes:
            _, client = self._processes[fd]
            if client is not None:
                self.drop(client)
            else:
                self._unwatch(fd)

    def _unwatch(self, fd: int) -> None:
        del self._processes[fd]
        self._selector.unregister(fd)
        os.close(fd)

    def _woken(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while self._wake_in.recv(4096):
                pass


def _identity(path: str) -> tuple[int, int] | None:
    """Return the device and inode of a path, or None if it does not exist."""
    try:
        found = os.lstat(path)
    except OSError:
        return None
    return found.st_dev, found.st_ino
