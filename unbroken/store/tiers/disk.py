"""A tier in a local or shared folder.

Put-if-absent links an fsynced temporary file, so readers see a whole object or none.

Temporary files are named `.<name>.<pid>-<host>-<boot>.tmp-<nonce>`. They are never listed, and can
be removed once their process has exited. Besides the write, `create` costs one file fsync, one
folder fsync (2-10 ms on an SSD), and another for each new folder.

NFS remembers for up to a minute that a name is missing. A name therefore counts as missing only
after its folder has been revalidated.
"""

from __future__ import annotations

import builtins
import errno
import os
import re
import stat
import sys
import urllib.parse
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import TypeVar

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import ForeignFolder, Permanent, StoreError, Transient
from unbroken.core.host.fuse import current_status
from unbroken.core.host.mounts import mounts
from unbroken.core.host.os import (
    boot_id,
    forget_pages,
    hostname,
    is_alive,
    process_table,
    publish,
    sync_directory,
)
from unbroken.core.ports import Buffer, Nonces, SystemClock, SystemNonces, failpoint, unix_time
from unbroken.store.paths import PACKS, is_inside
from unbroken.store.tiers.direct import BlockWriter, past_cache
from unbroken.store.tiers.prefetch import ReadInto

_PASSING = frozenset(
    {
        errno.EINTR,
        errno.EAGAIN,
        errno.EBUSY,
        errno.EMFILE,
        errno.ENFILE,
        errno.ENOMEM,
        errno.ESTALE,
        errno.ETIMEDOUT,
    }
)
"""The errors that may pass by themselves, and so become Transient."""
_TEMPORARY = re.compile(r"\..*\.(\d{1,10})-([0-9a-f]{8})-([0-9a-f]{8})\.tmp-[0-9a-f]+")
T = TypeVar("T")

ABANDONED_S = 86400.0
"""Another host's temporary file that has not grown for this long has lost its writer."""

_READ_BYTES = 1 << 30
_KEEP_CACHED_BYTES = 1 << 20


def local_path(url: str | os.PathLike[str]) -> str:
    """The folder that a path (~ is home) or file:// URL names.

    ValueError for other schemes, and for a folder whose name is not UTF-8.
    """
    text = os.fspath(url)
    if not text:
        raise ValueError("the folder's name is empty: pass a path, or file:///path")
    scheme, separator, _ = text.partition("://")
    if not separator:
        return _checked(os.path.expanduser(text))
    parts = urllib.parse.urlsplit(text)
    if scheme != "file" or parts.netloc not in ("", "localhost") or not parts.path:
        raise ValueError(f"{text!r}: only a folder's path and file:///path are supported here")
    return _checked(urllib.parse.unquote(parts.path, errors="surrogateescape"))


def _checked(path: str) -> str:
    """Return the path if it is valid UTF-8, which messages, logs and addresses require."""
    absolute = os.path.abspath(path)
    try:
        absolute.encode()
    except UnicodeEncodeError:
        if sys.getfilesystemencoding() != "utf-8":
            raise ValueError(
                f"{absolute!r}: this locale cannot read the name of the folder: set PYTHONUTF8=1"
            ) from None
        raise ValueError(
            f"{absolute!r}: the name of the folder is not UTF-8: rename it, or choose another path"
        ) from None
    return path


