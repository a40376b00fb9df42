"""Keep old versions of the job's files in a folder: copies of small files, hard links to the
others.

A `VersionStore` is such a folder. Its `index` has a `Kept` line for each version, with the file's
path and the path of the copy. The launcher's backup, a worker's unfinished writes and `unbroken
check` each have stores of their own. The index is written before anything else, so a kill at any
point loses nothing.

`Displaced` is a store for files that have been moved out of the way, and that go back unless the
job writes them again.

The *set-up* is the script's code before a training, which each restart runs again.
"""

from __future__ import annotations

import contextlib
import fcntl
import heapq
import itertools
import os
import shutil
import stat
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.host.fuse import link_keeping_time, may_be_same_file
from unbroken.core.log import logger
from unbroken.worker.job_files.classify import parents
from unbroken.worker.record.launch_record import short_digest
from unbroken.worker.record.storage import decoded, encoded

INDEX = "index"
SIDE_PREFIX = ".unbroken-kept-"
"""Begins the name of the folder for files on another file system than the run folder's."""

SMALL_BYTES = 16 << 20
COPIED_BYTES = 128 << 20
"""Files up to the first size are copied, the smallest first, up to this total."""

MAX_COPIES = 2000
"""Further small files are linked if that is possible, which is ten times as quick."""

STREAM_BYTES = 8 << 30
"""The total for files that the job keeps open. A set-up opens them again, and may empty them."""

ASIDE_SUFFIX = ".unbroken-kept"
"""Ends a result's name while a set-up has its own file there, as the initial `best.pt`."""

STAND_IN = "/proc/self/removed-before-the-restart"
"""The target of a link that stands in for a removed file. Nothing can be written there."""

CLOCK_SKEW_S = 2.0
"""How far a file server's times may be from this host's clock."""

_FICLONE = 0x40049409
BLOCK_BYTES = 1 << 20

OTHER_VERSION = "{path} has changed during the restart. The other version is kept as {aside}"


class Mount(NamedTuple):
    """A file system, and the line of `/proc/self/fdinfo` that names one mount of it."""

    device: int
    id_line: str = ""


