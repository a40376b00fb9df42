"""Linux system calls: processes, memory files, locks, signals and priorities."""

from __future__ import annotations

import contextlib
import ctypes
import ctypes.util
import errno
import faulthandler
import fcntl
import glob
import os
import re
import resource
import select
import signal
import socket
import stat
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from unbroken.compat.python import module_flags
from unbroken.core.host.cgroups import kernel_text, memory_limits
from unbroken.core.log import on_own_line
from unbroken.core.ports import environment

MAX_OPEN_FILES = 1 << 18
"""Enough for the largest job.

A hard limit can be a billion, and some child processes close every possible descriptor.
"""

_MADV_POPULATE_READ = 22
_MAPPED_AT_ONCE_BYTES = 8 << 20

NETWORK_FILE_SYSTEMS = (
    "nfs",
    "cifs",
    "smb",
    "fuse",
    "9p",
    "lustre",
    "gpfs",
    "beegfs",
    "ceph",
    "gluster",
    "afs",
    "virtiofs",
)
"""Prefixes of the type names of network file systems."""

_STAT_FLAGS, _STAT_START_TIME, _STAT_EXIT_STATUS = 6, 19, 49
_PF_EXITING = 4
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
MFD_CLOEXEC, MFD_ALLOW_SEALING = 1, 2
F_ADD_SEALS = 1033
F_SEAL_SEAL = 1
F_SEAL_SHRINK = 2
F_SEAL_GROW = 4
AT_FDCWD, RENAME_NOREPLACE = -100, 1
_AT_EMPTY_PATH = 0x1000
_AT_STATX_FORCE_SYNC = 0x2000
_STATX_BASIC_STATS = 0x7FF
_STATX_BYTES = 256
_STATX_BTIME = 0x800
_STATX_BIRTH = struct.Struct("=I76xqI")  # `stx_mask` and `stx_btime`
_AT_SYMLINK_NOFOLLOW = 0x100
_SPLICE_F_NONBLOCK = 2
_UFFD_USER_MODE_ONLY = 1  # needs no privilege

_COMMON_CALLS = {"pidfd_send_signal": 424, "pidfd_open": 434}
_MACHINE_CALLS = {
    "x86_64": {
        "memfd_create": 319,
        "renameat2": 316,
        "statx": 332,
        "tgkill": 234,
        "userfaultfd": 323,
    },
    "aarch64": {
        "memfd_create": 279,
        "renameat2": 276,
        "statx": 291,
        "tgkill": 131,
        "userfaultfd": 282,
    },
}
"""System call numbers. Other architectures use the C library's wrappers."""

_UNSUPPORTED = (errno.ENOSYS, errno.EOPNOTSUPP)

_HOST_PID_NAMESPACE = 0xEFFFFFFC

PROCESS_POLL_S = 0.02

DUMP_SIGNAL = 42
"""Makes a watched rank dump the stacks of all threads.

It is a real-time signal, which schedulers and libraries do not send.
"""

USABLE_MEMORY = "UNBROKEN_USABLE_MEMORY"
"""The share of a node's memory above which a framework kills its workers."""

HANG_EXIT_CODE = 43
"""Both the signal that terminates a hung rank and that rank's exit code.

The rank may be restarted.
"""


def hostname() -> str:
    """This host's name."""
    return socket.gethostname()


def current_pid() -> int:
    """Return this process's id."""
    return os.getpid()


def parent_pid() -> int:
    """Return the parent's process id."""
    return os.getppid()


def boot_id() -> str:
    """Return the id of this boot of the host. Process ids are only comparable within one boot."""
    return kernel_text("/proc/sys/kernel/random/boot_id").strip() or "unknown"


def process_table() -> str:
    """Name this process's pid namespace, or return "" in the host's own.

    Containers may share a host name and a boot id, and still have different process ids.
    """
    try:
        number = os.stat("/proc/self/ns/pid").st_ino
    except OSError:
        return ""
    return "" if number == _HOST_PID_NAMESPACE else str(number)


def is_alive(pid: int) -> bool:
    """Return True if the process exists and is not a zombie."""
    fields = stat_fields(pid)
    return bool(fields) and fields[0] not in ("Z", "X")


def stat_fields(pid: int, *, main_thread: bool = False) -> list[str]:
    """Return the fields of a process's `stat` file that follow its name, or none if it is gone.

    psutil hides the flags and the exit status. `is_alive` also uses this, to need no import.
    """
    folder = f"/proc/{pid}/task/{pid}" if main_thread else f"/proc/{pid}"
    return kernel_text(f"{folder}/stat").rpartition(")")[2].split()


