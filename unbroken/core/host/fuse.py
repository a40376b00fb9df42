"""Get true answers about files from FUSE clients, such as sshfs and `weed mount`.

Such a client may differ from a local disk and from NFS in these ways:

| The client                            | Example      | Use                 |
|---------------------------------------|--------------|---------------------|
| keeps a file's old size after `open`  | sshfs        | `current_status`    |
| gives each hard link its own inode    | sshfs        | `may_be_same_file`  |
| changes a file's time at each link    | `weed mount` | `link_keeping_time` |
| grants a lock that another host holds | sshfs        | `is_fuse`           |
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import stat

from unbroken.core.host.mounts import TABLE
from unbroken.core.host.os import refresh_attributes


@functools.cache
def is_fuse(device: int) -> bool:
    """Return True if a FUSE client serves the files that have this `st_dev`."""
    number = f"{os.major(device)}:{os.minor(device)}".encode()
    with contextlib.suppress(OSError), io.FileIO(TABLE) as table:
        for line in table.readall().splitlines():
            if line.split()[2] == number:
                return line.partition(b" - ")[2].startswith(b"fuse")
    return False


def current_status(fd: int) -> os.stat_result:
    """Like `os.fstat`, but with all that other hosts wrote before the file was opened.

    Call it before reading a file that another host may have extended. The kernel ends each read at
    the size that it has cached, so the reader would get only the start of the content.
    """
    status = os.fstat(fd)
    if not is_fuse(status.st_dev):
        return status
    refresh_attributes(fd)
    return os.fstat(fd)


def may_be_same_file(path: str, other: str) -> bool:
    """Return True if a write to one path may change the other too, as with two hard links.

    sshfs does not show which names share a file. On FUSE, two files with equal sizes and times
    therefore count as one. Returns False if a path is missing.
    """
    try:
        first, second = _current_status_of(path), _current_status_of(other)
    except OSError:
        return False
    if os.path.samestat(first, second):
        return True
    fields = ("st_dev", "st_size", "st_mtime_ns", "st_ctime_ns")
    are_equal = all(getattr(first, field) == getattr(second, field) for field in fields)
    return are_equal and is_fuse(first.st_dev)


def link_keeping_time(source: str, target: str) -> None:
    """Make a hard link, and keep the time of the file's last change. Raises as `os.link` does.

    `weed mount` sets that time to the present, so the file would look as if it had been rewritten.
    """
    before = _current_status_of(source)
    os.link(source, target, follow_symlinks=False)
    if not is_fuse(before.st_dev):
        return
    with contextlib.suppress(OSError):  # only the file's owner may set its time
        after = os.lstat(target)
        if after.st_size == before.st_size and after.st_mtime_ns != before.st_mtime_ns:
            os.utime(target, ns=(before.st_atime_ns, before.st_mtime_ns), follow_symlinks=False)


def _current_status_of(path: str) -> os.stat_result:
    """Like `os.lstat`. sshfs caches each name's status for 20 s, or until that name is opened."""
    status = os.lstat(path)
    if is_fuse(status.st_dev) and stat.S_ISREG(status.st_mode):
        with contextlib.suppress(PermissionError):
            fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            try:
                return current_status(fd)
            finally:
                os.close(fd)
    return status
