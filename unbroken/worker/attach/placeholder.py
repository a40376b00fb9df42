"""Restart a Python program of an attached command while its parent keeps waiting.

Before the program runs, its interpreter forks. The child runs the program. The parent stays behind
as its *placeholder*, with the pid that the shell or the driver script knows. It passes on signals,
and when the child ends it asks the launcher whether to fork again or to end in the same way.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import resource
import signal
import stat
import sys
from collections.abc import Callable
from types import ModuleType
from typing import NoReturn

from unbroken.core.attachment import Attachment
from unbroken.core.os import adopt_orphans, die_with_parent
from unbroken.core.patches import Patch
from unbroken.worker.attached_link import PLACEHOLDER, Exited, Starting, ask, own_placeholder
from unbroken.worker.exits import write_error_file

_ENDING = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT}
_FORWARDED = {*_ENDING, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGWINCH}
_TRAINS = signal.SIGURG
_AWAITED = {*_FORWARDED, _TRAINS, signal.SIGCHLD}


def fork_program(attachment: Attachment, argv: list[str]) -> None:
    """Return in the process that is to run the program. Call while the interpreter starts."""
    starting = Starting(
        [ascii(word)[1:-1] for word in argv],
        {name: value for name, value in os.environ.items() if f"{name}{value}".isprintable()},
    )
    variables = ask(attachment.link, starting).variables
    if variables is None:
        return
    placeholder = os.getpid()
    os.environ[PLACEHOLDER] = str(placeholder)
    adopt_orphans(True)  # so that the launcher finds what a dead program has left running
    before = _positions()
    is_first = True
    while variables is not None:
        os.environ.update(variables)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
        on_child = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        child = os.fork()
        if not child:
            signal.signal(signal.SIGCHLD, on_child)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            _become_program(placeholder, is_first=is_first)
            return
        is_first = False
        code, is_wanted = _wait(child, attachment.supervisor)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        exited = Exited(code, is_wanted, _has_passed_data(before, attachment.supervisor))
        variables = ask(attachment.link, exited).variables
        if variables is not None and before[0] is not None:
            os.lseek(0, before[0], os.SEEK_SET)
    _exit_like(code)


def announce_training() -> None:
    """Make the placeholder drop its command line, so that `pkill -f train.py` spares it.

    That of a tool keeps it: a script that kills its server by name means both processes.
    """
    if placeholder := own_placeholder():
        with contextlib.suppress(OSError):
            os.kill(placeholder, _TRAINS)


def _become_program(placeholder: int, *, is_first: bool) -> None:
    die_with_parent()
    if os.getppid() != placeholder:
        os._exit(1)
    if not is_first:
        _set_title(" ".join(sys.orig_argv))
    atexit.register(_report_error, os.getpid())


def _report_error(pid: int) -> None:
    """The shell may have redirected the traceback, so the launcher needs an error file."""
    error = getattr(sys, "last_value", None)
    if error is not None and os.getpid() == pid:
        write_error_file(error, error.__traceback__)


def patch_hydra(module: ModuleType) -> None:
    """Leave the error for `_report_error`, although Hydra catches it and exits with 1."""
    run_and_report = module.run_and_report

    def run_and_remember(function: Callable[[], object]) -> object:
        try:
            return run_and_report(function)
        except SystemExit as end:
            if end.code == 1 and isinstance(end.__context__, Exception):
                sys.last_value = end.__context__
            raise

    Patch(module, run_and_report=run_and_remember)


def _set_title(title: str) -> None:
    os.putenv("SPT_NOENV", "1")  # the launcher finds its processes by their environment
    from setproctitle import setproctitle

    setproctitle(title)


def _wait(child: int, launcher: int) -> tuple[int, bool]:
    """Return the child's exit code, and whether a process of the command has told it to end."""
    is_wanted = False
    while True:
        info = signal.sigwaitinfo(_AWAITED)
        if info.si_signo == _TRAINS:
            _set_title("unbroken: placeholder")
        elif info.si_signo in _FORWARDED:
            is_wanted |= info.si_signo in _ENDING and info.si_pid != launcher
            os.kill(os.getppid() if info.si_pid == child else child, info.si_signo)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                return os.waitstatus_to_exitcode(ended[1]), is_wanted


def _positions() -> list[int | None]:
    """Return the offsets of standard input and output, or None for a pipe or a terminal."""
    positions: list[int | None] = [None, None]
    for fd in (0, 1):
        with contextlib.suppress(OSError):
            positions[fd] = os.lseek(fd, 0, os.SEEK_CUR)
    return positions


def _has_passed_data(before: list[int | None], launcher: int) -> bool:
    """A tool that starts again would miss a part of its input, or write its output twice."""
    with contextlib.suppress(OSError):
        is_own = [os.path.samefile(fd, f"/proc/{launcher}/fd/{fd}") for fd in (0, 1)]
        has_read = not is_own[0] and stat.S_ISFIFO(os.fstat(0).st_mode)
        is_log = is_own[1] or os.path.sameopenfile(1, 2)
        has_written = before[1] is None or _positions()[1] != before[1]
        return has_read or (has_written and not is_log)
    return True


def _exit_like(code: int) -> NoReturn:
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the program's own core must stay
        with contextlib.suppress(OSError):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code if code >= 0 else 128 - code)