def proc_fields(path: str) -> dict[str, str]:
    """Read a file of "name: value" lines, such as /proc/self/status. Raises OSError.

    psutil lacks a process's tracer, signal masks, umask and peak memory, and a thread's I/O.
    """
    with open(path, encoding="ascii", errors="replace") as f:
        return {name: value.strip() for name, _, value in (line.partition(":") for line in f)}


def orphans(name: str) -> list[int]:
    """Find processes with this name whose `--pid` argument names a process that has exited."""
    found = []
    for pid, words in command_lines():
        if os.path.basename(words[0]) == name and "--pid" in words[:-1]:
            owner = words[words.index("--pid") + 1]
            if owner.isdecimal() and not is_alive(int(owner)):
                found.append(pid)
    return found


def command_lines() -> Iterator[tuple[int, list[str]]]:
    """Yield the id and the words of each process of this host that shows any."""
    import psutil  # the command's own process imports this module before its script

    for process in psutil.process_iter(["cmdline"]):
        if words := process.info["cmdline"]:
            yield process.pid, words


def descendants(pid: int) -> list[int]:
    """Return the ids of all living descendants of a process.

    Processes that exit during the call may be missing. psutil's `children` reads every process of
    the host, which is too slow for the hang watchdog.
    """
    lists = map(kernel_text, glob.glob(f"/proc/{pid}/task/*/children"))
    children = [int(child) for listed in lists for child in listed.split()]
    return [one for child in children for one in (child, *descendants(child))]


def in_groups(groups: Container[int]) -> set[int]:
    """Return the ids of the living processes in these process groups."""
    return set(filter(is_alive, group_members(groups)))


def set_oom_score(pid: int, score: int) -> int | None:
    """Set the `oom_score_adj` of a process and its descendants, best effort.

    Returns its previous one, or None if that failed.
    """
    previous: dict[int, int] = {}

    def write(one: int) -> None:
        with (
            contextlib.suppress(OSError),
            open(f"/proc/{one}/oom_score_adj", "r+b", buffering=0) as file,
        ):
            found = int(file.read())
            file.write(b"%d" % score)
            previous[one] = found

    write(pid)  # first, so that a child that starts meanwhile inherits it
    for one in descendants(pid):
        write(one)
    return previous.get(pid)


def _system_call(name: str, *args: int | bytes | ctypes.Array[ctypes.c_char]) -> int:
    """Make a system call by number.

    Python builds for an old C library, such as conda's, have no wrappers for these calls.
    """
    number = (_COMMON_CALLS | _MACHINE_CALLS.get(os.uname().machine, {})).get(name)
    libc = ctypes.CDLL(None, use_errno=True)
    values = [ctypes.c_long(arg) if isinstance(arg, int) else arg for arg in args]
    result: int = (
        getattr(libc, name)(*values)
        if number is None
        else libc.syscall(ctypes.c_long(number), *values)
    )
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def userfaultfd() -> int:
    """Return a descriptor for write-protecting this process's memory. Raises OSError."""
    if os.uname().machine not in _MACHINE_CALLS:  # the C library has no wrapper
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    return _system_call("userfaultfd", os.O_CLOEXEC | _UFFD_USER_MODE_ONLY)


def pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits.

    If the kernel (before 5.3) or the container has no pidfd, a thread polls the process until the
    descriptor is closed.

    Raises:
        ProcessLookupError: There is no such process.
    """
    try:
        return _system_call("pidfd_open", pid, 0)
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.EPERM):
            raise
    with contextlib.suppress(PermissionError):
        os.kill(pid, 0)
    reader, writer = socket.socketpair()
    threading.Thread(
        target=_poll_process, args=(pid, writer), name="unbroken-pidfd", daemon=True
    ).start()
    return reader.detach()


def _poll_process(pid: int, writer: socket.socket) -> None:
    with writer, contextlib.suppress(OSError):
        # It cannot be reaped until its last thread has exited.
        while is_alive(pid) or len(glob.glob(f"/proc/{pid}/task/*")) > 1:
            if wait_any([writer.fileno()], PROCESS_POLL_S):
                return
        writer.shutdown(socket.SHUT_WR)  # unlike close(), this works if a forked child has a copy


def signal_process(pid: int, fd: int, sig: int) -> None:
    """Signal the process for which `pidfd(pid)` returned `fd`. Does nothing if it has exited."""
    with contextlib.suppress(ProcessLookupError):
        if not stat.S_ISSOCK(os.fstat(fd).st_mode):
            _system_call("pidfd_send_signal", fd, sig, 0, 0)
        elif not wait_any([fd], 0):
            os.kill(pid, sig)


def wait_any(fds: Sequence[int], timeout_s: float) -> list[int]:
    """Wait up to `timeout_s` for any of `fds` to become readable, and return the readable ones."""
    poll = select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN)
    return [fd for fd, _ in poll.poll(max(0.0, timeout_s) * 1000)]


def raise_open_files_limit() -> None:
    """Raise this process's soft limit towards the hard one.

    The usual 1,024 is too low for a server with a connection per node or rank.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, MAX_OPEN_FILES)), hard))


