"""Keep the job's files while its code is repeated (I27).

    a set-up is about to be repeated     back up the job's files
    it opens a finished training's run   show the files as they were at that training's end
    the interrupted training goes on     compare, put back, and drop the backup

No backup of the first kind exists while the job trains, so a file that is deleted then is gone.
"""

from __future__ import annotations

import contextlib
import glob
import itertools
import os
import stat
from collections.abc import Callable, Collection, Iterable

from msgspec.structs import replace

from unbroken.core.errors import Refused
from unbroken.core.host.os import try_lock
from unbroken.core.launch.permissions import (
    Permission,
    allowing,
)
from unbroken.worker.job_files.classify import parents
from unbroken.worker.job_files.comparison import Comparison, change_of, has_successor, join
from unbroken.worker.job_files.decide import Change
from unbroken.worker.job_files.known_files import MAX_FILES, KnownFiles
from unbroken.worker.job_files.versions import (
    INDEX,
    OTHER_VERSION,
    SMALL_BYTES,
    Displaced,
    Kept,
    VersionStore,
    keep_copy,
    link,
    make_private,
    put_back,
    remove,
    set_aside,
    spare_bytes,
    status_of,
)
from unbroken.worker.record.inputs import sampled_digest

MAX_NAMED = 20

NOT_KEPT = (
    "WARNING: {files} cannot be kept while the set-up runs again, because the file system is full "
    "or has no hard links"
)
LOST = (
    "the repeated set-up has removed or overwritten {files}, which could not be kept. Make the "
    "script leave an existing file alone, and start the command again to train on"
)
DONE_TWICE = (
    "the repeated set-up has read {files} and written it anew, as the first set-up had done "
    "already. The file has been put back. Take that work out of the script, or make the script "
    "skip it once it is done. If it does no harm, set {allowing}"
)
OVERWRITTEN = (
    "a later training has overwritten {files}, and the code after this finished training would "
    "read the wrong version. No file is lost. Take the finished trainings out of the script and "
    "attach the unfinished one's run folder, or set {allowing} if that code does not read the file"
)


