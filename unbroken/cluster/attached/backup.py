"""The state of some files at one moment, as copies of the small ones and hard links to the others.

The job's own files are never moved for this, and the index is written first, so a kill at any point
loses nothing.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import stat
from collections.abc import Iterable
from typing import Any

from msgspec import Struct

from unbroken.cluster.attached.job_files import status_of
from unbroken.worker.record.launch_record import short_digest
from unbroken.worker.record.outputs import parents
from unbroken.worker.record.storage import decoded, encoded

INDEX = "index"
SIDE_PREFIX = ".unbroken-kept-"
"""Of the folder for files on another file system than the run folder's."""

SMALL_BYTES = 16 << 20
COPIED_BYTES = 128 << 20
"""Files up to the first size are copied, the smallest first, up to this total."""

STREAM_BYTES = 8 << 30
"""The total for files that the job keeps open. A set-up opens them again, and may empty them."""

_FICLONE = 0x40049409


class Kept(Struct, frozen=True, omit_defaults=True):
    """One file of a backup. It is stored: see docs/format.md.

    Attributes:
        copy: Where the copy or the link is, if it could be made.
        sample: The `sampled_digest` of a large file.
        is_own, is_result, is_stream: See `JobFiles`.
    """

    path: str
    copy: str
    size: int
    mtime_ns: int
    inode: int
    is_own: bool = False
    is_result: bool = False
    is_stream: bool = False
    sample: str = ""

    def is_at(self, path: str) -> bool:
        """Return True if the file there is this version."""
        status = status_of(path)
        return status is not None and (status.st_size, status.st_mtime_ns) == (
            self.size,
            self.mtime_ns,
        )

    @property
    def is_whole(self) -> bool:
        """False if the copy is missing or partial, or is a link to a file that has changed."""
        status = status_of(self.copy)
        if status is None or status.st_ino == self.inode or self.is_linked:
            return self.is_at(self.copy)
        return status.st_size >= self.size

    @property
    def is_linked(self) -> bool:
        """Whether a write to the file would change the copy too."""
        file = status_of(self.path)
        copy = status_of(self.copy)
        return file is not None and copy is not None and os.path.samestat(file, copy)