class DiskTier:
    """Objects are files under `root`.

    File modes follow the umask, but packs are private to the user or the folder's group. Names in
    the folder are durable when a call returns.
    """

    def __init__(self, root: str, nonces: Nonces | None = None) -> None:
        self.root = os.path.abspath(root)
        self._nonces = nonces or SystemNonces()
        self._made: set[str] = set()
        self._durable: set[str] = set()
        self._host = text_digest(hostname() + process_table())[:8]
        self._boot = text_digest(boot_id())[:8]

    @cached_property
    def _mount_point(self) -> str:
        return mounts.point_of(self.root)

    @cached_property
    def _pack_mode(self) -> int:
        """The file mode of packs, which is private because saved state can hold a credential.

        The group gets access only if the run folder is group-writable or setgid.
        """
        is_shared = os.stat(self.root).st_mode & (stat.S_IWGRP | stat.S_ISGID)
        return 0o660 if is_shared else 0o600

    def create(self, path: str, parts: Iterable[Buffer]) -> int:
        with _explained(path, missing_is_passing=True):
            final = self._locate(path)
            if os.path.lexists(final):
                raise FileExistsError(errno.EEXIST, "already there", path)
            folder, name = os.path.split(final)
            self._make_folder(folder)
            temporary = os.path.join(folder, self._temporary(name))
            mode = self._pack_mode if path.startswith(f"{PACKS}/") else 0o666
            try:
                size = _write_new(temporary, parts, mode)
                failpoint("store.create.before_link")
                _link(temporary, final)
                failpoint("store.create.after_link")
            finally:
                with suppress(FileNotFoundError):
                    os.unlink(temporary)
            sync_directory(folder)
            return size

    def append(self, path: str, data: Buffer) -> None:
        with _explained(path, missing_is_passing=True):
            final = self._locate(path)
            folder = os.path.dirname(final)
            self._make_folder(folder)
            fd = os.open(final, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o666)
            try:
                # New, or left by an append that failed: its name may not be durable yet.
                if (size := current_status(fd).st_size) == 0:
                    sync_directory(folder)
                _append_whole(fd, data, size)
            finally:
                os.close(fd)

    @contextmanager
    def appending(self, path: str, size: int) -> Iterator[Callable[[Buffer], None]]:
        """Yield a function that works like `append` with two system calls.

        Raises StoreError unless the object exists and has `size` bytes.
        """

        def append(data: Buffer) -> None:
            nonlocal size
            with _explained(path):
                _append_whole(fd, data, size)
            size += len(data)

        flags = os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
        with _explained(path, missing_is_passing=True):
            fd = os.open(os.path.join(self.root, path), flags)
            try:
                if _regular_size(fd, path) != size:
                    raise Permanent(f"{path}: it does not end where this writer has left it")
                yield append
            finally:
                os.close(fd)

    def relink(self, path: str, new: str, obsolete: str) -> bool:
        """Give an object that this tier has written a further name, and delete `obsolete`.

        This takes two system calls, and is not durable. Returns False if the name is taken, the
        object is gone or the file system cannot do it.
        """
        source, target = os.path.join(self.root, path), os.path.join(self.root, new)
        try:
            os.link(source, target, follow_symlinks=False)
        except OSError:
            return False
        with suppress(OSError):
            os.unlink(os.path.join(self.root, obsolete))
        return True

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        with _explained(path), self._opened(path) as fd:
            there = max(0, _regular_size(fd, path) - offset)
            return _read_at(fd, offset, there if length is None else max(0, min(length, there)))

    @contextmanager
    def reading(self, path: str) -> Iterator[ReadInto]:
        """Open an object, and yield a function that reads from an offset into a buffer."""
        with _explained(path), self._opened(path) as fd, past_cache(fd) as read_pages:
            _regular_size(fd, path)

            def read_into(offset: int, view: memoryview) -> int:
                done = read_pages(offset, view)
                with _explained(path):
                    while done < len(view) and (
                        count := _asked_twice(os.preadv, fd, [view[done:]], offset + done)
                    ):
                        done += count
                return done

            yield read_into

    def size(self, path: str) -> int:
        with _explained(path), self._opened(path) as fd:
            return _regular_size(fd, path)

    def sweep(self) -> list[str]:
        """Remove the temporary files of this host's exited processes.

        Those of other hosts and containers may still be in use, and stay for `ABANDONED_S`.
        """
        removed = []
        for path in self.temporaries():
            # A leftover temporary file is never listed, and the next sweep retries.
            with suppress(OSError):
                os.unlink(os.path.join(self.root, path))
                removed.append(path)
        return sorted(removed)

    def temporaries(self) -> dict[str, int]:
        """What `sweep` would remove, with its size in bytes."""
        found = {}
        for path in _files(self.root):
            match = _TEMPORARY.fullmatch(os.path.basename(path))
            if match is None:
                continue
            with suppress(OSError):  # its own sweep has just removed it
                status = os.lstat(path)
                if match[2] == self._host:
                    is_abandoned = match[3] != self._boot or not is_alive(int(match[1]))
                else:
                    is_abandoned = unix_time(SystemClock()) - status.st_mtime > ABANDONED_S
                if is_abandoned:
                    found[os.path.relpath(path, self.root).replace(os.sep, "/")] = status.st_size
        return found

    def list(self, prefix: str) -> list[str]:
        if not prefix and os.path.lexists(self.root) and not os.path.isdir(self.root):
            raise ForeignFolder("is a file: choose the folder of a run, or a new one")
        with _explained(prefix or self.root):
            mounts.require(self._mount_point)
            start = self._locate(prefix) if prefix else self.root
            skip = len(self.root.rstrip(os.sep)) + 1  # relpath would take 25 us for each
            return sorted(
                path[skip:].replace(os.sep, "/")
                for path in _files(start)
                if not _is_temporary(path)
            )

    def folders(self, prefix: str) -> builtins.list[str]:
        with _explained(prefix or self.root):
            try:
                with _revalidating(
                    os.scandir, self._locate(prefix) if prefix else self.root
                ) as entries:
                    return sorted(
                        entry.name for entry in entries if entry.is_dir(follow_symlinks=False)
                    )
            except (FileNotFoundError, NotADirectoryError):
                return []

    def delete(self, path: str) -> None:
        failpoint("store.delete")
        with _explained(path), suppress(FileNotFoundError, NotADirectoryError):
            os.unlink(self._locate(path))

    def remove_empty(self, prefix: str) -> None:
        """Remove the empty folders at and under `prefix`, and make this and earlier deletions there
        durable.
        """
        with _explained(prefix):
            start = self._locate(prefix)
            for folder, _, _ in os.walk(start, topdown=False):
                # Safe: it holds something, or somebody else has just removed it.
                with suppress(OSError):
                    os.rmdir(folder)
            for folder in (start, os.path.dirname(start)):
                if os.path.isdir(folder):
                    sync_directory(folder)

    def forget(self, path: str) -> None:
        """Evict an object from the page cache, so that the next read comes from the disk."""
        with _explained(path), self._opened(path) as fd:
            forget_pages(fd)

    def _temporary(self, name: str) -> str:
        return f".{name[:100]}.{os.getpid()}-{self._host}-{self._boot}.tmp-{self._nonces.nonce()}"

    def _locate(self, path: str) -> str:
        """Absolute path of an object; a name that leaves the root, by its text or through a
        symbolic link, is refused.
        """
        if not is_inside(path) or _TEMPORARY.fullmatch(path.rsplit("/", 1)[-1]):
            raise Permanent(f"{path[:200]!r}: not a path inside the store")
        mounts.require(self._mount_point)
        absolute, has_link = self.root, False
        for name in path.split("/"):
            absolute = os.path.join(absolute, name)
            has_link = has_link or os.path.islink(absolute)
        if not has_link:  # resolving would look at each of the root's parents too, twice
            return absolute
        root = os.path.realpath(self.root)
        if not os.path.realpath(absolute).startswith(root.rstrip(os.sep) + os.sep):
            raise Permanent(f"{path!r}: a symbolic link leads outside {self.root}")
        return absolute

    def _make_folder(self, folder: str) -> None:
        """Create `folder` and its parents durably.

        Existing folders are synced too, because their creator may have crashed first.
        """
        if folder in self._durable and os.path.isdir(folder):
            return
        parent = os.path.dirname(folder)
        is_inside_root = folder != self.root and folder.startswith(
            self.root.rstrip(os.sep) + os.sep
        )
        if is_inside_root or not os.path.isdir(parent):
            self._make_folder(parent)
        if not os.path.isdir(folder):
            self._made.add(folder)
            with suppress(FileExistsError):  # another writer made it first
                os.mkdir(folder)
        if is_inside_root or folder in self._made:
            sync_directory(parent)
        self._durable.add(folder)

    @contextmanager
    def _opened(self, path: str) -> Iterator[int]:
        try:
            fd = _revalidating(
                lambda name: os.open(name, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC),
                self._locate(path),
            )
        except NotADirectoryError as e:
            raise FileNotFoundError(errno.ENOENT, "not there", path) from e
        try:
            yield fd
        finally:
            os.close(fd)