class FileKeeper:
    """The backups of one launcher.

    Args:
        store: Their folder, below the first run folder.
        skipped: The folders that are not the job's. The caller may add more.
    """

    def __init__(self, store: str, skipped: set[str], say: Callable[[str], None]) -> None:
        self._store = store
        self._skipped = skipped
        self._say = say
        self._backup: VersionStore | None = None
        self._lock = contextlib.ExitStack()
        self._is_repeat = False
        """Whether the backup has all files. Otherwise it has those that `_shown` displaces."""
        self._in_use: Collection[str] = ()
        self._shown: dict[str, Kept] = {}
        self._to_join: dict[str, str] = {}
        self._restored: set[str] = set()
        self._ends = {
            os.path.basename(folder): VersionStore(folder) for folder in self._folders("after-*")
        }

    # Around repeated code

    @property
    def is_keeping(self) -> bool:
        return self._backup is not None and self._is_repeat

    def keep(self, files: KnownFiles, in_use: Collection[str]) -> None:
        """Back up the job's files, apart from those that its waiting processes have `in_use`."""
        self.settle(Comparison(is_repeat=False, open_files=in_use))
        self._settle_abandoned()
        self._join_closed(in_use)
        found = files.find({self._store, *self._skipped})
        for path in in_use:
            found.pop(path, None)
        backup = self._backup = VersionStore(self._new_folder())
        self._is_repeat = True
        self._in_use = in_use
        self._hold(backup)
        only_linked = [
            path
            for path in found
            if path not in files.logs and any(map(files.is_from_steps, (path, *parents(path))))
        ]
        failed = backup.add(map(_sampled, _described(backup, found, files)), only_linked)
        if results := [kept.path for kept in failed if kept.is_result]:
            self._say(NOT_KEPT.format(files=_some(results)))
        if not files.is_complete:
            self._say(f"WARNING: only {MAX_FILES:,} files are kept while the set-up runs again")

    def put_back_removed(self) -> None:
        """Call when a run is opened. Its trainer may need its own checkpoints."""
        if self._backup is not None and self._is_repeat:
            for kept in _changed(self._backup):
                if kept.is_own and kept.is_whole and not os.path.lexists(kept.path):
                    self._restore(kept)

    def put_back_log(self, path: str) -> None:
        """Call before the set-up opens a log that it is going to continue."""
        kept = None if self._backup is None else self._backup.files.get(path)
        if kept is not None and not kept.is_at(path) and kept.is_whole:
            comparison = Comparison()
            comparison.settle(kept)
            self._restored.update(comparison.put_back)
            self._name(comparison.set_aside)

    def remove_new(self, folder: str) -> None:
        """Take the files that are newer than the backup, such as a shell's, out of a folder."""
        backup = self._backup
        index = backup and status_of(os.path.join(backup.folder, INDEX))
        if backup is None or not index or not self._is_repeat:
            return
        for path in glob.glob(os.path.join(glob.escape(folder), "*")):
            status = status_of(path)
            is_new = status is not None and status.st_mtime_ns >= index.st_mtime_ns
            is_known = path in backup.files or path in self._in_use
            if is_new and not is_known and os.path.isfile(path) and self.set_aside(path):
                remove(path)

    def settle(self, comparison: Comparison) -> None:
        """Compare, put back and drop the backup. Raises Refused if a result is lost."""
        backup = self._backup
        if backup is None:
            return
        self._backup = None
        comparison.is_repeat &= self._is_repeat
        for path, shown in self._shown.items():
            if shown.is_at(path) and path in backup.files:
                put_back(backup.files[path])
            elif shown.is_at(path) and comparison.is_repeat:
                remove(path)
        self._shown = {}
        with self._lock:
            self._compare(backup, comparison)
        if comparison.lost:
            raise Refused(LOST.format(files=_some(comparison.lost)))
        if comparison.done_twice:
            advice = allowing(Permission.REWRITES)
            raise Refused(DONE_TWICE.format(files=_some(comparison.done_twice), allowing=advice))

    def before_overwrite(self, path: str, *, in_place: bool) -> None:
        """Save a version that has only a hard link, or none, from a write that Python has seen."""
        backups = [*self._ends.values(), *filter(None, [self._backup])]
        versions = [backup.files[path] for backup in backups if path in backup.files]
        for kept in versions:
            has_place = make_private(os.path.dirname(kept.copy))
            if has_place and kept.is_at(path) and self._has_room_for(kept):
                link(path, kept.copy)
        if in_place and any(kept.is_linked for kept in versions):
            detach(path)

    def note_input(self, path: str) -> None:
        """Call if the repeated set-up has read what the first one made of the user's file."""
        if self._backup is not None and path in self._backup.files:
            self._backup.files[path] = replace(self._backup.files[path], is_input=True)

    def before_removal(self, path: str) -> None:
        """Copy a finished training's large file, which the code after it has read and removes."""
        for kept in self._versions():
            is_wanted = kept.path == path and kept.is_at(path) and not kept.is_whole
            if is_wanted and self._has_room_for(kept) and make_private(os.path.dirname(kept.copy)):
                keep_copy(kept)

    def set_aside(self, path: str) -> bool:
        """Keep and name a file that is about to go. Returns False if that is impossible."""
        backup = VersionStore(self._new_folder())
        kept = backup.describe(path, os.lstat(path), is_stream=True)
        is_kept = not backup.add([kept])
        if is_kept:
            self._name({path: set_aside(kept, kept.copy)})
        backup.remove()
        return is_kept

    def close(self, *, is_finished: bool, is_job_running: bool = False) -> None:
        """Call after the command's last process."""
        try:
            self.settle(Comparison(is_repeat=not is_finished, is_job_running=is_job_running))
        except Refused as loss:
            self._say(f"WARNING: {loss}")
        self._join_closed(())
        self.release()
        if is_finished:
            for kept in self._versions():
                if kept.size > SMALL_BYTES or kept.is_at(kept.path):
                    remove(kept.copy)
        for backup in self._ends.values():
            backup.remove_empty_folders()

    def _compare(self, backup: VersionStore, comparison: Comparison) -> None:
        for kept in _changed(backup):
            if kept.is_own or not has_successor(kept):
                comparison.settle(kept)
        backup.remove()
        self._to_join |= comparison.to_join
        if restored := {*self._restored, *comparison.put_back, *comparison.joined}:
            self._say(f"put back {_some(restored)}, which repeated code had removed or overwritten")
        self._restored = set()
        self._name(comparison.set_aside)

    def _restore(self, kept: Kept) -> None:
        with contextlib.suppress(OSError):  # `settle` then sets it aside
            put_back(kept)
            self._restored.add(kept.path)

    def _name(self, set_aside: dict[str, str]) -> None:
        for path, aside in list(set_aside.items())[:MAX_NAMED]:
            self._say(OTHER_VERSION.format(path=path, aside=aside))
        if len(set_aside) > MAX_NAMED:
            self._say(f"{len(set_aside) - MAX_NAMED} more files are kept in the same folder")

    def _join_closed(self, in_use: Collection[str]) -> None:
        for path in self._to_join.keys() - set(in_use):
            if join(self._to_join.pop(path), path):
                self._say(f"put the earlier lines back into {path}")

    def _hold(self, backup: VersionStore) -> None:
        """Tell the launchers of other nodes that this backup is not abandoned."""
        make_private(backup.folder)
        with contextlib.suppress(OSError):
            index = self._lock.enter_context(open(os.path.join(backup.folder, INDEX), "ab"))  # noqa: SIM115
            try_lock(index.fileno(), required=False)

    def _settle_abandoned(self) -> None:
        """Finish the work of a launcher that was killed."""
        for folder in self._folders("repeat-*"):
            with contextlib.suppress(OSError), open(os.path.join(folder, INDEX), "rb+") as index:
                if (
                    try_lock(index.fileno(), required=False)
                    and (backup := VersionStore(folder)).files
                ):
                    self._compare(backup, Comparison())

    def _new_folder(self) -> str:
        return os.path.join(self._store, f"repeat-{os.urandom(6).hex()}")

    def _folders(self, pattern: str) -> list[str]:
        return sorted(glob.glob(os.path.join(glob.escape(self._store), pattern)))

    # The files at the end of each training

    def has_end(self, number: int, step: int) -> bool:
        return _end_name(number, step) in self._ends

    def back_up_training_outputs(
        self, number: int, step: int, files: KnownFiles, since_s: float
    ) -> None:
        """Back up what a training has written, because the code after it may be repeated."""
        self.forget_end(number)
        found = files.find({self._store, *self._skipped}, since_s)
        for path in files.streams - files.logs:
            found.pop(path, None)
        name = _end_name(number, step)
        backup = self._ends[name] = VersionStore(os.path.join(self._store, name), is_lasting=True)
        backup.add(_described(backup, found, files))

    def forget_end(self, number: int) -> None:
        for name in [name for name in self._ends if name.startswith(f"after-{number}-")]:
            self._ends.pop(name).remove()

    def release(self) -> None:
        """Call before a training. A large version stays only if the job has no name for it."""
        for kept in self._versions():
            status = status_of(kept.copy)
            if kept.size <= SMALL_BYTES or status is None:
                continue
            if status.st_nlink > 1 or not kept.is_own or not self._has_room_for(kept):
                remove(kept.copy)

    def restore_training_outputs(
        self, number: int, step: int, in_use: Collection[str], *, is_strict: bool
    ) -> dict[str, str]:
        """Put the job's files as they were when this training ended, until `settle`.

        Returns:
            For the changed files that may be another job's, the copies that Python must read.

        Raises:
            Refused: With `is_strict`, if a version has been overwritten and was not kept.
        """
        end = self._ends[_end_name(number, step)]
        changed = [kept for kept in end.files.values() if not kept.is_at(kept.path)]
        changed = [kept for kept in changed if not (kept.is_stream and kept.path in in_use)]
        for kept in changed:
            if not kept.is_whole and (renamed := self._find_renamed(kept)):
                make_private(os.path.dirname(kept.copy))
                link(renamed, kept.copy)
        missing = [
            kept.path
            for kept in changed
            if kept.is_result
            and not (kept.is_whole or kept.is_stream)
            and os.path.lexists(kept.path)
        ]
        if missing and is_strict:
            advice = allowing(Permission.OVERWRITTEN)
            raise Refused(OVERWRITTEN.format(files=_some(missing), allowing=advice))
        usable = [kept for kept in changed if kept.is_whole and change_of(kept) is not Change.NONE]
        return {kept.path: kept.copy for kept in usable if not (kept.is_own and self._show(kept))}

    def _find_renamed(self, kept: Kept) -> str:
        """Return where a version is now, among the job's files or beside its old name, or ""."""
        known = () if self._backup is None else self._backup.files.values()
        beside = glob.iglob(os.path.join(glob.escape(os.path.dirname(kept.path)), "*"))
        for path in itertools.chain((one.path for one in known if one.inode == kept.inode), beside):
            status = status_of(path)
            if status is not None and status.st_ino == kept.inode and kept.is_at(path):
                return path
        return ""

    def _show(self, version: Kept) -> bool:
        if self._backup is None:
            self._backup = VersionStore(self._new_folder())
            self._is_repeat = False
        backup = self._backup
        path = version.path
        if status := status_of(path):
            if path not in backup.files and not self._is_repeat:
                backup.add([backup.describe(path, status, is_own=True, is_result=True)])
            if path in backup.files and not backup.files[path].is_whole:
                return False
            if path not in backup.files and path not in self._shown and not self.set_aside(path):
                return False
        put_back(version)
        self._shown[path] = version
        return True

    def _versions(self) -> list[Kept]:
        return [kept for backup in self._ends.values() for kept in backup.files.values()]

    def _has_room_for(self, kept: Kept) -> bool:
        large = [one for one in self._versions() if one.size > SMALL_BYTES and one is not kept]
        held = sum(one.size for one in large if one.is_whole and not one.is_linked)
        return held + kept.size <= spare_bytes(os.path.dirname(kept.copy))