def die_with_parent(sig: signal.Signals = signal.SIGKILL) -> None:
    """Ask the kernel to signal this process when the thread that forked it exits."""
    ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, int(sig), 0, 0, 0)


def adopt_orphans(is_wanted: bool) -> None:
    """Set whether orphaned descendants become children of this process instead of init."""
    ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, int(is_wanted), 0, 0, 0)


def num_threads() -> int:
    """Count this process's threads, including native ones."""
    return len(os.listdir("/proc/self/task"))


def peek_exit(pid: int) -> int | None:
    """Return a child's exit code (negative for a signal), or None if it is running.

    The child is not reaped, so its process id and group id cannot be reused yet.
    """
    info = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    if info is None:
        return None
    return info.si_status if info.si_code == os.CLD_EXITED else -info.si_status


def exiting_code(pid: int) -> int | None:
    """Return the exit code of a process that has begun to exit, or else None.

    Its parent learns that code only once the kernel has closed all its files.
    """
    fields = stat_fields(pid)
    if len(fields) <= _STAT_EXIT_STATUS or not int(fields[_STAT_FLAGS]) & _PF_EXITING:
        return None
    status = int(fields[_STAT_EXIT_STATUS])
    return -(status & 0x7F) or status >> 8  # the negated signal, or else the code


def reaped_code(fd: int) -> int | None:
    """Return the exit code of a process that its parent has reaped, given its `pidfd`.

    Returns None before Linux 6.15, which does not keep it.
    """
    request, has_exit, size = 0xC040FF0B, 1 << 3, 64  # PIDFD_GET_INFO and PIDFD_INFO_EXIT
    try:
        info = fcntl.ioctl(fd, request, struct.pack("Q", has_exit).ljust(size, b"\0"))
    except OSError:
        return None
    mask, status = struct.unpack("Q52xi", info)
    return os.waitstatus_to_exitcode(status) if mask & has_exit else None


def group_members(groups: Container[int]) -> list[int]:
    """Return the processes of these process groups, including those that are exiting."""
    found = []
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            if os.getpgid(pid) in groups:
                found.append(pid)
    return found


def kill_group(leader: int) -> None:
    """Kill the process group of `leader`, even if the leader has exited.

    An empty group is ignored.
    """
    with contextlib.suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)


def processes_with(entry: str) -> Iterator[tuple[int, int]]:
    """Yield the pid and a pidfd of this user's other processes that were started with `entry`
    ("NAME=value") in their environment.

    The caller closes the descriptors. Costs 3 us per process on the host, and 15 us more for each
    of this user's. psutil has no pidfd, without which the caller could signal a reused pid.
    """
    wanted = entry.encode()
    for found in os.scandir("/proc"):
        if not found.name.isdigit() or int(found.name) == os.getpid():
            continue
        fd = -1
        try:
            if found.stat().st_uid != os.geteuid():
                continue
            fd = pidfd(int(found.name))  # open it first, in case the pid is reused
            with open(f"/proc/{found.name}/environ", "rb") as f:
                matches = wanted in f.read().split(b"\0")
        except OSError:  # it has ended, or hides what it is
            matches = False
        if matches:
            yield int(found.name), fd
        elif fd >= 0:
            os.close(fd)


