"""Ports that are already bound when a test hands them to a server."""

import atexit
import collections
import socket

MAX_RESERVED = 64
"""Older reservations belong to tests that have ended."""

_reserved = collections.deque()


def reserve_port():
    """Return a TCP port that the kernel gives to no other socket.

    The port stays bound here, without listening, so connections to it are refused. A server can
    still listen on it, also again after a restart, because servers set SO_REUSEADDR. A port that
    was only found free could be taken before the server binds it.
    """
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    _reserved.append(holder)
    if len(_reserved) > MAX_RESERVED:
        _reserved.popleft().close()
    return holder.getsockname()[1]


@atexit.register
def _release():
    while _reserved:
        _reserved.pop().close()