class Kept(Struct, frozen=True, omit_defaults=True):
    """One version in a store. It is stored: see docs/format.md.

    Attributes:
        path: The job's file.
        copy: Where the copy or the link is, if it could be made.
        size, mtime_ns, inode: The file's status when the version was kept.
        is_own: The job has certainly written the file.
        is_result: The job has written the file after its first set-up.
        is_stream: The job keeps the file open, or appends to it.
        sample: The `sampled_digest` of a large file.
        is_input: The file is the user's, and each set-up reads it and writes it anew.
        is_absent: There was no such path, so the entry has no copy.
        is_closed: The file that was absent has been written completely since.
        is_unique: The version must stay unless the new file begins with all its bytes.
        is_temporary: The file that was absent has a random name, which no restart will use.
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
    is_input: bool = False
    is_absent: bool = False
    is_closed: bool = False
    is_unique: bool = False
    is_temporary: bool = False

    def is_at(self, path: str) -> bool:
        """Return True if the file at this path has the size and the time of this version."""
        status = status_of(path)
        return status is not None and (status.st_size, status.st_mtime_ns) == (
            self.size,
            self.mtime_ns,
        )

    @property
    def is_whole(self) -> bool:
        """False if the copy is missing or partial, or is a link to a file that has changed."""
        if self.is_absent:
            return False
        status = status_of(self.copy)
        if status is None or status.st_ino == self.inode or self.is_linked:
            return self.is_at(self.copy)
        return status.st_size >= self.size

    @property
    def is_linked(self) -> bool:
        """True if the copy is a hard link, so that a write to the file would change it too."""
        return may_be_same_file(self.path, self.copy)


class VersionStore:
    """A folder with old versions and their index. Only its owner can read it.

    A file on another mount cannot be linked from there. Its version goes into a *side folder* on
    that mount, which the index names.

    Args:
        folder: The store. An existing index is read.
        is_lasting: The store exists while the job is healthy. So it takes little space, and makes
            no hard link, which would keep the space of a file that the job deletes.

    Attributes:
        files: The versions, by the job's path.
    """

    def __init__(self, folder: str, *, is_lasting: bool = False) -> None:
        self.folder = folder
        self._is_lasting = is_lasting
        self.files: dict[str, Kept] = {}
        self._places: dict[Mount, str] = {}
        self._mounts: dict[str, Mount] = {}
        with contextlib.suppress(OSError), open(os.path.join(folder, INDEX), "rb") as index:
            # In a copy of a run folder, the index describes the files of the original job.
            files = decoded(index.read(), Kept)
            places = (folder, self._side_name)
            self.files = {
                one.path: one for one in files if os.path.dirname(one.copy).endswith(places)
            }

    @property
    def _side_name(self) -> str:
        """The relative path of this store's side folders."""
        store, name = os.path.split(self.folder)
        return os.path.join(SIDE_PREFIX + short_digest(store), name)

    def describe(self, path: str, status: os.stat_result, **facts: Any) -> Kept:
        """Return the entry for a file's present version, without keeping it yet."""
        copy = f"{self._place_for(path, status)}/{_name_of(path)}"
        return Kept(path, copy, status.st_size, status.st_mtime_ns, status.st_ino, **facts)

    def note(self, files: Collection[Kept]) -> None:
        """Add to the index. The last line for a path counts."""
        self.files |= {kept.path: kept for kept in files}
        make_private(self.folder)
        # On a full disk, the links may still succeed.
        with contextlib.suppress(OSError), open(os.path.join(self.folder, INDEX), "ab") as index:
            index.write(encoded(kept for kept in files if kept.path.isprintable()))

    def note_absent(self, paths: Collection[str]) -> None:
        """List paths that the caller is about to create."""
        if new := [path for path in paths if path not in self.files]:
            self.note([replace(self.entry(path), is_absent=True) for path in new])

    def entry(self, path: str) -> Kept:
        """Describe a path whose copy is in the store's own folder, whatever its size."""
        return Kept(path, os.path.join(self.folder, _name_of(path)), 0, 0, 0)

    def add_copy(self, kept: Kept) -> bool:
        """Keep a file that may be overwritten in place. Returns False if that has failed."""
        self.note([kept])
        return keep_copy(kept)

    def drop(self, paths: Collection[str]) -> None:
        """Forget these versions, and free their space."""
        if dropped := [self.files.pop(path) for path in paths if path in self.files]:
            for kept in dropped:
                remove(kept.copy)
            if any(kept.is_absent for kept in dropped) or not self.files:
                with contextlib.suppress(OSError), open(f"{self.folder}/{INDEX}", "wb") as index:
                    index.write(encoded(self.files.values()))

    def add(self, files: Iterable[Kept], only_linked: Iterable[str] = ()) -> list[Kept]:
        """Keep these files, and return the entries of any that could not be kept.

        A small file or a stream is copied while there is room, because a write in place would
        change a hard link too. Any other file gets a reflink, a hard link or a copy, whichever
        works first. A lasting store only copies small files, and leaves the others out.

        Args:
            files: Their entries, from `describe`.
            only_linked: The paths that nothing is expected to overwrite, and that need no copy.
        """
        files = sorted(files, key=lambda kept: (kept.size, kept.inode))  # inodes lie in order
        self.note(files)
        prefers_link = set(only_linked)
        spare = spare_bytes(self.folder)
        # The bytes that may still be copied, by `is_stream`.
        left = {False: min(spare, COPIED_BYTES), True: min(spare, STREAM_BYTES)}
        failed = []
        held = 0
        copied = heapq.nlargest(
            MAX_COPIES,
            (kept for kept in files if kept.path not in prefers_link),
            key=lambda kept: (kept.is_stream, kept.is_own, -kept.mtime_ns),
        )
        may_copy = {kept.path for kept in copied}
        for kept in files:
            if self._is_lasting and kept.path not in may_copy:
                continue
            held += kept.size
            if self._is_lasting and held > spare_bytes(os.path.dirname(kept.copy)):
                continue
            if kept.path not in may_copy and link(kept.path, kept.copy):
                continue
            fits = kept.size <= left[kept.is_stream]
            is_copied = kept.size <= SMALL_BYTES or (kept.is_stream and not self._is_lasting)
            if fits and is_copied and copy(kept.path, kept.copy):
                left[kept.is_stream] -= kept.size
                self._describe_as_copied(kept)
            elif self._is_lasting:  # a link would keep a deleted file's space
                continue
            elif not _reflink(kept.path, kept.copy) and not link(kept.path, kept.copy):
                if kept.size <= left[True] and copy(kept.path, kept.copy):
                    left[True] -= kept.size
                    self._describe_as_copied(kept)
                else:
                    failed.append(kept)
        return failed

    def _describe_as_copied(self, kept: Kept) -> None:
        """Correct an entry whose file has changed before the copy, as another node may do."""
        if kept.is_at(kept.copy) or kept.is_at(kept.path):
            return
        if status := status_of(kept.copy):
            self.note([replace(kept, size=status.st_size, mtime_ns=status.st_mtime_ns, sample="")])

    def copied(self) -> list[Kept]:
        """Return the versions that have a copy or a link. A lasting store may have few."""
        places = {self.folder, *self._side_folders()}
        found = {path for place in places for path in below(place)}
        return [kept for kept in self.files.values() if kept.copy in found]

    def remove_empty_folders(self) -> None:
        """Remove the side folders that hold nothing any more."""
        for place in self._side_folders():
            remove_if_empty(place)
            remove_if_empty(os.path.dirname(place))

    def _side_folders(self) -> set[str]:
        return {kept.copy.rpartition(os.sep)[0] for kept in self.files.values()} - {self.folder}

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
            self._places[self._mount_of(self.folder)] = self.folder
        if self._is_lasting and status.st_size <= SMALL_BYTES:
            return self.folder
        mount = self._mount_of(path.rpartition(os.sep)[0] or os.sep)
        if mount not in self._places:
            self._places[mount] = self._side_folder(path, mount) or self.folder
        return self._places[mount]

    def _side_folder(self, path: str, mount: Mount) -> str:
        """Return a side folder on the file's mount, or "".

        It lies as far up as possible, because repeated code may clear the folders near the file.
        """
        above = list(parents(path))
        if os.getcwd() in above:
            del above[above.index(os.getcwd()) + 1 :]
        for folder in reversed(above):
            place = os.path.join(folder, self._side_name)
            is_near = self._mount_of(folder) == mount and os.access(folder, os.W_OK)
            if is_near and (self._is_lasting or make_private(place)):
                return place
        return ""

    def _mount_of(self, folder: str) -> Mount:
        """Identify a folder's mount. A link cannot even join two mounts of one file system."""
        if folder not in self._mounts:
            self._mounts[folder] = Mount(-1)
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
                fd = os.open(folder, os.O_PATH)
                stack.callback(os.close, fd)
                self._mounts[folder] = Mount(os.fstat(fd).st_dev)
                with open(f"/proc/self/fdinfo/{fd}") as lines:
                    mount_id = "".join(line for line in lines if line.startswith("mnt_id"))
                self._mounts[folder] = Mount(os.fstat(fd).st_dev, mount_id)
        return self._mounts[folder]


