"""Act as init if `unbroken` is a container's process 1. `__main__.py` calls this first.

The kernel gives that process every orphan, drops the signals that it has no handler for, and kills
the container when it exits. This module has no slow import, because a signal is lost until it runs.
"""

from __future__ import annotations

import contextlib
import os
import signal

_SENT_BY_KERNEL = 128
_FROM_KEYBOARD = (signal.SIGINT, signal.SIGQUIT)
_LEFT_ALONE = {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}


def continue_as_child() -> None:
    """If this is process 1, fork and return in the child.

    The parent passes signals on, reaps orphans, and exits with the child's code.
    """
    if os.getpid() != 1:
        return
    awaited = signal.valid_signals() - _LEFT_ALONE
    blocked_before = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    child = os.fork()
    if child == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked_before)
        return
    while (code := _reap().get(child)) is None:
        info = signal.sigwaitinfo(awaited)
        # The child gets a terminal's signals itself, and a second Ctrl-C would kill the workers.
        is_shared = info.si_signo in _FROM_KEYBOARD and info.si_code == _SENT_BY_KERNEL
        if info.si_signo != signal.SIGCHLD and not is_shared:
            os.kill(child, info.si_signo)
    # A launcher that was killed could not wait for its agent, which now writes the last snapshot.
    while code < 0 and _has_agent():
        signal.sigtimedwait({signal.SIGCHLD}, 1)
        _reap()
    os._exit(code if code >= 0 else 128 - code)


def _reap() -> dict[int, int]:
    """Return the exit codes of the children that have ended, by pid."""
    codes = {}
    with contextlib.suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    return codes


def _has_agent() -> bool:
    from unbroken.core.host.os import command_lines

    return any("unbroken.agent" in " ".join(words) for _, words in command_lines())