def start_module(
    module: str,
    args: Sequence[str],
    env: Mapping[str, str],
    log: str,
    *,
    stdin: int = subprocess.DEVNULL,
) -> int:
    """Start `python -m module args` as a daemon, and return its pid.

    An intermediate process forks it, so the caller does not have to reap it. Below a launcher, it
    stays in the workers' session, which has no terminal, so that `yield_to_others` applies to them.
    Otherwise it gets its own.
    """
    is_below_launcher = environment("UNBROKEN_LAUNCHER_PID") not in ("", str(os.getpid()))
    detach = "os.setpgrp" if is_below_launcher else "os.setsid"
    code = (
        "import sys;sys.path[:]=filter(None,sys.path);import os,subprocess;"
        "p=subprocess.Popen(sys.argv[2:],stdout=open(sys.argv[1],'ab'),"
        f"stderr=subprocess.STDOUT,preexec_fn={detach},close_fds=True);print(p.pid,flush=True);os._exit(0)"
    )
    command = [sys.executable, "-S", "-c", code, log, sys.executable, *module_flags(module), *args]
    done = subprocess.run(
        command, env=dict(env), stdin=stdin, stdout=subprocess.PIPE, check=True, timeout=30
    )
    return int(done.stdout)


def memory_file(name: str, size_bytes: int, *, fill: bool = True) -> int:
    """Create an anonymous memory file and return its descriptor.

    With `fill`, preallocate the pages: copying into fresh pages is 5-10x slower. Otherwise use
    `fill_memory` to allocate incrementally.
    """
    fd = _system_call("memfd_create", os.fsencode(name), MFD_CLOEXEC | MFD_ALLOW_SEALING)
    try:
        os.ftruncate(fd, size_bytes)
        if fill:
            fill_memory(fd, 0, size_bytes)
        # Its size is fixed from here on: a process that cut it short would kill every other one
        # that has it mapped.
        fcntl.fcntl(fd, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL)
    except OSError:
        os.close(fd)
        raise
    return fd


def fill_memory(fd: int, offset: int, size_bytes: int) -> None:
    """Allocate pages of a memory file, at about 0.2 s per GB.

    Raises OSError if memory is exhausted.
    """
    os.posix_fallocate(fd, offset, size_bytes)


def map_pages(memory: memoryview) -> None:
    """Map the allocated pages of a writable mapping's start. Before Linux 5.14 it does nothing.

    Other threads run meanwhile. `mmap.madvise` would hold the GIL, and one long call would block
    their allocations in the kernel.
    """
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    for start in range(0, len(memory), _MAPPED_AT_ONCE_BYTES):
        size_bytes = min(_MAPPED_AT_ONCE_BYTES, len(memory) - start)
        if madvise(address + start, size_bytes, _MADV_POPULATE_READ):
            return


def available_memory_bytes() -> int:
    """Return the memory available without swapping, within the container's limit if there
    is one. The share of the memory above `USABLE_MEMORY` does not count.
    """
    total, available = host_memory_bytes()
    container = memory_limits()
    if container.memory_free_bytes is not None:
        available = min(available, container.memory_free_bytes)
    reserved_share = 1 - float(environment(USABLE_MEMORY) or 1)
    return max(0, available - int(reserved_share * min(total, container.memory_bytes or total)))


def host_memory_bytes() -> tuple[int, int]:
    """Return the host's total and available memory, ignoring container limits.

    psutil's `virtual_memory` raises at a line such as "ShadowCallStack:10373888 kB" of ARM hosts.
    """
    found = dict(re.findall(r"Mem(Total|Available): *(\d+) kB", kernel_text("/proc/meminfo")))
    total, available = (1024 * int(found.get(name, 1 << 52)) for name in ("Total", "Available"))
    return total, available


class LocksUnsupported(OSError):
    """The file system does not implement flock."""


def try_lock(fd: int, *, required: bool = True) -> bool:
    """Take an exclusive lock on an open file without waiting.

    The kernel releases it when the process exits.

    Returns:
        False if another process holds the lock.

    Raises:
        LocksUnsupported: The file system has no locks and `required` is True.
    """
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as error:
        if error.errno not in (*_UNSUPPORTED, errno.ENOLCK):
            raise
        if required:
            raise LocksUnsupported(
                error.errno,
                "The file system has no file locks. Enable them (Lustre: mount -o flock)",
            ) from error
    return True


def unlock(fd: int) -> None:
    """Release a lock, even if a forked child still has a copy of the descriptor."""
    with contextlib.suppress(OSError):  # the file system has no locks
        fcntl.flock(fd, fcntl.LOCK_UN)


