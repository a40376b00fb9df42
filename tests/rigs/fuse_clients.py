"""Make the local disk answer as FUSE clients do, in the test's process.

Each habit was observed on sshfs 3.7 or on SeaweedFS's `weed mount`.
"""

import os
import zlib
from stat import S_ISDIR

from unbroken.core.host import fuse


def _mount(monkeypatch):
    for module in ("core.host.fuse", "store.logs.lease"):
        monkeypatch.setattr(f"unbroken.{module}.is_fuse", lambda device: True)


def _changed(status, **fields):
    names = [name for name in dir(status) if name.startswith("st_")]
    values = {name: getattr(status, name) for name in names} | fields
    first = [values.pop(f"st_{name}") for name in ("mode", "ino", "dev", "nlink", "uid", "gid")]
    size = values.pop("st_size")
    return os.stat_result((*first, size, *status[7:]), values)


def grant_all_locks(monkeypatch):
    """sshfs keeps locks on each host, so another host's lock is never in the way."""
    _mount(monkeypatch)
    monkeypatch.setattr("fcntl.flock", lambda fd, operation: None)


class CachedSizes:
    """After `look_at`, reads of a file end at its size of that moment, until it is refreshed."""

    def __init__(self, monkeypatch):
        _mount(monkeypatch)
        self._sizes = {}
        fstat, pread = os.fstat, os.pread

        def cached_fstat(fd):
            status = fstat(fd)
            return _changed(status, st_size=self._sizes.get(status.st_ino, status.st_size))

        def cached_pread(fd, length, offset):
            return pread(fd, max(0, min(length, cached_fstat(fd).st_size - offset)), offset)

        monkeypatch.setattr(os, "fstat", cached_fstat)
        monkeypatch.setattr(os, "pread", cached_pread)
        monkeypatch.setattr(
            fuse, "refresh_attributes", lambda fd: self._sizes.pop(fstat(fd).st_ino, None)
        )

    def look_at(self, path):
        status = os.stat(path)
        self._sizes[status.st_ino] = status.st_size


def number_inodes_by_name(monkeypatch):
    """sshfs gives each name an inode of its own, counts no links, and has only one time."""
    _mount(monkeypatch)
    stat, lstat, fstat = os.stat, os.lstat, os.fstat

    def by_name(status, path):
        if isinstance(path, int):
            path = os.readlink(f"/proc/self/fd/{path}").removesuffix(" (deleted)")
        if S_ISDIR(status.st_mode):  # `rmtree` compares them, by relative names
            return status
        inode = zlib.crc32(os.fsencode(os.path.abspath(path)))
        return _changed(status, st_ino=inode, st_nlink=1, st_ctime_ns=status.st_mtime_ns)

    monkeypatch.setattr(os, "stat", lambda path, **how: by_name(stat(path, **how), path))
    monkeypatch.setattr(os, "lstat", lambda path, **how: by_name(lstat(path, **how), path))
    monkeypatch.setattr(os, "fstat", lambda fd: by_name(fstat(fd), fd))


def change_time_at_each_link(monkeypatch):
    """`weed mount` gives a file a new modification time when it gets another name."""
    _mount(monkeypatch)
    link, lstat = os.link, os.lstat

    def link_and_touch(source, target, **how):
        link(source, target, **how)
        later_ns = lstat(target).st_mtime_ns + 10**9
        os.utime(target, ns=(later_ns, later_ns), follow_symlinks=False)

    monkeypatch.setattr(os, "link", link_and_touch)
