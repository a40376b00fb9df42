"""End a process without the interpreter's teardown: when the job waits for it to be gone, and when
the teardown could abort.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import io
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

EXIT_WAIT_S = 10.0
"""How long a thread or an exit handler may hold up `exit_without_unwinding`."""


class Restarting(SystemExit):
    """Ends a worker with code 0 at a planned restart."""


class StoreThread(threading.Thread):
    """A daemon thread that calls torch's stores or collectives.

    It cannot be joined, because a dead peer may block it.

    If such a call returns during the interpreter's teardown, the process ends with SIGABRT. See
    `exit_process`.
    """

    def __init__(self, target: Callable[..., object], *args: Any, name: str) -> None:
        super().__init__(target=target, args=args, name=name, daemon=True)


def exit_process(code: str | int | None) -> NoReturn:
    """Do as `sys.exit`, but skip the teardown while a `StoreThread` runs.

    Only a process's entry point may call this.
    """
    if isinstance(code, int | None) and any(
        isinstance(thread, StoreThread) for thread in threading.enumerate()
    ):
        exit_without_teardown(code or 0)
    sys.exit(code)


def exit_without_teardown(code: int = 0) -> NoReturn:
    """Join threads, run exit handlers and close files, then exit.

    This skips the destruction of modules and native libraries, which is slow once torch is
    imported.
    """
    threading._shutdown()  # type: ignore[attr-defined]  # as a child of `multiprocessing` does
    _run_exit_handlers()
    _flush_streams()
    _close_files()
    os._exit(code)


def exit_without_unwinding(code: int) -> NoReturn:
    """Like `exit_without_teardown`, but for a call from inside the script.

    Its threads and children may wait for a `finally` that never runs, so each wait is cut short.
    """
    try:
        is_main = threading.current_thread() is threading.main_thread()
        is_fork = _is_forked_child()
        if is_main:
            with _interrupted_after(EXIT_WAIT_S):
                threading._shutdown()  # type: ignore[attr-defined]
        # A fork has copies of its parent's exit handlers and unwritten buffers.
        if is_main and not is_fork:
            with _interrupted_after(EXIT_WAIT_S):
                _run_exit_handlers()
        _flush_streams()
        if not is_fork:
            _close_files()
    finally:
        os._exit(code)


def _is_forked_child() -> bool:
    module = sys.modules.get("multiprocessing")
    is_child = module is not None and module.parent_process() is not None
    return is_child and "--multiprocessing-fork" not in sys.orig_argv


class _Overdue(BaseException):
    pass


@contextlib.contextmanager
def _interrupted_after(period_s: float) -> Iterator[None]:
    """Interrupt the block repeatedly, because `atexit` goes on with the next handler."""

    def interrupt(*_: object) -> None:
        raise _Overdue(f"unbroken has waited {period_s:g} s for this process to exit")

    signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, period_s, period_s)
    with contextlib.suppress(_Overdue):
        yield
    signal.setitimer(signal.ITIMER_REAL, 0)


def _run_exit_handlers() -> None:
    for finalizer, info in list(weakref.finalize._registry.items()):  # type: ignore[attr-defined]
        # These only unregister operators.
        if getattr(info.func, "__module__", "") == "torch.library":
            finalizer.atexit = False
    atexit._run_exitfuncs()


def _flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


def _close_files() -> None:
    # Checking against the abstract class is slow, and would load lazy modules.
    base: Any = io.IOBase.__base__
    for file in sorted(
        (one for one in gc.get_objects() if issubclass(type(one), base)), key=_layer
    ):
        with contextlib.suppress(Exception):  # the interpreter ignores these errors too
            if file.writable():
                file.close()
    ctypes.CDLL(None).fflush(None)


def _layer(file: object) -> int:
    """Order files so that each is closed before the one that it writes to: text, compression,
    buffer, descriptor.
    """
    if isinstance(file, io.TextIOBase):
        return 0
    return (
        3
        if isinstance(file, io.RawIOBase)
        else 2
        if isinstance(file, io.BufferedWriter | io.BufferedRandom)
        else 1
    )
