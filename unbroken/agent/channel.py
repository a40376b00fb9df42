"""The Unix socket between workers, launcher and node agent: one JSON message per packet, with
optional file descriptors.

The socket's name is derived from the user id and the real path of the run folder, so all of a
node's processes that use the folder reach the same agent. The socket is in a directory private to
the user, and both ends check the peer's credentials.
"""

from __future__ import annotations

import array
import contextlib
import os
import socket
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

import unbroken
from unbroken.agent.warm import claim_warm
from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Damaged, Refused
from unbroken.core.host import unix_sockets
from unbroken.core.host.interfaces import SELECTORS
from unbroken.core.host.os import is_alive, start_module, try_lock, wait_any
from unbroken.core.host.runtime import runtime_directory
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.launch.attachment import BOOTSTRAP
from unbroken.core.limits import CONNECT_TIMEOUT_S, MAX_MESSAGE_BYTES, REPLY_TIMEOUT_S
from unbroken.core.ports import SystemClock, whole_environment
from unbroken.core.protocol.messages import Message, Welcome
from unbroken.store.tiers.choose import identity_of, unique_name_of

MAX_DESCRIPTORS = 128
"""File descriptors per message. The kernel allows 253."""

RETRY_S = 0.01
MAX_STARTS = 3
MAX_LOG_BYTES = 1 << 20
T = TypeVar("T")

LOG_TAIL_BYTES = 2000

_clock = SystemClock()

AGENT_MODULE = "unbroken.agent"
_PATH_VARIABLES = (
    "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AZURE_FEDERATED_TOKEN_FILE", "GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT",
    "SSL_CERT_FILE", "UNBROKEN_LOCAL_DISK", "UNBROKEN_PEER_TLS",
)  # fmt: skip
"""Variables that may hold a relative path. The agent has another working directory."""

_FOREIGN_PREFIXES = (
    "RANK", "WORLD_SIZE", "LOCAL_", "GROUP_", "ROLE_", "MASTER_", "TORCH", "PYTORCH", "NCCL_",
    "GLOO_", "OMP_", "MKL_", "OPENBLAS_", "KMP_", "CUDA_", "UNBROKEN_LAUNCH_FILE",
    "UNBROKEN_REPLAY",
)  # fmt: skip


def address(directory: str, lineage: str = MAIN_LINEAGE, first_rank: int = 0) -> str:
    """Return the socket path of the agent for a lineage, on the node whose lowest rank is
    `first_rank`. The folder need not exist.
    """
    more = () if lineage == MAIN_LINEAGE else (lineage,)
    name = text_digest(str(os.geteuid()), unique_name_of(directory), *more)[:24]
    return os.path.join(
        runtime_directory(), f"{name[:16]}-{first_rank}.sock" if first_rank else f"{name}.sock"
    )


def local_agents(directory: str, lineage: str) -> list[int]:
    """Return the `first_rank` of each agent of this lineage that has a socket on this machine."""
    first = Path(address(directory, lineage))
    return [0] * first.exists() + [
        int(path.stem[17:]) for path in first.parent.glob(f"{first.name[:16]}-*.sock")
    ]


def log_path(directory: str, lineage: str = MAIN_LINEAGE, first_rank: int = 0) -> str:
    """Path of the agent's log."""
    return address(directory, lineage, first_rank).removesuffix(".sock") + ".log"