@contextmanager
def _explained(path: str, *, missing_is_passing: bool = False) -> Iterator[None]:
    """Convert an OSError to Permanent or Transient.

    FileExistsError passes through. So does FileNotFoundError, unless `missing_is_passing` makes it
    Transient.
    """
    try:
        yield
    except FileExistsError:
        raise
    except FileNotFoundError as e:
        if not missing_is_passing:
            raise
        raise Transient(f"{path}: its folder was deleted during the write") from e
    except OSError as e:
        kind: type[StoreError] = Transient if e.errno in _PASSING else Permanent
        raise kind(f"{path}: {e.strerror or e} (errno {e.errno})") from e


def _revalidating(open_path: Callable[[str], T], path: str) -> T:
    """Open a file or folder.

    If it seems to be missing, open its folder, which makes NFS ask the server, and try once more.
    """
    try:
        return open_path(path)
    except FileNotFoundError:
        if not _revalidate(os.path.dirname(path)):
            raise
    return open_path(path)


def _revalidate(folder: str) -> bool:
    try:
        os.close(
            _revalidating(
                lambda name: os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC), folder
            )
        )
    except OSError:  # missing too, or it may only be traversed
        return False
    return True


def _write_new(path: str, parts: Iterable[Buffer], mode: int) -> int:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        writer = BlockWriter(fd)
        for part in parts:
            writer.add(part)
            failpoint("store.create.part")
        size = writer.finish()
        failpoint("store.create.before_fsync")
        os.fsync(fd)
        if size > _KEEP_CACHED_BYTES:
            forget_pages(fd)
        return size
    finally:
        os.close(fd)