def detach(path: str) -> None:
    """Replace a file with an empty one, so that its other links keep their content."""
    mode = stat.S_IMODE(os.stat(path).st_mode)
    os.unlink(path)
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT, mode))
    os.chmod(path, mode)


def _end_name(number: int, step: int) -> str:
    return f"after-{number}-{step}"


def _described(
    backup: VersionStore, found: dict[str, os.stat_result], files: KnownFiles
) -> list[Kept]:
    return [
        backup.describe(
            path,
            status,
            is_own=files.is_own(path),
            is_result=files.is_result(path),
            is_stream=path in files.streams or path in files.logs,
        )
        for path, status in found.items()
    ]


def _sampled(kept: Kept) -> Kept:
    """A hard link cannot show whether native code has written the same bytes again."""
    is_needed = kept.is_result and kept.size > SMALL_BYTES
    return replace(kept, sample=sampled_digest(kept.path)) if is_needed else kept


def _changed(backup: VersionStore) -> list[Kept]:
    """Return the files that differ. One that went with a recorded file beside it is the job's."""
    changed = [kept for kept in backup.files.values() if not kept.is_at(kept.path)]
    removed = [kept for kept in changed if not os.path.lexists(kept.path)]
    emptied = {os.path.dirname(kept.path) for kept in removed if kept.is_own}
    for kept in removed:
        if not emptied.isdisjoint(parents(kept.path)) and not has_successor(kept):
            backup.files[kept.path] = replace(kept, is_own=True)
    return [backup.files[kept.path] for kept in changed]


def put_back_displaced(store: str, say: Callable[[str], None]) -> None:
    """Call after a job's last process, which may have died in its repeated steps."""
    for folder in glob.glob(os.path.join(glob.escape(store), "lost-*")):
        Displaced(folder, say).put_back()


def _some(paths: Iterable[str]) -> str:
    first, *rest = sorted(paths)
    return f"{first} and {len(rest):,} more" if rest else first
