"""The process of a hot standby: it runs the script ahead of time, and waits where it needs to be a
real worker.

That is where the script opens its run, or earlier if it looks up a variable that is not known yet.
A standby in a group knows its rank and its peers. A single one has the variables of one likely
rank, without MASTER_ADDR. A lookup in `os.environ` *ties* it to that variable's value: it can only
become a rank that has the same value. Lookups in `os.environb` are not observed. Becoming a worker
is its *promotion*.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from multiprocessing.connection import Connection
from types import FrameType
from typing import Any

from msgspec import Struct
from setproctitle import setproctitle

from unbroken.core.host.os import set_oom_score
from unbroken.core.restarts.devices import VARIABLES
from unbroken.diagnosis.stacks import current_stack, own_stack, script_line
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch, real_caller
from unbroken.worker.link import LAUNCH_FILE, Parked, Unparked, tell
from unbroken.worker.standby.native_writes import KnownWriters, Trace
from unbroken.worker.standby.tracer import has_data

TITLE = "unbroken: hot standby"

OOM_SCORE = 1000
"""The highest `oom_score_adj`.

If the node runs out of memory, the kernel would otherwise kill a worker, which is larger.
"""

_KERNEL_CACHES = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "CUDA_CACHE_PATH")
_MAPPING_MODULES = ("os", "collections.abc", "unbroken.core.ports")
_current: Parking | None = None


class Rules(Struct, frozen=True, kw_only=True):
    """What a standby may do.

    Attributes:
        log: The file that takes the script's output until the promotion.
        unknown: The variables whose lookup waits for the promotion.
        is_in_group: It forms a process group with other standbys, and cannot decline its order.
        is_guarded: It waits before a side effect.
        spares_device: It waits before a large allocation on a device.
        is_quiet: An earlier one has said where the script waits.
    """

    log: str
    unknown: tuple[str, ...] = ()
    is_in_group: bool = False
    is_guarded: bool = False
    spares_device: bool = False
    is_quiet: bool = False


class Parking:
    """The state of a hot standby. It observes the lookups in `os.environ`, and takes the launcher's
    order in a background thread.

    Attributes:
        is_promoted: Set once this process is a worker.
        after_set_up: Is closed by `end_set_up`.
        free_device_share: Returns how much of its device's memory is free.
    """

    def __init__(self, rules: Rules) -> None:
        self.rules = rules
        self.is_promoted = threading.Event()
        self.after_set_up = ExitStack()
        self.free_device_share: Callable[[], float] = lambda: 1.0
        self._pid = os.getpid()
        self._given = dict(os.environ)
        self._read = set(VARIABLES)
        self._lock = threading.RLock()
        self._has_reported = False
        self._usual_oom_score: int | None = None
        self._trace: Trace | None = None
        self._log = rules.log
        self._streams = {number: os.dup(number) for number in (1, 2)}
        self._kind: Any = type(os.environ)
        self._getitem = self._kind.__getitem__

    def begin(
        self, orders: Connection, decode: Callable[[bytes], Any], redirect: Callable[[Any], None]
    ) -> None:
        """Start to observe.

        `decode` parses an order, and `redirect` sends the output where an accepted order wants it.
        """
        global _current
        for number in self._streams:
            with open(f"{self._log}.{number}", "wb") as file:
                os.dup2(file.fileno(), number)
        setproctitle(TITLE)
        self._usual_oom_score = set_oom_score(self._pid, OOM_SCORE)
        if self.rules.is_guarded:
            self._guard_files(orders)
        _current = self
        # Unlike a bound method, the lambda gets `environ` as its first argument.
        self._patch = Patch(
            declared.STANDBY_VARIABLES,
            self._kind,
            __getitem__=lambda environ, name: self._look_up(environ, name),  # noqa: PLW0108
        )
        threading.Thread(
            target=self._serve,
            args=(orders, decode, redirect),
            name="unbroken-standby",
            daemon=True,
        ).start()

    def wait(self, where: str, more: str = "") -> None:
        """Name the script's line, and return once this process is a worker."""
        if not self.is_promoted.is_set():
            line = script_line(own_stack())
            self.report(f"{where}, at {line}" if line else where, more)
            self.is_promoted.wait()

    def allow(self, path: str) -> None:
        """Let this standby and its children change a path, and all below it."""
        if self._trace is not None:
            self._trace.allow(path)

    def settle(self, where: str) -> None:
        """Tell the launcher that this process waits, and show where in its title."""
        parked = Parked(self.free_device_share())
        with self._lock:
            if not self.is_promoted.is_set():
                setproctitle(f"{TITLE} {where}")
                tell(parked, self._given.get(LAUNCH_FILE, ""))

    def go_on(self) -> None:
        """Take back `settle`, so that a planned change waits for the rest of the set-up."""
        with self._lock:
            if not self.is_promoted.is_set():
                setproctitle(TITLE)
                tell(Unparked(), self._given.get(LAUNCH_FILE, ""))

    def report(self, where: str, more: str = "") -> None:
        """Tell the launcher that this process waits, as `settle` does.

        The first call also prints the place, with the memory that this process takes.
        """
        import psutil

        self.settle(where)
        if self._has_reported or self.rules.is_quiet:
            return
        self._has_reported = True
        if self.rules.is_guarded and self._trace is None:
            more += ". ptrace is not available, so its native code may change the job's files"
        size = psutil.Process().memory_full_info().uss
        with self._lock:
            if not self.is_promoted.is_set():
                known = self._given.keys() & ({"RANK"} if self.rules.is_in_group else self._read)
                bound = ", ".join(
                    f"{name}={self._given[name]}"
                    for name in ("RANK", "LOCAL_RANK")
                    if name in known
                )
                text = (
                    f"a hot standby for {bound or 'any rank'} waits {where}. It takes "
                    f"{size / 1e6:,.0f} MB of host memory{more}"
                )
                os.write(self._streams[2], os.fsencode(f"unbroken: {text}\n"))

    def _guard_files(self, orders: Connection) -> None:
        self._trace = Trace.start(
            orders.fileno() if self.rules.is_in_group else -1,
            subprocess.DEVNULL if self.rules.is_quiet else self._streams[2],
        )
        if self._trace is None:
            self.after_set_up.enter_context(KnownWriters(wait_for_promotion))
            return
        self._trace.allow(os.path.dirname(self._log))  # the launcher's private folder
        for folder in filter(None, map(self._given.get, _KERNEL_CACHES)):
            self._trace.allow(os.path.realpath(folder))
        self._trace.listen(self._report_held)

    def _report_held(self, native_id: int, path: str) -> None:
        """For a child's call, name the line of the main thread."""
        threads = {thread.native_id: thread for thread in threading.enumerate()}
        line = script_line(
            current_stack(threads.get(native_id, threading.main_thread()).ident or 0)
        )
        self.report(f"before it changes {path}" + (f", at {line}" if line else ""))

    def _release(self) -> None:
        if self._trace is not None:
            self._trace.release()

    def _look_up(self, environ: Any, name: str) -> Any:
        if os.getpid() == self._pid and not self.is_promoted.is_set() and environ is os.environ:
            if name in self.rules.unknown and name not in self._names():
                self.wait(f"at the script's lookup of {name}")
            with self._lock:
                if not _is_own_copy(real_caller(sys._getframe(2))):
                    self._read.add(name)
                return self._getitem(environ, name)
        return self._getitem(environ, name)

    def _names(self) -> set[str]:
        return set(iter(os.environ))

    def _serve(
        self, orders: Connection, decode: Callable[[bytes], Any], redirect: Callable[[Any], None]
    ) -> None:
        with orders:
            while not self.is_promoted.is_set():
                try:
                    # Until the order is read, the tracer sees it too. Afterwards, a held call that
                    # has the GIL would never be released.
                    if self.rules.is_in_group and orders.poll(None) and has_data(orders.fileno()):
                        self._release()
                    order = decode(orders.recv_bytes())
                except (EOFError, OSError):
                    os._exit(0)
                with self._lock:
                    changed = {name for name, _ in self._given.items() ^ order.env.items()}
                    accepts = self.rules.is_in_group or not changed & self._read
                    if not self.rules.is_in_group:
                        if accepts:
                            self._release()
                        orders.send_bytes(b"accepted" if accepts else b"")
                    if accepts:
                        self._promote(order, changed, redirect)

    def _promote(self, order: Any, changed: set[str], redirect: Callable[[Any], None]) -> None:
        self._patch.undo()
        if self._usual_oom_score is not None:
            set_oom_score(self._pid, self._usual_oom_score)
        _update(changed, self._given, order.env)
        for number, saved in self._streams.items():
            os.dup2(saved, number)
            os.close(saved)
        redirect(order)
        for number in self._streams:
            with (
                open(f"{self._log}.{number}", "rb") as held,
                open(number, "wb", closefd=False) as stream,
            ):
                shutil.copyfileobj(held, stream)
        self.is_promoted.set()


