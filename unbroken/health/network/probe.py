"""Measure the latency, loss and bandwidth from a peer to this node.

Both ends first prove that they know the listener's secret. The listener then sends a burst of
datagrams, which gives the loss, and one block over TCP, which gives the bandwidth. A busy CPU must
not look like a bad link: latency comes from the kernel, datagrams wait in the socket until they are
counted, and both ends report how long they waited for a CPU.
"""

from __future__ import annotations

import contextlib
import hmac
import secrets
import socket
import struct
import threading
import time
from typing import NamedTuple

from unbroken.core.host.os import wait_any

NUM_DATAGRAMS = 100
BLOCK_BYTES = 1 << 20
TIMEOUT_S = 2
REORDER_S = 0.05
SLOW_START_ROUNDS = 10
JITTER_S = 0.001

_NONCE_BYTES, _PROOF_BYTES = 16, 32
_SO_MEMINFO = 55
_MIN_RTT_US = struct.Struct("148xI")  # in struct tcp_info
_SOCKET_DROPS = struct.Struct("32xI")  # in SO_MEMINFO
_SECONDS = struct.Struct("!d")
_BLOCK = bytes(BLOCK_BYTES)
_DISCARDED = bytearray(BLOCK_BYTES)


class Probe(NamedTuple):
    """One measurement.

    Attributes:
        latency_s: The round-trip time.
        loss: The share of datagrams lost. None if none arrived, which means that a firewall blocks
            UDP.
        bytes_per_s: The measured rate, a lower bound of the link's.
        ceiling_bytes_per_s: The rate without the time that slow start and scheduling can explain,
            an upper bound.
    """

    latency_s: float
    loss: float | None
    bytes_per_s: float
    ceiling_bytes_per_s: float