class Displaced:
    """Files that have left their place until repeated code writes them again.

    It also lists the *stand-ins*: links and folders that were made in place of removed paths.
    `put_back` needs nothing but the folder, so the next start or the launcher can call it too.
    """

    def __init__(self, folder: str, say: Callable[[str], None] = logger.info) -> None:
        self.folder = folder
        self._say = say
        self._store = VersionStore(folder)
        self._stand_ins = VersionStore(os.path.join(folder, "stand-ins"))
        self._changed: set[str] = set()

    @property
    def paths(self) -> Collection[str]:
        """The paths whose files are in the store."""
        return self._store.files.keys()

    def add(self, paths: Collection[str], unique: Collection[str]) -> None:
        """Move these files to the store. One that cannot be kept stays where it is.

        The `unique` ones are kept for good if the job writes something else under their names.
        """
        store = self._store
        for path in paths:  # repeated code has written it again, and has failed again
            self._end(path, is_replaced=True)
        files = [
            store.describe(path, status, is_unique=path in unique)
            for path in paths
            if (status := status_of(path))
        ]
        failed = store.add(files, only_linked=paths) if files else []
        for kept in set(files).difference(failed):
            remove(kept.path)

    def note_stand_in(self, path: str) -> None:
        """Call before a link or a folder is made for a removed one."""
        make_private(self.folder)
        self._stand_ins.note_absent([path])

    def move(self, source: str, path: str) -> None:
        """Give a displaced file another name."""
        if source in self._store.files and not os.path.lexists(path):
            shutil.move(self._store.files[source].copy, path)
            self._store.drop([source])

    def write(self, path: str, content: bytes, mode: int, mtime_ns: int) -> None:
        """Put an older content in a displaced file's place."""
        with open(path, "xb") as file:
            os.fchmod(file.fileno(), stat.S_IMODE(mode))
            file.write(content)
        os.utime(path, ns=(mtime_ns, mtime_ns))

    def restore(self, kept: Kept) -> None:
        """Put another store's version in a displaced file's place."""
        if not os.path.lexists(kept.path):
            put_back(kept)

    def before_change(self, path: str) -> None:
        """Call before repeated code changes a path. Its displaced version is then outdated."""
        self._changed.add(path)
        kept = self._store.files.get(path)
        if kept is not None and (not kept.is_unique or starts_with(path, kept.copy)):
            remove(kept.copy)

    def put_back(self, *, may_go_back: bool = True) -> None:
        """Remove the stand-ins, put back what has not been written again, and remove the store.

        Without `may_go_back`, every file counts as written again.
        """
        for path in sorted(self._stand_ins.files, reverse=True):
            with contextlib.suppress(OSError):
                if not os.path.islink(path) and path not in self._changed:
                    os.rmdir(path)
                elif os.readlink(path) == STAND_IN:
                    os.unlink(path)
        for path in list(self._store.files):
            gone = (one for one in (path, *parents(path)) if not os.path.lexists(one))
            is_removed = not (may_go_back and self._changed.isdisjoint(gone))
            self._end(path, is_replaced=is_removed or os.path.lexists(path))
        if os.path.lexists(self.folder) or self._store.files:
            self._store.remove()

    def _end(self, path: str, *, is_replaced: bool) -> None:
        """Put one version back or, if its file `is_replaced`, drop it or set it aside."""
        kept = self._store.files.get(path)
        if kept is None or not os.path.lexists(kept.copy):
            return
        if not is_replaced:
            put_back(kept)
        elif kept.is_unique and not starts_with(path, kept.copy):
            self._say(OTHER_VERSION.format(path=path, aside=set_aside(kept, kept.copy)))
        remove(kept.copy)