def parking() -> Parking | None:
    """Return this process's parking if it is a hot standby that has not been promoted."""
    return (
        _current
        if _current is not None
        and _current._pid == os.getpid()
        and not _current.is_promoted.is_set()
        else None
    )


def wait_for_promotion(where: str) -> None:
    """In a hot standby, report `where` it waits and block until the promotion. A worker goes on."""
    if (standby := parking()) is not None:
        standby.wait(where)


def was_standby() -> bool:
    """Return True if this process has begun as a hot standby."""
    return _current is not None


def end_set_up() -> None:
    """Remove a former standby's hooks.

    Call in the script's thread, because the promotion may come in the middle of an operator.
    """
    if _current is not None:
        _current.after_set_up.close()


def _update(names: set[str], given: Mapping[str, str], wanted: Mapping[str, str]) -> None:
    """Give variables their wanted values, unless the script has set them itself."""
    for name in [name for name in names if os.environ.get(name) == given.get(name)]:
        if name in wanted:
            os.environ[name] = wanted[name]
        else:
            del os.environ[name]


def _is_own_copy(frame: FrameType | None) -> bool:
    """Return True if unbroken itself is going through all variables, which does not tie the process
    to their values.
    """
    while frame is not None and frame.f_globals.get("__name__") in _MAPPING_MODULES:
        if frame.f_code.co_name == "environment":
            return False
        frame = frame.f_back
    return frame is not None and str(frame.f_globals.get("__name__")).startswith("unbroken.")
