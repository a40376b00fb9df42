"""Hear of each change that a command and its descendants make to a file, before it happens.

A shell's `>> results.csv` and h5py's writes pass no hook in Python. So `unbroken check` starts its
command under a seccomp filter, which holds each such system call until a thread here has answered.
Reads and writes through an open descriptor are not held, so the training is as fast as ever.

The filter cannot be removed, and turns setuid bits off. A real job therefore never gets it.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import select
import struct
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from unbroken.worker.standby.tracer import CALLS, MACHINES, WRITING, Change, changes_of

_SECCOMP = (317, 277)
"""The system call's number on each of `MACHINES`."""

_NO_NEW_PRIVS, _SET_MODE_FILTER = 38, 1
_LISTENER = 0x18  # NEW_LISTENER, and TSYNC_ESRCH to rule out kernels that cannot continue a call
_IGNORES_SIGNALS = 0x20  # WAIT_KILLABLE_RECV, from Linux 5.19 on
_RECEIVE, _SEND, _CONTINUE = 0xC0502100, 0xC0182101, 1
_REQUEST = struct.Struct("QI4xi12x6Q")  # its id, the thread, the call's number and its arguments
_ANSWER = struct.Struct("QqiI")
_LOAD, _IF_EQUAL, _IF_ANY_BIT, _RETURN = 0x20, 0x15, 0x45, 0x06
_HOLD, _ALLOW = 0x7FC00000, 0x7FFF0000


@contextlib.contextmanager
def holding_changes(
    is_wanted: Callable[[Change], bool], before: Callable[[list[Change]], None]
) -> Iterator[ThreadPoolExecutor]:
    """Yield a thread whose child processes wait for `before` at each wanted change.

    If `before` raises OSError, the call fails with that error. It may wait for one of these
    processes, as long as that makes no wanted change. Nothing is held before Linux 5.7, or in
    a sandbox without seccomp.
    """
    with contextlib.ExitStack() as stack:
        # A filter belongs to a thread, and passes to the processes that this thread starts.
        starter = stack.enter_context(ThreadPoolExecutor(1))
        if (listener := starter.submit(_install_filter).result()) >= 0:
            stack.callback(os.close, listener)
            keeper = stack.enter_context(ThreadPoolExecutor(1))
            is_over = threading.Event()
            receiver = stack.enter_context(ThreadPoolExecutor(1))
            receiver.submit(_receive, listener, is_over, is_wanted, before, keeper)
            stack.callback(is_over.set)
        yield starter


def _calls() -> dict[int, list[str]]:
    """Return the roles of the arguments of each call that changes a file's content or name."""
    column = MACHINES.index(os.uname().machine)
    return {
        number: (row[2].replace("opened", "text") if "link" in name else row[2]).split()
        for name, row in CALLS.items()
        if isinstance(number := row[column], int) and "chmod" not in name
    }


def _install_filter() -> int:
    """Filter this thread. Returns the descriptor with the held calls, or -1."""
    if os.uname().machine not in MACHINES:
        return -1
    program = [(_LOAD, 0, 0, 0)]
    for number, roles in _calls().items():
        verdict = [(_RETURN, 0, 0, _HOLD)]
        if "flags" in roles:
            load_flags = (_LOAD, 0, 0, 16 + 8 * roles.index("flags"))
            verdict = [load_flags, (_IF_ANY_BIT, 0, 1, WRITING), *verdict, (_RETURN, 0, 0, _ALLOW)]
        program += [(_IF_EQUAL, 0, len(verdict), number), *verdict]
    program.append((_RETURN, 0, 0, _ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *row) for row in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    libc, seccomp = ctypes.CDLL(None), _SECCOMP[MACHINES.index(os.uname().machine)]
    libc.prctl(_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    for flags in (_LISTENER | _IGNORES_SIGNALS, _LISTENER):
        if (listener := libc.syscall(seccomp, _SET_MODE_FILTER, flags, header)) >= 0:
            break
    return int(listener)


def _receive(
    listener: int,
    is_over: threading.Event,
    is_wanted: Callable[[Change], bool],
    before: Callable[[list[Change]], None],
    keeper: ThreadPoolExecutor,
) -> None:
    def answer(request: int, changes: list[Change]) -> None:
        code = errno.EIO
        try:
            if changes:
                before(changes)
            code = 0
        except OSError as error:
            code = error.errno or code
        finally:
            with contextlib.suppress(OSError):  # the process has been killed
                fcntl.ioctl(
                    listener, _SEND, _ANSWER.pack(request, 0, -code, _CONTINUE * (not code))
                )

    calls = _calls()
    while not is_over.is_set():
        if not select.select([listener], [], [], 0.05)[0]:
            continue
        try:
            raw = fcntl.ioctl(listener, _RECEIVE, bytes(_REQUEST.size))
        except OSError:
            continue
        request, thread, number, *arguments = _REQUEST.unpack(raw)
        changes = []
        with contextlib.suppress(OSError, OverflowError):  # the call fails too
            changes = changes_of(thread, calls[number], arguments)
        if any(map(is_wanted, changes)):
            keeper.submit(answer, request, changes)
        else:
            answer(request, [])
