"""The launcher's end of the fork server, which imports libraries once and forks the workers.

A restart then need not import torch again. The server also *learns* the script's other imports,
which one worker logs: it forks a *successor*, which repeats them and then takes its place. If an
import makes forking unsafe (*spoils* the successor), the old server is still there.

At the first start, the successor *follows* the log, and imports while the worker does. Later ones
get a finished list.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from multiprocessing.reduction import send_handle
from typing import Any, NamedTuple

import msgspec

from unbroken.core.host.os import adopt_orphans, descendants, pidfd, wait_any
from unbroken.core.launch.preload import Warmed
from unbroken.core.ports import whole_environment
from unbroken.worker import head_start
from unbroken.worker.forkserver import imports
from unbroken.worker.forkserver.server import Extend, Order, Park, StandBy, Standing, Started

WARM_UP_TIMEOUT_S = 120.0
"""Importing torch can take minutes on a cold network file system.

After this timeout, workers start without the fork server.
"""

ORDER_TIMEOUT_S = 30.0
"""One fork takes milliseconds."""

END_TIMEOUT_S = 30.0
"""How long to wait for a killed server to exit before abandoning it."""

MAX_SUCCESSORS = 16
"""A script that keeps importing new libraries stops being followed after this many servers."""


class ServerLost(RuntimeError):
    """The fork server has stopped responding."""


class _Successor(NamedTuple):
    """A server that is still importing `entries`. They are empty while it follows the log."""

    process: ForkedProcess
    connection: Connection
    entries: list[imports.Import]


class ForkServer:
    """The launcher's end of a warm fork server. Use it only from the main thread.

    Args:
        modules: The modules to import before the first worker starts.
        import_log: A file in which a worker records its further imports for `learn`, or "" to
            import only `modules`.
    """

    def __init__(self, modules: Sequence[str], import_log: str = "") -> None:
        self.import_log = import_log
        self._log = imports.Log(import_log)
        self._pending: list[imports.Import] = []
        self._successor: _Successor | None = None
        self._num_successors = 0
        self._is_careful = False
        self._tried: set[str] = set()
        self._learned: dict[str, imports.Import] = {}
        self._inherited = imports.variables(dict(os.environb))
        """The checksums of the variables that this node gives to the server and the
        workers alike.
        """
        self._devices: dict[str, str] = {}
        self._fallback: tuple[subprocess.Popen[bytes] | ForkedProcess, Connection] | None = None
        """The last server that did not know the visible devices, if the present one does."""
        self._reported: set[str] = set()
        self._modules = tuple(modules)
        self._process: subprocess.Popen[bytes] | ForkedProcess | None = None
        self._connection: Connection | None = None
        self._is_ready = False
        self.has_forked = False
        self.promote: Callable[[Order], int | None] = lambda order: None
        self.standby: tuple[int, ...] = ()
        self.dropped: dict[str, str] = {}

    def open(self) -> None:
        """Start the server. It imports its modules in the background."""
        arguments = self._modules, whole_environment()
        server = head_start.adopt(*arguments) or head_start.open_server(*arguments)
        self._process, self._connection = server

    @property
    def pid(self) -> int | None:
        """The server's process, None when there is none."""
        return self._process.pid if self._process is not None else None

    @property
    def pids(self) -> list[int]:
        """The server, its successor with any fork of that, and the standby processes.

        All of them outlive a restart.
        """
        servers = (
            self._process,
            self._successor.process if self._successor else None,
            self._fallback[0] if self._fallback else None,
        )
        probes = descendants(self._successor.process.pid) if self._successor else ()
        return [*(server.pid for server in servers if server is not None), *probes, *self.standby]

    def warm_up(self) -> None:
        """Wait until the server is ready. If it has died, the next `fork` raises."""
        with contextlib.suppress(ServerLost):
            self._warm_up()

    def follow(self, argv: tuple[str, ...], per_worker: tuple[str, ...]) -> None:
        """Repeat the imports of the first workers while they make them. `learn` ends this.

        Call when they have just started. `Extend` describes the arguments.
        """
        if self.import_log and not (self._num_successors or self._learned):
            self._extend([], argv, per_worker, self._log)

    def stop_following(self) -> None:
        """Undo `follow`, because that process has turned out to be no worker."""
        if self._successor is not None and not self._successor.entries:
            self._drop_successor()

    def learn(
        self,
        argv: tuple[str, ...],
        per_worker: tuple[str, ...],
        say: Callable[[str], None],
        *,
        may_import: bool = True,
    ) -> None:
        """Preload the libraries that the workers have imported.

        Call periodically; it never waits for an import.

        `Extend` describes `argv` and `per_worker`. Modules that are unsafe to preload are left to
        the workers, and reported to `say`. Without `may_import`, no new work begins.
        """
        for name in set(per_worker) - self._devices.keys():
            self._inherited.pop(name, None)
        successor = self._successor
        if successor is not None and successor.connection.poll():
            self._hear_successor(successor, say)
        entries = self._log.read()[1] if self.import_log else []
        # Each new worker logs the skipped ones again.
        entries = [entry for entry in entries if entry.name not in self._tried]
        self._tried.update(entry.name for entry in entries)
        self._learned |= {entry.name: entry for entry in entries}
        self._pending += entries

        successor = self._successor
        is_following = successor is not None and not successor.entries
        # A new successor starts only once a call has found no new imports. One that follows the log
        # ends as soon as no import is in progress: most restarts need only those of the set-up.
        is_ready = not self._log.is_importing if is_following else not entries
        if not (self._pending and is_ready):
            return
        if successor is None and may_import:
            self._extend(self._pending, argv, per_worker)
            self._pending = []
        elif successor is not None and is_following:
            self._successor = successor._replace(entries=self._pending)
            self._pending = []
            # An empty message tells it to stop following, and to report.
            with contextlib.suppress(OSError):  # `_hear_successor` finds out why it has ended
                successor.connection.send_bytes(b"")

    def _extend(
        self,
        entries: list[imports.Import],
        argv: tuple[str, ...],
        per_worker: tuple[str, ...],
        log: imports.Log | None = None,
    ) -> None:
        self._num_successors += 1
        if self._num_successors >= MAX_SUCCESSORS:
            self.import_log = ""
        ours, theirs = Pipe()
        with theirs, contextlib.suppress(ServerLost):  # the next `fork` reports it
            request = Extend(
                entries=tuple(entries),
                argv=argv,
                per_worker=tuple(name for name in per_worker if name not in self._devices),
                is_careful=self._is_careful,
                devices=self._devices,
                log=log,
            )
            self._successor = _Successor(ForkedProcess(self._start(request, theirs)), ours, entries)

    def use_devices(self, devices: Mapping[str, str]) -> None:
        """Set the variables that list the visible devices of all later workers.

        Libraries such as DeepSpeed count the devices at import. After a change, they are dropped
        and learned again from the next workers.
        """
        if devices == self._devices:
            return
        self._devices = dict(devices)
        self._inherited |= imports.variables(
            {os.fsencode(name): os.fsencode(value) for name, value in devices.items()}
        )
        self._drop_successor()
        self._log.read()
        self._pending.clear()
        self._tried.clear()
        if self._fallback is not None:
            self._stop()
            self._process, self._connection = self._fallback
            self._fallback = None
            self._is_ready = True

    @property
    def is_learning(self) -> bool:
        """True while imports are on their way into the server."""
        return bool(self._pending or (self._successor is not None and self._successor.entries))

    @property
    def has_importing_standbys(self) -> bool:
        """True if each new standby may import a library for its local rank."""
        return self._fallback is not None

    @property
    def num_learned(self) -> int:
        """The length of `portable_imports`."""
        return len(self._learned)

    def portable_imports(self) -> list[imports.Import]:
        """Return the imports that `learn` has seen, for another node's server to `adopt`."""
        return [entry.relative_to(self._inherited) for entry in self._learned.values()]

    def adopt(self, entries: Sequence[imports.Import]) -> None:
        """Have `learn` preload another node's imports.

        Those that it skips are tried again when a worker of this node logs them.
        """
        if not self.import_log:
            return
        new = {
            entry.name: entry.applied_to(self._inherited)
            for entry in entries
            if entry.name not in self._learned
        }
        self._learned |= new
        self._pending += new.values()

    def close(self) -> None:
        """Stop the server, its successor and the standby processes. Workers keep running."""
        self._drop_successor()
        self._stop()
        if self._fallback is not None:
            self._process, self._connection = self._fallback
            self._fallback = None
            self._stop()

    def _hear_successor(self, successor: _Successor, say: Callable[[str], None]) -> None:
        """Switch to a successor that is ready.

        If an import was unsafe, queue all again for a *careful* successor, which tries each import
        in a fork first.
        """
        try:
            warmed = msgspec.json.decode(successor.connection.recv_bytes(), type=Warmed)
        except (EOFError, OSError):
            name = successor.entries[0].name if successor.entries else "the first import"
            warmed = Warmed(
                dropped={name: "or a later import ended the fork server"}, spoiled_by=name
            )
        if not warmed.spoiled_by:
            if (
                warmed.knows_devices
                and self._fallback is None
                and self._process is not None
                and self._connection is not None
            ):
                self._fallback = self._process, self._connection
                self._process = self._connection = None
            self._stop()
            self._process = successor.process
            self._connection = successor.connection
            self._is_ready = True
            self._successor = None
            self._report(warmed.dropped, say)
            return
        self._drop_successor()
        if self._is_careful:
            say(
                f"restarts will import {warmed.spoiled_by} and later libraries again, because it "
                f"{warmed.dropped[warmed.spoiled_by]}"
            )
            self.import_log = ""
            self._pending = []
        else:
            self._pending = [*successor.entries, *self._pending]
            self._is_careful = True

    def _report(self, skipped: dict[str, str], say: Callable[[str], None]) -> None:
        """Name the first skipped module of each library."""
        for name, reason in skipped.items():
            if (library := name.partition(".")[0]) not in self._reported:
                self._reported.add(library)
                say(
                    f"restarts will import {name} and the modules that need it again, because it "
                    f"{reason}"
                )

    def _drop_successor(self) -> None:
        if self._successor is not None:
            _kill(self._successor.process)
            self._successor.connection.close()
            self._successor = None

    def _stop(self) -> None:
        if self._connection is not None:
            self._connection.close()
        if self._process is not None:
            _kill(self._process)
        for pid in self.standby:
            _kill(ForkedProcess(pid))
        self._process = None
        self._connection = None
        self._is_ready = False
        self.standby = ()

    def fork(self, order: Order) -> int:
        """Start one worker as a child of this process and return its pid.

        Raises ServerLost on failure.
        """
        self._warm_up()
        pid = self.promote(order) or self._start(order)
        self.standby = tuple(other for other in self.standby if other != pid)
        self.has_forked = True
        return pid

    def park(self, request: Park) -> tuple[int, Connection]:
        """Start a hot standby, and return its pid and the connection for its orders.

        Raises ServerLost on failure.
        """
        self._warm_up()
        ours, theirs = Pipe()
        with theirs:
            return self._start(request, theirs), ours

    def stand_by(self, count: int, environments: Sequence[dict[str, str]] = ()) -> None:
        """Keep `count` standby processes, best effort.

        Each costs a fork, 15 to 24 ms with torch imported.

        For each worker environment in `environments`, one process creates that worker's device
        context in advance.
        """
        if not self.has_forked or len(self.standby) >= count:
            return
        adopt_orphans(True)
        try:
            self._say(StandBy(count=count, environments=tuple(environments)))
            self.standby = self._hear(Standing, ORDER_TIMEOUT_S).pids
        except ServerLost:
            self.has_forked = False  # the next order finds out and says why
        finally:
            adopt_orphans(False)

    def _warm_up(self) -> None:
        """Wait until the server is ready.

        If a module makes it unsafe to fork, restart it without that module.
        """
        while not self._is_ready:
            warmed = self._hear(Warmed, WARM_UP_TIMEOUT_S)
            self.dropped |= warmed.dropped
            if warmed.spoiled_by:
                self.close()
                self._modules = tuple(name for name in self._modules if name not in self.dropped)
                self.open()
            self._is_ready = not warmed.spoiled_by

    def _start(self, request: Order | Extend | Park, attached: Connection | None = None) -> int:
        """Have the server fork a process, adopt it, and return its pid."""
        adopt_orphans(True)
        try:
            self._say(request, attached)
            started: Started = self._hear(Started, ORDER_TIMEOUT_S)
        finally:
            adopt_orphans(False)
        if started.error:
            raise ServerLost(started.error)
        return started.pid

    def _say(
        self, order: Order | StandBy | Extend | Park, attached: Connection | None = None
    ) -> None:
        assert self._connection is not None
        try:
            self._connection.send_bytes(msgspec.json.encode(order))
            if attached is not None:
                send_handle(self._connection, attached.fileno(), self.pid)
        except OSError as error:
            raise ServerLost(str(error)) from error

    def _hear(self, kind: type[Any], timeout_s: float) -> Any:
        assert self._connection is not None
        try:
            if not self._connection.poll(timeout_s):
                raise ServerLost(f"no answer within {timeout_s:g} s")
            return msgspec.json.decode(self._connection.recv_bytes(), type=kind)
        except (EOFError, OSError, msgspec.MsgspecError) as error:
            raise ServerLost(f"it ended: {type(error).__name__}") from error


def _kill(process: subprocess.Popen[bytes] | ForkedProcess) -> None:
    # init reaps a process that is stuck in the kernel.
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        process.kill()
        process.wait(END_TIMEOUT_S)


class ForkedProcess:
    """An adopted child process, with the part of `Popen`'s interface that the launcher uses."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """Reap the process and return its exit code (negative for a signal), or None if it is
        running.
        """
        if self.returncode is None:
            found, status = os.waitpid(self.pid, os.WNOHANG)
            if found:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def kill(self) -> None:
        """Send SIGKILL unless the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)

    def wait(self, timeout: float) -> int:
        """Wait for the exit code. Raises subprocess.TimeoutExpired after `timeout`."""
        if self.poll() is None:
            with open(pidfd(self.pid), "rb", 0) as process:
                wait_any([process.fileno()], timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired(f"worker {self.pid}", timeout)
        return code
