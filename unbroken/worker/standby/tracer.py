"""A program that holds a hot standby's threads and children at each system call that would change a
file of the job. `native_writes` starts it.

It uses ptrace, because that can be undone. A seccomp filter, Landlock or an overlay would stay with
the promoted worker. If the tracer dies before it has let go, the kernel kills the standby.

It runs as a file and imports only the standard library, so that it is small.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import re
import signal
import stat
import struct
import sys
import termios
import time
from typing import NamedTuple

RELEASE = signal.SIGRTMIN
"""Tells the tracer to let go of all processes, and exit."""

POLL_S = 0.02
"""While a call is held, the tracer looks for the launcher's order this often."""

ANSWER_S = 2.0
"""If the standby has not answered by then, the tracer names a held call itself."""

DETACH, SYSCALL, SEIZE, INTERRUPT, _GET_SYSCALL_INFO = 17, 24, 0x4206, 0x4207, 0x420E
_OPTIONS = 0x10001F  # TRACESYSGOOD, TRACEFORK, TRACEVFORK, TRACECLONE, TRACEEXEC and EXITKILL
EVENT_STOP = 128
SYSCALL_STOP = signal.SIGTRAP | 0x80
_SYSCALL_INFO = struct.Struct("B23x7Q")  # whether it is an entry, the number, and the arguments
_ENTRY = 1
ALL_THREADS = 0x40000000
_AT_FDCWD = -100
_PATH_MAX = 4096
WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC

MACHINES = ("x86_64", "aarch64")

CALLS = {
    # The number on each machine, and what the arguments are.
    "open": (2, None, "opened flags"),
    "creat": (85, None, "opened"),
    "openat": (257, 56, "folder opened flags"),
    "openat2": (437, 437, "folder opened how"),
    "truncate": (76, 45, "opened"),
    "chmod": (90, None, "opened"),
    "fchmodat": (268, 53, "folder opened"),
    "rename": (82, None, "removed replaced"),
    "renameat": (264, 38, "folder removed folder replaced"),
    "renameat2": (316, 276, "folder removed folder replaced"),
    "unlink": (87, None, "removed"),
    "unlinkat": (263, 35, "folder removed"),
    "rmdir": (84, None, "removed"),
    "mkdir": (83, None, "created"),
    "mkdirat": (258, 34, "folder created"),
    "mknod": (133, None, "created"),
    "mknodat": (259, 33, "folder created"),
    "link": (86, None, "opened created"),
    "linkat": (265, 37, "folder opened folder created"),
    "symlink": (88, None, "text created"),
    "symlinkat": (266, 36, "text folder created"),
}

_SHARED = re.compile(
    r"^/(proc/|sys/|dev/(?!shm))|^/dev/shm/(nccl|cuda|torch_|sem\.|__KMP)|/\.git/index(\.lock)?$"
    r"|/(__pycache__|\.nv|\.triton|miopen|xet|torchinductor_[^/]*)(/|$)"
)
"""What is no file, or is made for several processes to write at once.

A driver's library creates nodes and links in /dev whenever it opens a device.
"""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.ptrace.argtypes = [ctypes.c_long] * 4


class Change(NamedTuple):
    """What a call does to a path: "opened", "removed", "replaced" or "created".

    The `flags` are those of `open`. Other calls have all of `WRITING`.
    """

    action: str
    path: str
    flags: int = WRITING


class Permissions:
    """The paths that a standby may change: its own new temporary files, and those that it names.

    Args:
        temporary: The folders for temporary files.
    """

    def __init__(self, temporary: list[str]) -> None:
        self._temporary = set(map(os.path.realpath, temporary))
        self._allowed: set[str] = set()

    def allow(self, path: str) -> None:
        """Allow a path, and all below it."""
        self._allowed.add(_resolved(path))

    def permits(self, change: Change) -> bool:
        """Return True if the call leaves the job's files as they are."""
        if _SHARED.search(change.path):
            return True
        path = (os.path.realpath if change.action == "opened" else _resolved)(change.path)
        if self._is_allowed(path):
            return True
        if os.path.lexists(path):
            is_device = change.action == "opened" and stat.S_ISCHR(os.lstat(path).st_mode)
            return is_device or change.action == "created"  # that call fails anyway
        folder = os.path.dirname(path)
        if change.action == "removed" or not os.path.isdir(folder):  # these calls fail too
            return True
        is_own = folder in self._temporary or "/.cache/" in path
        if is_own:
            self._allowed.add(path)
        return is_own

    def _is_allowed(self, path: str) -> bool:
        while path not in self._allowed and path != os.path.dirname(path):
            path = os.path.dirname(path)
        return path in self._allowed