class Channel:
    """One end of a Unix socket connection to a node agent.

    Preserves message boundaries, and every wait has a timeout. Not thread-safe.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._socket.settimeout(REPLY_TIMEOUT_S)
        self._owner = os.getpid()

    def fileno(self) -> int:
        """Descriptor, for selectors; -1 when closed."""
        return self._socket.fileno()

    def peer(self) -> tuple[int, int]:
        """Return the peer's pid and uid."""
        return unix_sockets.peer_credentials(self._socket)

    def send(
        self, message: Message, fds: Sequence[int] = (), timeout_s: float = REPLY_TIMEOUT_S
    ) -> None:
        """Send one message with copies of `fds`.

        Raises TimeoutError if the peer does not read, and ConnectionError if it is gone. Raises
        ValueError, without sending anything, if the message exceeds MAX_MESSAGE_BYTES or has too
        many descriptors.
        """
        raw = encode(message)
        if len(fds) > MAX_DESCRIPTORS:
            raise ValueError(
                f"{len(fds)} descriptors beside one message, at most {MAX_DESCRIPTORS} are "
                "allowed: send several messages"
            )
        beside = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
        self._socket.settimeout(timeout_s)
        try:
            self._socket.sendmsg([raw], beside, socket.MSG_NOSIGNAL)
        except BlockingIOError as error:
            raise TimeoutError("the other end of the channel does not read") from error

    def wait(self, timeout_s: float) -> bool:
        """Return True as soon as `receive` would not block, or False after `timeout_s`."""
        return bool(wait_any([self._socket.fileno()], timeout_s))

    def receive(self, timeout_s: float) -> tuple[Message, list[int]]:
        """Return the next message and its descriptors.

        The caller owns the descriptors, which are close-on-exec.

        Raises:
            TimeoutError: No message arrived in time.
            ConnectionError: The peer has disconnected.
            Damaged: The packet is not a valid message.
        """
        # If another thread's send sets a timeout during a poll, CPython repeats that poll until a
        # message comes, and handles no signal. So a poll never reads an empty socket.
        if timeout_s <= 0 and self.fileno() >= 0 and not self.wait(0):
            raise TimeoutError("no message")
        self._socket.settimeout(max(0.0, timeout_s))
        try:
            try:
                raw, beside, flags = self._receive_packet()
            except ConnectionResetError:
                # The peer exited with unread input. The kernel reports that once, before delivering
                # the peer's remaining messages.
                raw, beside, flags = self._receive_packet()
        except BlockingIOError as error:
            raise TimeoutError("no message") from error
        fds = _descriptors(beside)
        try:
            if not raw and not fds:
                raise ConnectionResetError("the other end of the channel is gone")
            if flags & (socket.MSG_TRUNC | socket.MSG_CTRUNC):
                raise Damaged(
                    "channel",
                    f"a message is larger than {MAX_MESSAGE_BYTES} bytes or {MAX_DESCRIPTORS} "
                    "descriptors",
                )
            return decode(raw), fds
        except (ConnectionError, Damaged):
            for fd in fds:
                os.close(fd)
            raise

    def _receive_packet(self) -> tuple[bytes, list[tuple[int, int, bytes]], int]:
        space = socket.CMSG_SPACE(MAX_DESCRIPTORS * array.array("i").itemsize)
        return self._socket.recvmsg(MAX_MESSAGE_BYTES, space, socket.MSG_CMSG_CLOEXEC)[:3]

    def close(self) -> None:
        """Close the connection.

        The peer sees this at once, even if a forked child still has a copy of the descriptor.
        """
        if os.getpid() == self._owner:
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


def in_packets(items: Iterable[T], room_bytes: int) -> Iterator[tuple[T, ...]]:
    """Split a long list into packets of at most `room_bytes` as JSON, one for each message."""
    packet: list[T] = []
    used_bytes = 0
    for item in items:
        size_bytes = len(msgspec.json.encode(item)) + 1
        if packet and used_bytes + size_bytes > room_bytes:
            yield tuple(packet)
            packet, used_bytes = [], 0
        packet.append(item)
        used_bytes += size_bytes
    if packet:
        yield tuple(packet)


def encode(message: Message) -> bytes:
    """Encode a message as a packet. Raises ValueError if it is too large."""
    raw = msgspec.json.encode(message)
    if len(raw) > MAX_MESSAGE_BYTES:
        raise ValueError(
            f"message {type(message).__name__} of {len(raw)} bytes is larger than "
            f"{MAX_MESSAGE_BYTES}: send it in parts"
        )
    return raw


def decode(raw: bytes) -> Message:
    """Decode a packet. Raises Damaged if it is malformed."""
    try:
        return _decoder.decode(raw)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Damaged(
            "channel", f"a packet of {len(raw)} bytes is not a valid message: {error}"
        ) from error


_decoder: msgspec.json.Decoder[Message] = msgspec.json.Decoder(Message)


def _descriptors(beside: Sequence[tuple[int, int, bytes]]) -> list[int]:
    fds = array.array("i")
    for level, kind, raw in beside:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(raw[: len(raw) - len(raw) % fds.itemsize])
    return list(fds)


def listen(path: str) -> socket.socket:
    """Return a non-blocking socket that listens at `path`.

    This replaces a socket that a dead agent has left there, so the caller must hold the
    `AgentLock`.
    """
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    return unix_sockets.listen(path, 0.0, socket.SOCK_SEQPACKET, mode=0o600)


def accept(listener: socket.socket) -> Channel | None:
    """Accept and greet the next pending connection, or return None.

    A connection from another user is closed at once.
    """
    while True:
        try:
            connection, _ = listener.accept()
        except (BlockingIOError, ConnectionError):
            return None
        channel = Channel(connection)
        if channel.peer()[1] == os.geteuid():
            with contextlib.suppress(OSError):  # gone already: its first read says so
                channel.send(Welcome(pid=os.getpid(), directory=""), timeout_s=0.0)
                return channel
        channel.close()


