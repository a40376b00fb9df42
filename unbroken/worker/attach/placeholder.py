"""Restart a Python program of an attached command while its parent keeps waiting.

If a shell script runs `prepare.py` and then `train.py`, a failure of `train.py` should restart only
that program. Before a program runs, its interpreter therefore forks. The child runs the program.
The parent stays behind as its *placeholder*, with the pid that the shell or the driver script
knows. It passes on signals, and when the child ends it asks the launcher whether to fork again or
to end in the same way.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import io
import os
import resource
import select
import signal
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, NoReturn

from unbroken.core.errors import Refused
from unbroken.core.host.os import adopt_orphans, die_with_parent
from unbroken.core.launch.attachment import Attachment, attachment_in_force
from unbroken.core.ports import SystemClock, environment, unix_time
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attached_link import (
    PLACEHOLDER,
    Exited,
    MayTrain,
    RankBegan,
    Rendezvous,
    Starting,
    ask,
    own_placeholder,
)
from unbroken.worker.exits import uncatchable, write_error_file
from unbroken.worker.job_files.killed_attempt import KILLED_ATTEMPT, begin_second_attempt
from unbroken.worker.rank_errors import note_rank, tell_last_error

_ENDING = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT}
_FORWARDED = {*_ENDING, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGWINCH}
_TRAINS = signal.SIGURG
"""The program sends this to its placeholder when it begins to train (`announce_training`)."""
_AWAITED = {*_FORWARDED, _TRAINS, signal.SIGCHLD}

USED_UP = (
    "the restart reads its standard input, but that is a pipe which the first start has emptied. "
    "Start the command again to train on. To let it restart by itself, use a file: `< FILE`"
)

_is_expected_to_train = False


def fork_program(attachment: Attachment, argv: list[str]) -> None:
    """Return in the process that is to run the program. Call while the interpreter starts."""
    starting = Starting(
        [ascii(word)[1:-1] for word in argv],
        {name: value for name, value in os.environ.items() if f"{name}{value}".isprintable()},
        is_in_background=signal.getsignal(signal.SIGINT) is signal.SIG_IGN,
    )
    order = ask(attachment.link, starting)
    if order.variables is None:
        # A rank that the script has started gets no placeholder.
        if (rank := environment("RANK") or environment("LOCAL_RANK")).isdigit():
            note_rank(int(rank))
            local = environment("LOCAL_RANK")
            script = os.path.basename(starting.argv[0])
            ask(attachment.link, RankBegan(int(local if local.isdigit() else rank), script))
            atexit.register(_report_error, os.getpid(), tell_last_error)
        return
    placeholder = os.getpid()
    os.environ[PLACEHOLDER] = str(placeholder)
    adopt_orphans(True)  # so that the launcher finds what a dead program has left running
    position = _input_position()
    had_input = not _is_input_used_up()
    is_first = True
    began_s = unix_time(SystemClock())
    while order.variables is not None:
        os.environ.update(order.variables)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
        on_child = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        child = os.fork()
        if not child:
            signal.signal(signal.SIGCHLD, on_child)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            _become_program(placeholder, is_first=is_first)
            if not is_first and had_input and _is_input_used_up():
                sys.stdin = io.TextIOWrapper(io.BufferedReader(_UsedUpInput(0, closefd=False)))
            if order.is_preparation:
                begin_second_attempt(began_s)
            return
        is_first = False
        code, is_wanted = _wait(child, attachment.supervisor)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        order = ask(attachment.link, Exited(code, is_wanted))
        if order.variables is not None and position is not None:
            os.lseek(0, position, os.SEEK_SET)
    _exit_like(code)


def expect_training(*_: object, has_stepped: bool = False) -> None:
    """Make this a training program, which is restarted even if it is killed in its set-up."""
    global _is_expected_to_train
    os.environb.pop(KILLED_ATTEMPT.encode(), None)
    attachment = attachment_in_force()
    is_news = has_stepped or (own_placeholder() and not _is_expected_to_train)
    if is_news and attachment is not None and not attachment.is_rank:
        ask(attachment.link, MayTrain(has_stepped))
    _is_expected_to_train = True


def is_training_program() -> bool:
    return _is_expected_to_train


def announce_training() -> None:
    """Make the placeholder drop its command line, so that `pkill -f train.py` spares it.

    The placeholder of a program that does not train keeps its command line: a script that kills its
    server by name means both processes.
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
    atexit.register(
        _report_error, os.getpid(), lambda error: write_error_file(error, error.__traceback__)
    )


def _report_error(pid: int, report: Callable[[BaseException], None]) -> None:
    """Report an uncaught error at exit, because the shell may have redirected the traceback."""
    error = getattr(sys, "last_value", None)
    if error is not None and os.getpid() == pid:
        report(error)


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

    Patch(declared.HYDRA_ERRORS, module, run_and_report=run_and_remember)


def patch_rendezvous(module: ModuleType) -> None:
    """Tell the launcher when a rank that the script has started waits for its peers."""
    init = module.init_process_group

    @functools.wraps(init)
    def init_process_group(*args: Any, **kwargs: Any) -> Any:
        attachment = attachment_in_force()
        if attachment is None or attachment.is_rank or attachment.is_managed:
            return init(*args, **kwargs)
        ask(attachment.link, Rendezvous(is_waiting=True))
        try:
            return init(*args, **kwargs)
        finally:
            ask(attachment.link, Rendezvous(is_waiting=False))

    # The package has the name too, if torch was imported before the hooks were installed.
    for owner in (module, sys.modules.get("torch.distributed")):
        if getattr(owner, "init_process_group", None) is init:
            Patch(declared.RENDEZVOUS, owner, init_process_group=init_process_group)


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
            # A signal that the program sends to its parent is meant for the placeholder's parent.
            os.kill(os.getppid() if info.si_pid == child else child, info.si_signo)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                return os.waitstatus_to_exitcode(ended[1]), is_wanted


def _input_position() -> int | None:
    """Return the offset of standard input, or None for a pipe or a terminal."""
    with contextlib.suppress(OSError):
        return os.lseek(0, 0, os.SEEK_CUR)
    return None


def _is_input_used_up() -> bool:
    """Return True for an empty pipe whose writer has ended."""
    poll = select.poll()
    poll.register(0, select.POLLIN)
    return poll.poll(0) == [(0, select.POLLHUP)]


class _UsedUpInput(io.FileIO):
    """The standard input of a restart, if the first start may have read all of it."""

    def readinto(self, buffer: Any) -> NoReturn:
        self.readall()

    def readall(self) -> NoReturn:
        with uncatchable():
            raise Refused(USED_UP)


def _exit_like(code: int) -> NoReturn:
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # do not replace the program's core dump
        with contextlib.suppress(OSError):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code if code >= 0 else 128 - code)
