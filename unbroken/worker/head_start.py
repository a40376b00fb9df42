"""Start an attached job's fork server before its launcher, so that it imports torch meanwhile.

A process calls `begin` first thing if its command line suggests that it will launch workers. The
server then imports torch, and waits. `ForkServer.open` adopts it, and sends what it would have
started a server with. A wrong guess costs only time on another core: `adopt` discards a server that
does not fit, and the server starts again if a variable that affects its imports has changed.

This module has no slow import.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import NamedTuple

from unbroken.core.launch.attachment import without_bootstrap
from unbroken.core.launch.preload import server_environment

ROOM_FOR_TITLES = 4096
"""Padding, so that process titles overwrite the command line and not the environment, which
`end_strays` reads.
"""

SERVER_CODE = (
    "import sys; from unbroken.worker.forkserver.server import main; main(sys.argv[1:])"
    + " " * ROOM_FOR_TITLES
)

FLAG = "--head-start"

MARK = "UNBROKEN_LAUNCH_FILE"
MARK_BYTES = 4096
"""A launcher finds its processes by this variable in /proc, which shows only a program's first
environment. The server starts with a filler, and overwrites it.
"""

ADOPTION_S = 300.0
"""A server that no launcher has adopted by then exits, as under `accelerate` with one process."""

_LAUNCHERS = frozenset(
    {
        *("torchrun", "torch.distributed.run", "torch.distributed.launch"),
        *("accelerate", "accelerate.commands.launch", "deepspeed.launcher.launch"),
    }
)
_NOT_FORKED = _LAUNCHERS | {"deepspeed", "bash", "sh", "--help"}


class Server(NamedTuple):
    """A fork server's process, and the launcher's end of its connection."""

    process: subprocess.Popen[bytes]
    connection: Connection


class _Waiting(NamedTuple):
    server: Server
    inherited: object
    deadline_s: float


_waiting: _Waiting | None = None


def open_server(arguments: Sequence[str], variables: Mapping[str, str]) -> Server:
    """Start a fork server with these arguments after its descriptor."""
    ours, theirs = Pipe()
    with theirs:
        process = subprocess.Popen(
            server_command(theirs.fileno(), arguments),
            env=server_environment(variables),
            pass_fds=[theirs.fileno()],
            start_new_session=True,
        )
    return Server(process, ours)


def server_command(descriptor: int, arguments: Sequence[str]) -> list[str]:
    """Return the command line of a fork server."""
    return [sys.executable, "-u", "-c", SERVER_CODE, str(descriptor), *arguments]


def is_launcher(program: str) -> bool:
    """Return True for the script or module of a launcher that ours replaces."""
    return os.path.basename(program) in _LAUNCHERS


def begin_for_command(argv: Sequence[str]) -> None:
    """Call with the arguments of `unbroken run`, before its other imports."""
    if not any(word.partition("=")[0] == "--attach" for word in argv):
        return
    if not any(os.path.basename(word) in _NOT_FORKED or word.endswith(".sh") for word in argv):
        begin({"PYTHONHASHSEED": "1"})  # as the launcher sets it for the launch record


def begin(defaults: Mapping[str, str] | None = None) -> None:
    """Start a server that waits for `adopt`, best effort. `defaults` are further variables."""
    global _waiting
    if "torch" in sys.modules:  # there is little left to wait for
        return
    variables = without_bootstrap({**(defaults or {}), **os.environ, MARK: "-" * MARK_BYTES})
    with contextlib.suppress(OSError):
        deadline_s = time.monotonic() + ADOPTION_S / 2
        inherited = _inherited()
        _waiting = _Waiting(open_server([FLAG], variables), inherited, deadline_s)
        atexit.register(discard)


def adopt(modules: Sequence[str], variables: Mapping[str, str]) -> Server | None:
    """Return the waiting server, which now preloads `modules`, or None if none fits."""
    global _waiting
    waiting = _waiting
    if waiting is not None and modules[0] == "torch" and time.monotonic() < waiting.deadline_s:
        with contextlib.suppress(OSError):
            if waiting.inherited == _inherited():
                message = json.dumps([list(modules), server_environment(variables)])
                waiting.server.connection.send_bytes(message.encode())
                _waiting = None
                return waiting.server
    discard()
    return None


def discard() -> None:
    """End the waiting server, if there is one."""
    global _waiting
    if _waiting is not None:
        process, connection = _waiting.server
        _waiting = None
        connection.close()
        process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):  # it is blocked in the kernel
            process.wait(1)


def _inherited() -> object:
    """Return what a launcher may change before it opens its server, besides its variables."""
    return os.getcwd(), os.sched_getaffinity(0), resource.getrlimit(resource.RLIMIT_NOFILE)