def put_back(kept: Kept) -> None:
    """Give the old version its name again. The backup still has it, in case the repeat fails."""
    folder, name = os.path.split(kept.path)
    os.makedirs(folder, exist_ok=True)
    partial = os.path.join(folder, f".{name[:200]}.unbroken-kept-partial")
    remove(partial)
    ways = (copy, link) if kept.size <= SMALL_BYTES or kept.is_stream else (link, copy)
    is_made = any(way(kept.copy, partial) for way in ways)
    os.replace(partial if is_made else kept.copy, kept.path)


def set_aside(kept: Kept, source: str) -> str:
    """Move a version to where it stays until a person deletes it, and return that path."""
    folder = os.path.join(os.path.dirname(os.path.dirname(kept.copy)), f"files-{os.geteuid()}")
    make_private(folder)
    name = "-".join(kept.path.split(os.sep)[-2:])[-200:]
    for number in itertools.count(1):
        target = os.path.join(folder, f"{number}-{name}")
        if not os.path.lexists(target):
            shutil.move(source, target)
            break
        with contextlib.suppress(OSError):  # each restart may write the same file
            if starts_with(source, target) and starts_with(target, source):
                break
    return target


def _aside_name(path: str) -> str:
    folder, name = os.path.split(path)
    return os.path.join(folder, f".{name}{ASIDE_SUFFIX}")


