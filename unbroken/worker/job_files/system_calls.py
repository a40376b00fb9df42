"""Hear of each change that a command and its descendants make to a file, before it happens.

A shell's `>> results.csv` and h5py's writes pass no hook in Python. So `unbroken check` traces its
command with ptrace, as strace does, which every Linux since 3.5 can do.

A stop at each system call would slow the training. A seccomp filter therefore lets all calls pass
that change no file. It is left out where the system refuses it. It also turns setuid bits off, so a
command that needs `fusermount` or `sudo` runs without it, and those programs are not traced.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import signal
import stat
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Protocol

from unbroken.core.errors import Refused
from unbroken.worker.standby import tracer
from unbroken.worker.standby.tracer import MACHINES, Change, ptrace, read_memory

CANNOT_TRACE = (
    "the check traces the command in order to put its files back, and this host does not allow "
    "that ({cause}). Run it outside a debugger, on x86-64 or ARM64, with kernel.yama.ptrace_scope "
    "at 0 or 1. A container may need --cap-add SYS_PTRACE"
)

_CALLS = {
    # To link a file does not change it.
    name: (*row[:2], row[2].replace("opened", "text") if "link" in name else row[2])
    for name, row in tracer.CALLS.items()
    if "chmod" not in name
} | {
    "write": (1, 64, "descriptor bytes"),
    "writev": (20, 66, "descriptor vector"),
    "execve": (59, 221, "program"),
}

"""For each traced call: its number on x86-64 and on ARM64, and the *roles* of its arguments."""

# Constants of ptrace, of prctl, and of seccomp's BPF programs.
_CONTINUE, _GET_REGISTERS, _LISTEN = 7, 0x4204, 0x4208
_FOLLOW_ALL, _KILL_ON_EXIT = 0x9F, 0x100000  # the standby's options, and TRACESECCOMP
_SET_OPTIONS, _EVENT_SECCOMP = 0x4200, 7
_SET_SECCOMP, _NO_NEW_PRIVS, _MODE_FILTER = 22, 38, 2
_LOAD, _IF_EQUAL, _IF_ANY_BIT, _RETURN = 0x20, 0x15, 0x45, 0x06
_HOLD, _ALLOW = 0x7FF00000, 0x7FFF0000


class Listener(Protocol):
    """Hears of the calls. If a method raises, the call is not made, and the command is ended.

    The methods that return a bool must not touch a file, whose FUSE server may be traced too.
    """

    def is_wanted(self, path: str) -> bool:
        """Return True if `before_call` must hear of a change to this path."""

    def before_call(self, changes: list[Change]) -> None:
        """Prepare for a call that creates, opens, renames or removes a file."""

    def is_log(self, path: str) -> bool:
        """Return True if `before_write` must hear of the writes to this file."""

    def before_write(self, path: str, data: bytes) -> None:
        """Note what is about to be written."""

    def before_privileged(self, program: str) -> None:
        """Note that a setuid program is about to start, and will not be traced."""


class Tracer:
    """Runs one command. It takes over this process's signals and children.

    Args:
        may_filter: The command needs no setuid program.
    """

    def __init__(self, listener: Listener, *, may_filter: bool) -> None:
        if os.uname().machine not in MACHINES:
            raise Refused(CANNOT_TRACE.format(cause=os.uname().machine))
        column = MACHINES.index(os.uname().machine)
        self._calls = {
            number: row[2].split()
            for row in _CALLS.values()
            if isinstance(number := row[column], int)
        }
        self._listener = listener
        self._may_filter = may_filter
        self._resume = tracer.SYSCALL
        """The ptrace request that lets a thread go on. Without a filter, it stops at each call."""
        self._keeper = ThreadPoolExecutor(1)  # the other processes go on during a long copy
        self._held: dict[int, Future[int | None]] = {}
        """The threads that stay stopped until the listener has prepared for their call."""
        self._error: BaseException | None = None

    def run(self, command: list[str]) -> int:
        """Return the command's exit code. SIGTERM is passed on to it.

        Raises:
            Refused: The command cannot be traced, and has not been started.
        """
        signals = signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP
        child = self._start(command, signal.pthread_sigmask(signal.SIG_BLOCK, signals))
        while True:
            if signal.sigwait(signals) == signal.SIGTERM:
                os.kill(child, signal.SIGTERM)
            for thread, status in list(_events()):  # all of them, so that a busy one starves none
                if os.WIFSTOPPED(status):
                    self._stopped(thread, status)
                elif thread == child:
                    self._keeper.shutdown()
                    if self._error is not None:
                        raise self._error
                    code = os.waitstatus_to_exitcode(status)
                    return code if code >= 0 else 128 - code
            for thread in [thread for thread, work in self._held.items() if work.done()]:
                self._release(thread, child)

    def _start(self, command: list[str], mask: set[int | signal.Signals]) -> int:
        waiting, start = os.pipe()
        probe = ctypes.create_string_buffer(1)
        if not (child := os.fork()):
            try:
                os.close(start)
                if os.read(waiting, 1):
                    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
                    if self._may_filter:
                        _install_filter(self._calls)
                    os.execvp(command[0], command)
            finally:
                os._exit(127)
        try:
            ptrace(tracer.SEIZE, child, data=_FOLLOW_ALL)
            ptrace(tracer.INTERRUPT, child)
            read_memory(child, ctypes.addressof(probe), 1)
        except OSError as error:
            os.kill(child, signal.SIGKILL)
            raise Refused(CANNOT_TRACE.format(cause=error.strerror)) from error
        os.write(start, b"\0")
        return child

    def _stopped(self, thread: int, status: int) -> None:
        event, number = status >> 16, os.WSTOPSIG(status)
        if event == tracer.EVENT_STOP and number != signal.SIGTRAP:  # as by SIGSTOP
            ptrace(_LISTEN, thread)
            return
        if event == _EVENT_SECCOMP and self._may_filter and self._resume != _CONTINUE:
            # The filter is in force. Without a tracer, a process could no longer write.
            self._resume = _CONTINUE
            ptrace(_SET_OPTIONS, thread, data=_FOLLOW_ALL | _KILL_ON_EXIT)
        work = None
        if event == _EVENT_SECCOMP or number == tracer.SYSCALL_STOP:
            with contextlib.suppress(OSError, OverflowError):  # the call fails too
                work = self._work_for(thread, is_entry=bool(event))
        if work is None:
            ptrace(self._resume, thread, data=tracer.signal_of(status))
            return
        self._held[thread] = self._keeper.submit(work)
        self._held[thread].add_done_callback(lambda _: os.kill(os.getpid(), signal.SIGCHLD))

    def _work_for(self, thread: int, *, is_entry: bool) -> Callable[[], int | None] | None:
        """Return what must be done before a thread makes its call, if anything."""
        number, arguments, seems_entry = _read_call(thread)
        if number not in self._calls or not (is_entry or seems_entry):
            return None
        listener, roles = self._listener, self._calls[number]
        if roles[0] == "descriptor":
            path = os.readlink(f"/proc/{thread}/fd/{arguments[0]}")
            if not listener.is_log(path):
                return None
            parts = [(arguments[1], arguments[2])]
            if roles[1] == "vector":
                vector = read_memory(thread, arguments[1], 16 * arguments[2])
                parts = list(struct.iter_unpack("QQ", vector))
            data = b"".join(read_memory(thread, *part) for part in parts)
            return partial(listener.before_write, path, data)
        changes = tracer.changes_of(thread, roles, arguments)
        if roles[0] == "program":
            return partial(self._before_program, changes[0].path)
        is_wanted = any(listener.is_wanted(change.path) for change in changes)
        return partial(listener.before_call, changes) if is_wanted else None

    def _before_program(self, path: str) -> int | None:
        """Return DETACH for a program that would not get its privileges while it is traced."""
        if not _is_privileged(path):
            return None
        self._listener.before_privileged(path)
        return tracer.DETACH

    def _release(self, thread: int, child: int) -> None:
        work = self._held.pop(thread)
        if work.exception() is None:
            ptrace(work.result() or self._resume, thread)
            return
        self._error = self._error or work.exception()
        with contextlib.suppress(ProcessLookupError):
            os.kill(thread, signal.SIGKILL)
        os.kill(child, signal.SIGTERM)


def _events() -> Iterator[tuple[int, int]]:
    with contextlib.suppress(ChildProcessError):
        while (event := os.waitpid(-1, tracer.ALL_THREADS | os.WNOHANG))[0]:
            yield event


_registers = (ctypes.c_uint64 * 34)()
_where = (ctypes.c_uint64 * 2)(ctypes.addressof(_registers), ctypes.sizeof(_registers))
_IS_X86 = os.uname().machine == "x86_64"


def _read_call(thread: int) -> tuple[int, list[int], bool]:
    """Return a call's number, its arguments, and whether the thread has yet to make it.

    PTRACE_GET_SYSCALL_INFO would need Linux 5.3.
    """
    ptrace(_GET_REGISTERS, thread, 1, ctypes.addressof(_where))
    found = _registers
    if _IS_X86:  # orig_rax, then rdi, rsi, rdx, r10 and r8, then rax
        arguments = [found[14], found[13], found[12], found[7], found[9]]
        return found[15], arguments, found[10] == (1 << 64) - errno.ENOSYS
    return found[8], found[:5], not found[7]


def _is_privileged(program: str) -> bool:
    with contextlib.suppress(OSError):
        status = os.stat(program)
        is_setuid = status.st_mode & stat.S_ISUID and status.st_uid != os.geteuid()
        is_setgid = status.st_mode & stat.S_ISGID and status.st_gid != os.getegid()
        if stat.S_ISREG(status.st_mode) and os.access(program, os.X_OK):
            return bool(is_setuid or is_setgid or os.getxattr(program, "security.capability"))
    return False


def _install_filter(calls: dict[int, list[str]]) -> None:
    """Have only these calls stop for the tracer, if the system allows it.

    A call with flags, such as `open`, stops only if they ask for writing. The filter's input has
    the call's number at offset 0, and its arguments of 8 bytes each from offset 16.
    """
    program = [(_LOAD, 0, 0, 0)]
    for number, roles in calls.items():
        verdict = [(_RETURN, 0, 0, _HOLD)]
        if "flags" in roles:
            load_flags = (_LOAD, 0, 0, 16 + 8 * roles.index("flags"))
            is_writing = (_IF_ANY_BIT, 0, 1, tracer.WRITING)
            verdict = [load_flags, is_writing, *verdict, (_RETURN, 0, 0, _ALLOW)]
        program += [(_IF_EQUAL, 0, len(verdict), number), *verdict]
    program.append((_RETURN, 0, 0, _ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *row) for row in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    libc = ctypes.CDLL(None)
    libc.prctl(_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    libc.prctl(_SET_SECCOMP, ctypes.c_ulong(_MODE_FILTER), header)
