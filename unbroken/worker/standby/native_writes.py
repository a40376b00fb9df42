"""Keep a hot standby's native code and children from the job's files.

The job is still training, so a standby that opens its SQLite database or HDF5 file could damage it,
and Python's file hooks would not notice. `tracer` holds such calls of any code. Where tracing is
forbidden, the standby waits at the libraries that are known to write outside Python.
"""

from __future__ import annotations

import _thread
import contextlib
import ctypes
import functools
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from importlib.machinery import PathFinder
from typing import Any

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.standby import tracer

_PR_SET_PTRACER = 0x59616D61


class Trace:
    """The standby's end of its tracer."""

    def __init__(self, process: subprocess.Popen[bytes], channel: socket.socket) -> None:
        self._process = process
        self._channel = channel
        self._lock = threading.Lock()

    @classmethod
    def start(cls, orders: int, stderr: int) -> Trace | None:
        """Have this process traced. Returns None if it cannot be.

        Args:
            orders: See `Tracer`.
            stderr: Where the tracer names a held call, if this process cannot.
        """
        if os.uname().machine not in tracer.MACHINES:
            return None
        temporary: list[Any] = [
            "/tmp",
            "/var/tmp",
            "/dev/shm",
            os.environb.get(b"TMPDIR") or b"/tmp",
        ]
        command: list[Any] = [sys.executable, "-IS", tracer.__file__, str(orders)]
        ours, theirs = socket.socketpair()
        with contextlib.suppress(OSError):
            with theirs:
                process = subprocess.Popen(
                    [*command, *temporary],
                    stdin=theirs.fileno(),
                    stdout=theirs.fileno(),
                    stderr=stderr,
                    pass_fds=[orders] if orders >= 0 else [],
                )
            # By default, Yama lets only an ancestor trace a process.
            ctypes.CDLL(None).prctl(_PR_SET_PTRACER, process.pid, 0, 0, 0)
            ours.sendall(b"\0", socket.MSG_NOSIGNAL)
            if ours.recv(1):
                return cls(process, ours)
            process.wait()
        ours.close()
        return None

    def listen(self, on_held: Callable[[int, str], None]) -> None:
        """Have `on_held` called with the thread and the path of the first call that is held."""
        # A script that joins all threads does not see this one.
        _thread.start_new_thread(self._listen, (on_held,))

    def allow(self, path: str) -> None:
        """Let any code change this path, and all below it."""
        with self._lock, contextlib.suppress(OSError):  # it has been released
            self._channel.sendall(os.fsencode(path) + b"\0", socket.MSG_NOSIGNAL)

    def release(self) -> None:
        """End the tracing, and let the held calls proceed."""
        self._process.send_signal(tracer.RELEASE)

    def _listen(self, on_held: Callable[[int, str], None]) -> None:
        with self._channel, contextlib.suppress(OSError):
            while report := self._channel.recv(1 << 16):
                self.allow("")  # the answer
                thread, _, path = os.fsdecode(report[:-1]).partition(" ")
                on_held(int(thread), path)
        self._process.wait()


def _sqlite_writes(database: Any = "", *_: Any, **__: Any) -> bool:
    return database not in ("", ":memory:") and "mode=ro" not in str(database)


def _h5py_writes(file: Any, name: Any, mode: str = "r", *_: Any, **__: Any) -> bool:
    return mode != "r"


def _lmdb_writes(*_: Any, readonly: bool = False, **__: Any) -> bool:
    return not readonly


def _always(*_: Any, **__: Any) -> bool:
    return True


_WRITERS: list[tuple[str, str, Callable[..., bool]]] = [
    ("sqlite3", "connect", _sqlite_writes),
    ("sqlite3", "dbapi2.connect", _sqlite_writes),
    ("h5py", "File.__init__", _h5py_writes),
    ("lmdb", "open", _lmdb_writes),
    ("pyarrow.parquet", "ParquetWriter.__init__", _always),
]
"""A module, its function that opens a file, and whether a call with some arguments writes."""


class KnownWriters(contextlib.ExitStack):
    """Calls `wait` before one of `_WRITERS` opens a file for writing.

    The fork server has usually imported those that the job uses. The others wait at their import.
    """

    def __init__(self, wait: Callable[[str], None]) -> None:
        super().__init__()
        self._wait = wait
        with contextlib.suppress(ImportError):
            import sqlite3  # noqa: F401  (many libraries import it, and never write)
        for module, name, writes in _WRITERS:
            with contextlib.suppress(KeyError, AttributeError):
                self._guard(module, name, writes)
        sys.meta_path.insert(0, self)
        self.callback(sys.meta_path.remove, self)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> None:
        if any(name == module for module, _, _ in _WRITERS) and PathFinder.find_spec(name, path):
            self._wait(f"before it imports {name}")

    def _guard(self, module: str, name: str, writes: Callable[..., bool]) -> None:
        *owners, attribute = name.split(".")
        owner = functools.reduce(getattr, owners, sys.modules[module])
        original = getattr(owner, attribute)

        @functools.wraps(original, updated=())
        def guarded(*args: Any, **kwargs: Any) -> Any:
            if writes(*args, **kwargs):
                self._wait(f"before it writes with {module}")
            return original(*args, **kwargs)

        self.enter_context(Patch(declared.STANDBY_NATIVE_WRITES, owner, **{attribute: guarded}))