def move_result_aside(path: str) -> None:
    """Give a result a hidden name in its folder, until `move_result_back`. Any node can do so.

    If a file has that name already, that is the result: another rank has moved it, or a killed
    set-up.
    """
    kept = _aside_name(path)
    with contextlib.suppress(FileExistsError, FileNotFoundError):
        try:
            link_keeping_time(path, kept)
        except (FileExistsError, FileNotFoundError):
            pass
        except OSError:  # the file system has no hard links
            if not os.path.lexists(kept):
                os.rename(path, kept)
        if may_be_same_file(path, kept):
            os.unlink(path)


def move_result_back(path: str) -> None:
    """Undo `move_result_aside`, and so drop what the set-up has written under that name."""
    with contextlib.suppress(OSError):  # there is none, or another rank was first
        os.replace(_aside_name(path), path)


def starts_with(path: str, prefix: str, size: int = sys.maxsize) -> bool:
    """Return True if one file begins with all bytes of another, or with its first `size`."""
    with contextlib.suppress(OSError), open(path, "rb") as file, open(prefix, "rb") as start:
        while block := start.read(min(BLOCK_BYTES, size - start.tell())):
            if file.read(len(block)) != block:
                return False
        return True
    return False


def status_of(path: str) -> os.stat_result | None:
    """Return the status of a path without following a link, or None if it cannot be read."""
    try:
        return os.lstat(path)
    except OSError:
        return None


def below(path: str) -> Iterator[str]:
    """Yield all that a folder holds. A link is not followed."""
    for folder, folders, names in () if os.path.islink(path) else os.walk(path):
        yield from (os.path.join(folder, name) for name in (*folders, *names))


def _name_of(path: str) -> str:
    """Return the name of a file's copy in a store."""
    return f"{short_digest(path)}{short_digest(path[::-1])}"


def keep_copy(kept: Kept) -> bool:
    """Make a version's copy, as a reflink if possible. Returns False if that has failed."""
    return _reflink(kept.path, kept.copy) or copy(kept.path, kept.copy)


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
    """Make a hard link. Returns False if that has failed."""
    with contextlib.suppress(OSError):
        link_keeping_time(source, target)
        return True
    return False


def copy(source: str, target: str) -> bool:
    """Copy a file or a link with its times. After a failure, leave nothing and return False."""
    with contextlib.suppress(OSError):
        shutil.copyfile(source, target, follow_symlinks=False)
        with contextlib.suppress(OSError):  # a mounted bucket has no modes
            shutil.copystat(source, target, follow_symlinks=False)
        return True
    remove(target)
    return False


def _reflink(source: str, target: str) -> bool:
    """Make a copy that shares its blocks, as on XFS or Btrfs. Returns False if that has failed."""
    if os.path.islink(source):
        return False
    with contextlib.suppress(OSError), open(source, "rb") as old, open(target, "xb") as new:
        fcntl.ioctl(new, _FICLONE, old.fileno())
        shutil.copystat(source, target)
        return True
    remove(target)
    return False


def remove(path: str) -> None:
    """Remove a file if that is possible."""
    with contextlib.suppress(OSError):
        os.unlink(path)


def remove_if_empty(folder: str) -> None:
    """Remove a folder if it holds nothing."""
    with contextlib.suppress(OSError):
        os.rmdir(folder)