class Tracer:
    """Traces a standby and all that it starts.

    It reads allowed paths from stdin, and writes "THREAD PATH" to stdout for the first call that it
    holds. Each ends with a zero byte. The standby answers that with an empty path.

    Args:
        orders: The standby's socket, if any order on it is a promotion, or -1. A held call may have
            the GIL, so that the standby cannot ask for its release.
    """

    def __init__(self, standby: int, permissions: Permissions, orders: int) -> None:
        self._standby = standby
        self._permissions = permissions
        self._orders = orders
        self._has_answer = False
        column = MACHINES.index(os.uname().machine)
        self._calls = {row[column]: row[2].split() for row in CALLS.values()}
        self._info = ctypes.create_string_buffer(_SYSCALL_INFO.size)
        self._threads: set[int] = set()
        self._held: set[int] = set()
        self._first_held = ""
        self._held_s = 0.0
        self._unread = b""
        self._is_released = False

    def attach(self) -> None:
        """Raises OSError if the system forbids tracing, or the kernel is older than 5.3."""
        for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}:
            signal.signal(number, signal.SIG_IGN)  # they are meant for the standby's process group
        signal.signal(RELEASE, self._note_release)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGCHLD])

        # Without the options, a failure here leaves the standby alive.
        ptrace(SEIZE, self._standby)
        ptrace(INTERRUPT, self._standby)
        _, status = os.waitpid(self._standby, ALL_THREADS)
        self._read_call(self._standby)
        ptrace(DETACH, self._standby, data=signal_of(status))

        for thread in map(int, os.listdir(f"/proc/{self._standby}/task")):
            ptrace(SEIZE, thread, data=_OPTIONS)
            ptrace(INTERRUPT, thread)
            self._threads.add(thread)

    def run(self) -> None:
        """Return when the standby has ended, or all its threads and children are released."""
        while not self._is_released:
            thread, status = os.waitpid(-1, ALL_THREADS | (os.WNOHANG if self._held else 0))
            if self._held and self._orders >= 0 and has_data(self._orders):
                self._is_released = True
            if not thread:
                self._pause()
            elif not os.WIFSTOPPED(status):
                self._threads.discard(thread)
                self._held.discard(thread)
                if thread == self._standby:
                    return
            elif status >> 16 == EVENT_STOP and os.WSTOPSIG(status) != signal.SIGTRAP:
                return  # the launcher would also end a standby that has got SIGSTOP
            else:
                self._stopped(thread, status)
        self._detach()

    def _note_release(self, *_: object) -> None:
        """Handle `RELEASE`. The standby's own call to send it ends the wait in `run`."""
        self._is_released = True

    def _pause(self) -> None:
        signal.sigtimedwait([signal.SIGCHLD], POLL_S)
        self._read_allowed()
        if not self._has_answer and time.monotonic() > self._held_s + ANSWER_S:
            self._has_answer = True
            text = f"unbroken: a hot standby waits before it changes {self._first_held}\n"
            with contextlib.suppress(OSError):
                os.write(2, os.fsencode(text))

    def _stopped(self, thread: int, status: int) -> None:
        self._threads.add(thread)
        path = self._forbidden_path(thread) if os.WSTOPSIG(status) == SYSCALL_STOP else ""
        if not path:
            ptrace(SYSCALL, thread, data=signal_of(status))
            return
        self._held.add(thread)
        if not self._first_held:
            self._first_held = path
            self._held_s = time.monotonic()
            os.write(1, os.fsencode(f"{thread} {path}\0"))

    def _forbidden_path(self, thread: int) -> str:
        operation, number, *arguments = self._read_call(thread)
        if operation != _ENTRY or number not in self._calls:
            return ""
        self._read_allowed()
        try:
            for change in changes_of(thread, self._calls[number], arguments):
                if not self._permissions.permits(change):
                    return change.path
        except (OSError, OverflowError):
            return "a file"
        return ""

    def _read_call(self, thread: int) -> tuple[int, ...]:
        ptrace(_GET_SYSCALL_INFO, thread, _SYSCALL_INFO.size, ctypes.addressof(self._info))
        return _SYSCALL_INFO.unpack(self._info)

    def _read_allowed(self) -> None:
        while has_data(0):
            *paths, self._unread = (self._unread + os.read(0, 1 << 16)).split(b"\0")
            self._has_answer |= b"" in paths
            for path in filter(None, paths):
                self._permissions.allow(os.fsdecode(path))

    def _detach(self) -> None:
        """Only a stopped thread can be detached. A new one stops by itself."""
        for thread in self._threads:
            ptrace(DETACH if thread in self._held else INTERRUPT, thread)
        with contextlib.suppress(ChildProcessError):
            while True:
                thread, status = os.waitpid(-1, ALL_THREADS)
                if os.WIFSTOPPED(status):
                    ptrace(DETACH, thread, data=signal_of(status))


