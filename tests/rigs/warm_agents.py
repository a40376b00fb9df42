"""Fork the agents of runs opened inside the test process from a server that has imported the agent.

The imports cost more than most of these tests. Runs in other processes start their agents the
normal way.
"""

from __future__ import annotations

import atexit
import functools
import gc
import importlib
import json
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence

from setproctitle import setproctitle

from unbroken.agent.channel import agent_environment
from unbroken.core.os import start_module

ROOM_FOR_TITLES = " " * 4096


_OWNER = os.getpid()
_lock = threading.Lock()


@functools.cache
def _server() -> subprocess.Popen[str]:
    command = [sys.executable, __file__, ROOM_FOR_TITLES]
    server = subprocess.Popen(
        command, env=agent_environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    atexit.register(
        lambda: os.getpid() == _OWNER and (server.kill(), server.__exit__(None, None, None))
    )
    return server


def start_warm(module: str, args: Sequence[str], env: Mapping[str, str], log: str) -> int:
    """A replacement for `start_module`."""
    if os.getpid() != _OWNER:  # a forked test may have set limits that its agent must inherit
        return start_module(module, args, env, log)
    with _lock:
        print(
            json.dumps([module, args, dict(env), log, os.getcwd()]),
            file=_server().stdin,
            flush=True,
        )
        return int(_server().stdout.readline())


def become(module: str, args: list[str], env: dict[str, str], log: str, cwd: str) -> None:
    """Turn this forked process into what `start_module` would have started."""
    os.setsid()
    os.chdir(cwd)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with open(os.devnull) as nothing, open(log, "ab") as output:
        for number, file in enumerate((nothing, output, output)):
            os.dup2(file.fileno(), number)
    setproctitle(" ".join([sys.executable, "-m", module, *args]))
    os.environ.clear()
    os.environ.update(env)
    tempfile.tempdir = None
    sys.argv = [module, *args]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def serve() -> None:
    """Fork one agent per line of input and print its pid."""
    importlib.import_module("unbroken.agent.coordinator")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # no zombies
    gc.freeze()
    for line in sys.stdin:
        pid = os.fork()
        if pid == 0:
            become(*json.loads(line))
            return
        print(pid, flush=True)


if __name__ == "__main__":
    serve()