def connect(
    directory: str,
    start: bool,
    lineage: str = MAIN_LINEAGE,
    first_rank: int = 0,
    reply_s: float = REPLY_TIMEOUT_S,
) -> Channel:
    """Connect to the agent of a lineage of a run folder.

    With `start`, start an agent if none answers, and wait up to CONNECT_TIMEOUT_S for it. The call
    returns only after the agent's greeting, because the kernel also accepts connections for a dying
    agent. A running agent may be busy, so it gets `reply_s` to greet if that is longer.

    Raises ConnectionError if there is no agent: at once without `start`, and otherwise with the
    path and the last lines of the agent's log.
    """
    path = address(directory, lineage, first_rank)
    channel = _dial(path, max(reply_s, CONNECT_TIMEOUT_S))
    if channel is not None:
        return channel
    if not start:
        raise ConnectionRefusedError(f"no agent serves {directory}")
    deadline_s = _clock.monotonic() + CONNECT_TIMEOUT_S
    num_starts = 0
    while channel is None and num_starts < MAX_STARTS and _clock.monotonic() < deadline_s:
        with _only_starter(path) as mine:
            if mine:
                num_starts += 1
                channel = _dial(path) or _start(directory, lineage, first_rank, path, deadline_s)
            else:
                _clock.sleep(RETRY_S)
                channel = _dial(path)
    if channel is None:
        raise ConnectionRefusedError(
            f"the agent of {directory} did not answer after {num_starts} starts within "
            f"{CONNECT_TIMEOUT_S:.0f} s; its log is {log_path(directory, lineage, first_rank)}:\n"
            f"{_tail(log_path(directory, lineage, first_rank))}"
        )
    return channel


def _dial(path: str, greeting_s: float = CONNECT_TIMEOUT_S) -> Channel | None:
    with contextlib.suppress(FileNotFoundError, ConnectionError), contextlib.ExitStack() as undo:
        channel = Channel(unix_sockets.connect(path, CONNECT_TIMEOUT_S, socket.SOCK_SEQPACKET))
        undo.callback(channel.close)
        if (uid := channel.peer()[1]) != os.geteuid():
            raise Refused(f"{path} is served by another user ({uid})")
        channel.receive(greeting_s)
        undo.pop_all()
        return channel
    return None


@contextlib.contextmanager
def _only_starter(path: str) -> Iterator[bool]:
    """Yield True in only one of several concurrent callers, so that the ranks do not each start an
    agent.
    """
    fd = os.open(
        path.removesuffix(".sock") + ".start",
        os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW,
        0o600,
    )
    try:
        yield try_lock(fd)
    finally:
        os.close(fd)


def _start(
    directory: str, lineage: str, first_rank: int, path: str, deadline_s: float
) -> Channel | None:
    log = log_path(directory, lineage, first_rank)
    with contextlib.suppress(FileNotFoundError):
        if os.path.getsize(log) > MAX_LOG_BYTES:
            os.unlink(log)
    args, env = [identity_of(directory), lineage, str(first_rank)], agent_environment()
    try:
        pid = claim_warm(args, env, log) or start_module(AGENT_MODULE, args, env, log)
    except subprocess.SubprocessError as error:
        raise ConnectionRefusedError(
            f"the agent of {directory} could not be started; its log would be {log}: {error}"
        ) from error
    while _clock.monotonic() < deadline_s:
        lives = is_alive(pid)
        channel = _dial(path)
        if channel is not None or not lives:
            return channel
        _clock.sleep(RETRY_S)
    return None


def agent_environment() -> dict[str, str]:
    """Return the environment for an agent: this process's, without the variables of a rank, and
    with this installation of unbroken first on PYTHONPATH.

    PYTHONSAFEPATH keeps files in the working directory from standing in for modules. NumPy's BLAS
    gets no threads of its own: they would not yield to training.
    """
    env = {
        name: value
        for name, value in whole_environment().items()
        if name in SELECTORS or not name.startswith(_FOREIGN_PREFIXES)
    }
    package = str(Path(unbroken.__file__).resolve().parent.parent)
    entries = package, *env.get("PYTHONPATH", "").split(os.pathsep)
    env["PYTHONPATH"] = os.pathsep.join(entry for entry in entries if entry not in ("", BOOTSTRAP))
    env["PYTHONSAFEPATH"] = "1"
    env |= {
        name: os.path.abspath(env[name])
        for name in _PATH_VARIABLES
        # A value that names no existing file may not be a path at all. The local disk's folder is
        # the exception, because it may be created later.
        if os.path.exists(env.get(name, "")) or (name == "UNBROKEN_LOCAL_DISK" and env.get(name))
    }
    env |= dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
    return env


def _tail(log: str) -> str:
    try:
        raw = Path(log).read_bytes()
    except OSError as error:
        return f"(no log: {error})"
    return raw[-LOG_TAIL_BYTES:].decode(errors="replace").strip() or "(it is empty)"