def _link(temporary: str, final: str) -> None:
    """Publish the object unless its name is taken.

    On NFS a retransmitted request can fail after succeeding, so check the link count.
    """
    try:
        publish(temporary, final)
    except FileExistsError:
        if os.stat(temporary).st_nlink != 2:
            raise


def _append_whole(fd: int, data: Buffer, before: int) -> None:
    """Append all of `data` or nothing. A partial line would merge with the next one."""
    try:
        _write_all(fd, data)
        failpoint("store.append.before_fsync")
        os.fsync(fd)
    except OSError:
        if len(data):  # otherwise do not truncate: the file's writer may have appended since
            with suppress(OSError):  # the first error is the one to report
                os.ftruncate(fd, before)
        raise


def _write_all(fd: int, data: Buffer) -> int:
    view = memoryview(data).cast("B")
    done = 0
    while done < len(view):
        done += os.write(fd, view[done : done + _READ_BYTES])
    return done


def _asked_twice(read: Callable[..., T], *args: object) -> T:
    """Retry a read once, because a device error may be transient."""
    try:
        return read(*args)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    return read(*args)


def _read_at(fd: int, offset: int, length: int) -> bytes:
    blocks = []
    while length > 0:
        block = _asked_twice(os.pread, fd, min(length, _READ_BYTES), offset)
        if not block:
            break
        blocks.append(block)
        offset += len(block)
        length -= len(block)
    return blocks[0] if len(blocks) == 1 else b"".join(blocks)


def _regular_size(fd: int, path: str) -> int:
    status = current_status(fd)
    if not stat.S_ISREG(status.st_mode):
        raise Permanent(f"{path}: not a regular file")
    return status.st_size


def _files(folder: str) -> Iterator[str]:
    """Yield all regular files under a folder.

    Files that vanish are skipped, and symbolic links are not followed.
    """
    try:
        entries = list(_revalidating(os.scandir, folder))
    except (FileNotFoundError, NotADirectoryError):
        return
    for entry in entries:
        if entry.is_dir(follow_symlinks=False):
            yield from _files(entry.path)
        elif entry.is_file(follow_symlinks=False):
            yield entry.path


def _is_temporary(path: str) -> bool:
    return _TEMPORARY.fullmatch(os.path.basename(path)) is not None