def has_data(descriptor: int) -> bool:
    """Return True if a pipe or a socket has unread bytes. Its end does not count."""
    return any(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))


def changes_of(thread: int, roles: list[str], arguments: list[int]) -> list[Change]:
    """Decode a call in which a thread is stopped. Raises OSError if its memory cannot be read."""
    given = dict(zip(roles, arguments, strict=False))
    flags = given.get("flags", WRITING)
    if "how" in given:
        flags = int.from_bytes(read_memory(thread, given["how"], 8), sys.byteorder)
    if not flags & WRITING or flags & os.O_TMPFILE == os.O_TMPFILE:
        return []
    changes = []
    folder = _AT_FDCWD
    for role, argument in zip(roles, arguments, strict=False):
        if role == "folder":
            folder = ctypes.c_int(argument).value
        elif role not in ("flags", "how", "text"):
            path = os.fsdecode(read_memory(thread, argument, _PATH_MAX).partition(b"\0")[0])
            if not os.path.isabs(path):
                link = "cwd" if folder == _AT_FDCWD else f"fd/{folder}"
                path = os.path.join(os.readlink(f"/proc/{thread}/{link}"), path)
            changes.append(Change(role, path, flags))
    return changes


def read_memory(thread: int, address: int, size: int) -> bytes:
    """Read from a traced thread. The result is shorter if its mapping ends before."""
    with open(f"/proc/{thread}/mem", "rb", buffering=0) as memory:
        return os.pread(memory.fileno(), size, address)


def _resolved(path: str) -> str:
    """Follow all symbolic links but the last."""
    folder, name = os.path.split(path.rstrip(os.sep))
    return os.path.join(os.path.realpath(folder or os.sep), name)


def signal_of(status: int) -> int:
    """Return the signal that a stopped thread was about to get, or 0."""
    number = os.WSTOPSIG(status)
    return 0 if status >> 16 or number == SYSCALL_STOP else number


def ptrace(request: int, thread: int, address: int = 0, data: int = 0) -> None:
    """Make a request. Raises OSError, unless the thread has ended."""
    if _libc.ptrace(request, thread, address, data) < 0:
        code = ctypes.get_errno()
        if code != errno.ESRCH:  # a thread may end at any time
            raise OSError(code, os.strerror(code))


def main() -> None:
    """Wait for a byte from the standby, and answer with one if it is traced."""
    orders, *temporary = sys.argv[1:]
    tracer = Tracer(os.getppid(), Permissions(temporary), int(orders))
    if not os.read(0, 1):
        return
    try:
        tracer.attach()
    except OSError:
        return
    os.write(1, b"\0")
    tracer.run()


if __name__ == "__main__":
    main()
