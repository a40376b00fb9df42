"""Read the TCP activity of workers, to tell a hang from a download or a dead link.

It comes from the kernel's socket statistics, because /proc counts neither `send` nor `recv`.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
import struct
from collections.abc import Iterable, Iterator

MIN_REPEATS = 3
"""Retransmissions that mark a peer as silent. A busy network rarely loses one packet so often."""

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_DUMP_REQUEST = 0x301
_INET_DIAG_INFO = 2
_ESTABLISHED = 1

_HEADER = struct.Struct("=IHHII")
_REQUEST = struct.Struct("=BBBxI48x")
_SOCKET_INODE = struct.Struct("=68xI")  # the last field of `inet_diag_msg`
_PEER = struct.Struct("=B2xB20x16s")  # its family, retransmissions and remote address
_ATTRIBUTE = struct.Struct("=HH")
_ACKED_AND_RECEIVED = struct.Struct("=120xQQ")  # the byte counts in `tcp_info`


def tcp_bytes(pids: Iterable[int]) -> dict[int, int]:
    """Return the bytes sent and received on each open connection of these processes, by inode.

    Empty if the kernel does not say.
    """
    found: dict[int, int] = {}
    with contextlib.suppress(struct.error):
        for inode, record in _connections_of(pids):
            found[inode] = _bytes_of(record)
    return found


def unanswering_peer(pid: int) -> str:
    """Return the address of a host to which a process keeps retransmitting, or ""."""
    for _, record in _connections_of([pid]):
        family, num_repeats, address = _PEER.unpack_from(record)
        if num_repeats >= MIN_REPEATS:
            peer = ipaddress.ip_address(address[:4] if family == socket.AF_INET else address)
            return str(getattr(peer, "ipv4_mapped", None) or peer)
    return ""


def growth(before: dict[int, int], now: dict[int, int]) -> int:
    """Return the bytes that were moved between two results of `tcp_bytes`."""
    return sum(max(0, count - before.get(inode, 0)) for inode, count in now.items())


def _connections_of(pids: Iterable[int]) -> Iterator[tuple[int, bytes]]:
    inodes = {inode for pid in pids for inode in _socket_inodes(pid)}
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError, struct.error):
            for record in _connections(family):
                (inode,) = _SOCKET_INODE.unpack_from(record)
                if inode in inodes:
                    yield inode, record


def _socket_inodes(pid: int) -> Iterator[int]:
    with contextlib.suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                kind, _, inode = os.readlink(f"/proc/{pid}/fd/{name}").partition(":")
                if kind == "socket":
                    yield int(inode.strip("[]"))


def _connections(family: int) -> Iterator[bytes]:
    """Yield the kernel's record of each established connection. See sock_diag(7)."""
    header = _HEADER.pack(_HEADER.size + _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST, 0, 0)
    request = _REQUEST.pack(
        family, socket.IPPROTO_TCP, 1 << (_INET_DIAG_INFO - 1), 1 << _ESTABLISHED
    )
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(1.0)
        kernel.send(header + request)
        while data := kernel.recv(1 << 16):
            while data:
                length, kind, *_ = _HEADER.unpack_from(data)
                if kind != _SOCK_DIAG_BY_FAMILY:  # the end, or an error
                    return
                yield data[_HEADER.size : length]
                data = data[_padded(length) :]


def _bytes_of(record: bytes) -> int:
    offset = _SOCKET_INODE.size
    while offset < len(record):
        length, kind = _ATTRIBUTE.unpack_from(record, offset)
        if kind == _INET_DIAG_INFO:
            return int(sum(_ACKED_AND_RECEIVED.unpack_from(record, offset + _ATTRIBUTE.size)))
        offset += _padded(length)
    return 0


def _padded(length: int) -> int:
    return max(4, (length + 3) & ~3)