def publish(temporary: str, final: str) -> None:
    """Give a finished file its name atomically, unless the name is taken.

    The caller removes `temporary` if it still exists.

    Raises:
        FileExistsError: `final` exists.
        OSError: Among other reasons, the file system has neither hard links nor a rename that
            refuses to overwrite.
    """
    try:
        os.link(temporary, final, follow_symlinks=False)
        return
    except OSError as error:
        if error.errno not in (*_UNSUPPORTED, errno.EPERM):
            raise
    try:
        _system_call(
            "renameat2",
            AT_FDCWD,
            os.fsencode(temporary),
            AT_FDCWD,
            os.fsencode(final),
            RENAME_NOREPLACE,
        )
    except OSError as error:
        if error.errno not in (*_UNSUPPORTED, errno.EPERM, errno.EINVAL):
            raise
        raise OSError(
            error.errno,
            "The file system supports neither hard links nor exclusive renames, so it cannot "
            "commit a checkpoint atomically. "
            'If it is a mounted bucket, use a local directory and copy_to="s3://..." (or gs://, '
            "az://)",
        ) from error


def yield_to_others() -> None:
    """Give the calling thread the lowest ordinary priority.

    With the kernel's autogroups, it yields only to processes of the same session. SCHED_IDLE is not
    used: on busy cores, such a thread would block its whole process while it holds the GIL.
    """
    # A container may forbid it; then the thread is merely less polite.
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 19)


def look_up_again(path: str) -> None:
    """Drop this host's cached entry of a path that another host has removed.

    A FUSE client would otherwise go on using the old folder, even after a new one has got its name.
    Only a call that creates a name always asks the server. This one fails, and so changes nothing.
    """
    with contextlib.suppress(OSError):
        os.link(os.path.dirname(path), path)


def refresh_attributes(fd: int) -> bool:
    """Make the kernel ask the file system for an open file's size and times, in place of its cache.

    Returns False if that has failed, as in a container that forbids `statx`.
    """
    return _statx(fd, "", _AT_EMPTY_PATH | _AT_STATX_FORCE_SYNC, _STATX_BASIC_STATS) is not None


def birth_time_ns(path: str) -> int:
    """Return when a file, a folder or a link was created, or 0 if the system does not say."""
    result = _statx(AT_FDCWD, path, _AT_SYMLINK_NOFOLLOW, _STATX_BTIME)
    if result is None:
        return 0
    mask, seconds, nanoseconds = _STATX_BIRTH.unpack_from(result)
    return seconds * 10**9 + nanoseconds if mask & _STATX_BTIME else 0


def _statx(fd: int, path: str, flags: int, mask: int) -> bytes | None:
    """Return a `struct statx`, or None if the call fails."""
    result = ctypes.create_string_buffer(_STATX_BYTES)
    try:
        _system_call("statx", fd, os.fsencode(path), flags, mask, result)
    except (OSError, AttributeError):  # an old C library has no wrapper
        return None
    return result.raw


def peek_at_pipe(fd: int, max_bytes: int) -> bytes:
    """Return the start of a pipe's content, and leave it in the pipe. This never waits.

    Returns nothing while the pipe still has a writer. Raises OSError.
    """
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    if poller.poll(0) != [(fd, select.POLLIN | select.POLLHUP)]:
        return b""
    reader, writer = os.pipe()
    try:
        return os.read(reader, _system_call("tee", fd, writer, max_bytes, _SPLICE_F_NONBLOCK))
    finally:
        os.close(reader)
        os.close(writer)


def sync_directory(path: str) -> None:
    """Make a directory's entries durable with fsync."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def heed_only(pid: int, ignored: Sequence[signal.Signals] = ()) -> None:
    """Make this process exit on SIGTERM only if `pid` sent it, and ignore the signals in `ignored`.

    A signal to the whole job also reaches DataLoader workers, which the trainer needs to finish its
    step.
    """
    for sig in ignored:
        if sig != signal.SIGTERM:
            signal.signal(sig, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def watch() -> None:
        while signal.sigwaitinfo({signal.SIGTERM}).si_pid != pid:
            pass
        os._exit(0)

    threading.Thread(target=watch, name="unbroken-heed", daemon=True).start()


def forget_pages(fd: int) -> None:
    """Evict a durable file from the page cache, so that checkpoints do not displace cached training
    data.
    """
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


_heeded: list[int] = []
"""The file descriptor that currently receives stack dumps."""


def heed_watchdog(fd: int) -> None:
    """Dump all stacks to `fd` on DUMP_SIGNAL, and exit on the signal HANG_EXIT_CODE with that code.

    The handlers are C functions, so they work while the interpreter is blocked.
    """
    _heeded[:] = [fd]
    faulthandler.register(DUMP_SIGNAL, file=fd, all_threads=True)
    libc = ctypes.CDLL(None)
    libc.signal.argtypes = (ctypes.c_int, ctypes.c_void_p)
    libc.signal.restype = ctypes.c_void_p
    # A handler gets its signal's number, which `_exit` takes as the exit code.
    libc.signal(HANG_EXIT_CODE, ctypes.cast(libc._exit, ctypes.c_void_p))


class _InheritedWatchdog:
    """Give `INHERITED_WATCHDOG` to a child of `multiprocessing`, and it dumps its stacks where its
    parent does. Only a forked child does that by itself, and Python 3.14 no longer forks.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        from multiprocessing import context, reduction

        is_spawning = context.get_spawning_popen() is not None
        return _inherit_watchdog, (
            reduction.DupFd(_heeded[0]) if _heeded and is_spawning else None,
        )