class Backup:
    """A folder that only its owner can read, with an index.

    Args:
        is_lasting: It exists while the job is healthy, so it must hold little space, and leave
            nothing among the job's files that it can avoid.

    Attributes:
        files: By the job's path.
    """

    def __init__(self, folder: str, *, is_lasting: bool = False) -> None:
        self.folder = folder
        self._is_lasting = is_lasting
        self.files: dict[str, Kept] = {}
        self._places: dict[int, str] = {}
        with contextlib.suppress(OSError), open(os.path.join(folder, INDEX), "rb") as index:
            # In a copy of a run folder, the index describes the files of the original job.
            files = decoded(index.read(), Kept)
            places = (folder, self._side_name)
            self.files = {
                one.path: one for one in files if os.path.dirname(one.copy).endswith(places)
            }

    @property
    def _side_name(self) -> str:
        store, name = os.path.split(self.folder)
        return os.path.join(SIDE_PREFIX + short_digest(store), name)

    def describe(self, path: str, status: os.stat_result, **facts: Any) -> Kept:
        name = f"{short_digest(path)}{short_digest(path[::-1])}"
        copy = os.path.join(self._place_for(path, status), name)
        return Kept(path, copy, status.st_size, status.st_mtime_ns, status.st_ino, **facts)

    def add(self, files: Iterable[Kept], only_linked: Iterable[str] = ()) -> list[Kept]:
        """Keep these files, and return those that could not be kept.

        Args:
            only_linked: The files that nothing is expected to overwrite.
        """
        files = sorted(files, key=lambda kept: kept.size)
        self.files |= {kept.path: kept for kept in files}
        # On a full disk, the links may still succeed.
        with (
            contextlib.suppress(OSError),
            open(os.path.join(self.folder, INDEX), "ab") as index,
        ):
            index.write(encoded(kept for kept in files if kept.path.isprintable()))

        prefers_link = set(only_linked)
        spare = spare_bytes(self.folder)
        left = {False: min(spare, COPIED_BYTES), True: min(spare, STREAM_BYTES)}
        failed = []
        held = 0
        for kept in files:
            held += kept.size
            if self._is_lasting and held > spare_bytes(os.path.dirname(kept.copy)):
                continue
            if kept.path in prefers_link and link(kept.path, kept.copy):
                continue
            fits = kept.size <= left[kept.is_stream]
            if fits and (kept.is_stream or kept.size <= SMALL_BYTES) and copy(kept.path, kept.copy):
                left[kept.is_stream] -= kept.size
            elif not _reflink(kept.path, kept.copy) and not link(kept.path, kept.copy):
                failed.append(kept)
        return failed

    def remove_empty_folders(self) -> None:
        for place in self._side_folders():
            remove_if_empty(place)
            remove_if_empty(os.path.dirname(place))

    def _side_folders(self) -> set[str]:
        return {os.path.dirname(kept.copy) for kept in self.files.values()} - {self.folder}

    def remove(self) -> None:
        """Delete the backup. The index goes last, because it names the other folders."""
        for place in self._side_folders():
            shutil.rmtree(place, ignore_errors=True)
        self.remove_empty_folders()
        shutil.rmtree(self.folder, ignore_errors=True)
        remove_if_empty(os.path.dirname(self.folder))

    def _place_for(self, path: str, status: os.stat_result) -> str:
        """Return a folder from which the file can be linked."""
        if not self._places:
            make_private(self.folder)
            own = status_of(self.folder)
            self._places[own.st_dev if own else -1] = self.folder
        if self._is_lasting and status.st_size <= SMALL_BYTES:
            return self.folder
        if status.st_dev not in self._places:
            self._places[status.st_dev] = self._side_folder(path, status.st_dev) or self.folder
        return self._places[status.st_dev]

    def _side_folder(self, path: str, device: int) -> str:
        """Go as far up as possible, because repeated code may clear the folders near the file."""
        above = list(parents(path))
        if os.getcwd() in above:
            del above[above.index(os.getcwd()) + 1 :]
        for folder in reversed(above):
            status = status_of(folder)
            place = os.path.join(folder, self._side_name)
            if status is not None and status.st_dev == device and make_private(place):
                return place
        return ""


def make_private(folder: str) -> bool:
    """Create a folder and its parent. A run folder that is gone is not created again."""
    for path, mode in ((os.path.dirname(folder), 0o777), (folder, 0o700)):
        with contextlib.suppress(OSError):
            os.mkdir(path, mode)
    status = status_of(folder)
    return status is not None and stat.S_ISDIR(status.st_mode) and os.access(folder, os.W_OK)


def spare_bytes(folder: str) -> int:
    """Return how much a backup may take: a tenth of the free space."""
    with contextlib.suppress(OSError):
        return shutil.disk_usage(folder).free // 10
    return 0


def link(source: str, target: str) -> bool:
    with contextlib.suppress(OSError):
        os.link(source, target, follow_symlinks=False)
        return True
    return False


def copy(source: str, target: str) -> bool:
    with contextlib.suppress(OSError):
        shutil.copyfile(source, target, follow_symlinks=False)
        with contextlib.suppress(OSError):  # a mounted bucket has no modes
            shutil.copystat(source, target, follow_symlinks=False)
        return True
    remove(target)
    return False


def _reflink(source: str, target: str) -> bool:
    if os.path.islink(source):
        return False
    with contextlib.suppress(OSError), open(source, "rb") as old, open(target, "xb") as new:
        fcntl.ioctl(new, _FICLONE, old.fileno())
        shutil.copystat(source, target)
        return True
    remove(target)
    return False


def remove(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)


def remove_if_empty(folder: str) -> None:
    with contextlib.suppress(OSError):
        os.rmdir(folder)