class ProbeListener:
    """Answers probes on a daemon thread, one at a time.

    Listens on all interfaces unless `loopback` is set.
    """

    def __init__(self, *, loopback: bool) -> None:
        both = not loopback and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if both else socket.AF_INET
        self._socket = socket.create_server(
            ("127.0.0.1" if loopback else "", 0), family=family, dualstack_ipv6=both
        )
        self.port: int = self._socket.getsockname()[1]
        self.secret = secrets.token_bytes(32)
        threading.Thread(target=self._serve, name="probe listener", daemon=True).start()

    def close(self) -> None:
        """Stop listening."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # wakes the thread in accept
        self._socket.close()

    def _serve(self) -> None:
        while self._socket.fileno() >= 0:
            try:
                connection, _ = self._socket.accept()
            except OSError:
                time.sleep(REORDER_S)
                continue
            with connection, contextlib.suppress(OSError):
                self._answer(connection)

    def _answer(self, connection: socket.socket) -> None:
        _configure(connection)
        connection.sendall(nonce := secrets.token_bytes(_NONCE_BYTES))
        request = _receive(connection, _NONCE_BYTES + 2)
        _verify(connection, self.secret, b"request" + nonce + request)
        with _datagram_socket(connection) as datagrams:
            datagrams.connect((connection.getpeername()[0], int.from_bytes(request[-2:], "big")))
            for _ in range(NUM_DATAGRAMS):
                # A datagram that a local filter drops is lost like any other.
                with contextlib.suppress(OSError):
                    datagrams.send(nonce)
        waited_s = _cpu_wait_s()
        connection.sendall(hmac.digest(self.secret, b"reply" + request, "sha256"))
        _receive(connection, 1)
        connection.sendall(_BLOCK)
        connection.sendall(_SECONDS.pack(_cpu_wait_s() - waited_s))
        connection.shutdown(socket.SHUT_WR)  # wakes a peer whose rest is below its SO_RCVLOWAT
        # Wait for the peer to close. A block that is still queued on a slow link would add to the
        # next probe's latency, and slow start would then seem to explain its low rate.
        connection.recv(1)


def measure(address: str, port: int, secret: bytes) -> Probe:
    """Probe a listener. Raises OSError if it is unreachable or has another secret."""
    with (
        socket.create_connection((address, port), TIMEOUT_S) as connection,
        _datagram_socket(connection) as datagrams,
    ):
        _configure(connection)
        nonce = _receive(connection, _NONCE_BYTES)
        request = secrets.token_bytes(_NONCE_BYTES) + datagrams.getsockname()[1].to_bytes(2, "big")
        connection.sendall(request + hmac.digest(secret, b"request" + nonce + request, "sha256"))
        _verify(connection, secret, b"reply" + request)
        latency_s = (
            _kernel_counter(connection, socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT_US) / 1e6
        )

        # Wake up once, not for each packet.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, BLOCK_BYTES)
        waited_s, began_s = _cpu_wait_s(), time.monotonic()
        connection.sendall(b"\0")
        received = connection.recv_into(
            _DISCARDED, BLOCK_BYTES, socket.MSG_WAITALL | socket.MSG_TRUNC
        )
        elapsed_s, waited_s = time.monotonic() - began_s, _cpu_wait_s() - waited_s
        if received == BLOCK_BYTES:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
            waited_s += _SECONDS.unpack(_receive(connection, _SECONDS.size))[0]
        elif not received or elapsed_s < TIMEOUT_S / 2:
            # Otherwise the link is too slow for the whole block.
            raise ConnectionError("the peer closed the connection")
        arrived = _count(datagrams, nonce)
    # The part of the transfer's time that only the link's bandwidth can explain.
    unexplained_s = max(1e-9, elapsed_s - waited_s - SLOW_START_ROUNDS * latency_s - JITTER_S)
    return Probe(
        latency_s,
        1 - arrived / NUM_DATAGRAMS if arrived else None,
        received / elapsed_s,
        received / unexplained_s,
    )


def _count(datagrams: socket.socket, nonce: bytes) -> int:
    """Count the datagrams that reached this host, including those that found the socket's buffer
    full.
    """
    arrived = _kernel_counter(datagrams, socket.SOL_SOCKET, _SO_MEMINFO, _SOCKET_DROPS)
    for _ in range(3 * NUM_DATAGRAMS):
        try:
            arrived += datagrams.recv(_NONCE_BYTES, socket.MSG_DONTWAIT) == nonce
        except BlockingIOError:
            if arrived >= NUM_DATAGRAMS or not wait_any([datagrams.fileno()], REORDER_S):
                break
    return min(arrived, NUM_DATAGRAMS)


def _configure(connection: socket.socket) -> None:
    """Use the kernel's timeouts instead of Python's, so that a whole block takes one
    system call.
    """
    connection.settimeout(None)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        connection.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", TIMEOUT_S, 0))


def _datagram_socket(connection: socket.socket) -> socket.socket:
    datagrams = socket.socket(connection.family, socket.SOCK_DGRAM)
    datagrams.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BLOCK_BYTES)
    datagrams.bind((connection.getsockname()[0], 0))
    return datagrams


def _receive(connection: socket.socket, size: int) -> bytes:
    data = connection.recv(size, socket.MSG_WAITALL)
    if len(data) != size:
        raise ConnectionError("the peer closed the connection")
    return data


def _verify(connection: socket.socket, secret: bytes, message: bytes) -> None:
    if not hmac.compare_digest(
        _receive(connection, _PROOF_BYTES), hmac.digest(secret, message, "sha256")
    ):
        raise PermissionError("the peer does not know the secret")


def _kernel_counter(source: socket.socket, level: int, option: int, field: struct.Struct) -> int:
    try:
        return int(field.unpack(source.getsockopt(level, option, field.size))[0])
    except (OSError, struct.error):  # sandboxed kernels lack some options
        return 0


def _cpu_wait_s() -> float:
    """Return how long this thread has been runnable without running."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            return int(file.read(128).split()[1]) / 1e9
    except OSError:
        return 0.0