INHERITED_WATCHDOG = _InheritedWatchdog()


def _inherit_watchdog(duplicate: Any) -> _InheritedWatchdog:
    if duplicate is not None:
        heed_watchdog(duplicate.detach())
    return INHERITED_WATCHDOG


def ask_for_stacks(pid: int) -> None:
    """Make a process that has called `heed_watchdog` dump its stacks.

    The signal goes to the main thread. Otherwise that thread could move on before a stopped process
    handles it.
    """
    if process_facts(pid).catches(DUMP_SIGNAL):
        with contextlib.suppress(OSError):
            _system_call("tgkill", pid, pid, DUMP_SIGNAL)


def ignore_watchdog(fd: int) -> None:
    """Undo `heed_watchdog`, if its latest call was for this descriptor."""
    if _heeded != [fd]:
        return
    _heeded.clear()
    faulthandler.unregister(DUMP_SIGNAL)
    for sig in (DUMP_SIGNAL, HANG_EXIT_CODE):  # a signal may still be on its way
        ctypes.CDLL(None).signal(sig, ctypes.c_void_p(int(signal.SIG_IGN)))


class ProcessFacts(NamedTuple):
    """A process's state as in ps ("R", "S", "D", "T", or "" if it has exited), its tracer's pid or
    0, and the signals that it handles.
    """

    state: str
    tracer: int
    caught: int

    def catches(self, sig: int) -> bool:
        """Return True if the process has a handler for this signal."""
        return bool(self.caught >> (sig - 1) & 1)


def start_ticks(pid: int) -> int:
    """Return when a process was started, in clock ticks since boot, or 0 if /proc does not say."""
    fields = stat_fields(pid)
    return int(fields[_STAT_START_TIME]) if len(fields) > _STAT_START_TIME else 0


def process_age_s(pid: int) -> float:
    """Return the seconds since a process was started, or 0 if /proc does not say.

    psutil's `create_time` is up to a second early, because it adds a boot time in whole seconds.
    """
    if not (ticks := start_ticks(pid)):
        return 0.0
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK"))


def process_facts(pid: int) -> ProcessFacts:
    """Read a process's status from /proc."""
    try:
        fields = proc_fields(f"/proc/{pid}/status")
        tracer = int(fields["TracerPid"])
        if tracer and pid != os.getpid() and tracer == process_facts(os.getpid()).tracer:
            tracer = 0  # `unbroken check` traces the whole job, and is no debugger
        return ProcessFacts(fields["State"].split()[0], tracer, int(fields["SigCgt"], 16))
    except (OSError, LookupError, ValueError):
        return ProcessFacts("", 0, 0)


def destination(fd: int) -> tuple[int, int] | None:
    """Identify where a worker's output goes.

    Pipes and terminals all count as one, and give None, because each worker has a separate one that
    leads to the launcher's output.
    """
    found = os.fstat(fd)
    return None if stat.S_ISFIFO(found.st_mode) or os.isatty(fd) else (found.st_dev, found.st_ino)


def say_for(pids: Sequence[int], text: str) -> None:
    """Write to the standard error of other processes, once per destination.

    Never blocks or raises.
    """
    said = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            fd = os.open(
                f"/proc/{pid}/fd/2",
                os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC,
            )
            try:
                if (where := destination(fd)) not in said:
                    said.add(where)
                    os.write(fd, on_own_line(text, fd))
            finally:
                os.close(fd)
