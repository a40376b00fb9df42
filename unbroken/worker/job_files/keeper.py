"""Back up the job's files in the launcher while the job's code is repeated, and repair them.

The *launcher* is the `unbroken run` process, which outlives the workers. A restart repeats the
script's *set-up*, which is the code before a training loop. The hooks in a worker see only Python's
calls, but that set-up may also run `os.system("rm -rf out")`, or let native code empty a database.
So the launcher keeps two kinds of backup.

The *full backup* has all the job's files, and exists only during a repeated set-up:

1. `back_up` copies or links the files, before the script starts again.
2. `settle` compares them with the backup once the interrupted training goes on. It puts back what
   the set-up has destroyed, and deletes the backup.

No full backup exists while the job trains, so a checkpoint that is deleted then frees its space.

The *training outputs* are what one finished training has written. Suppose that a script trains
three folds, evaluates `best.pt` after each, and fails in the third. The restart evaluates the first
fold again, and must read the first fold's `best.pt`:

1. `back_up_training_outputs` keeps that version when the first training finishes.
2. `restore_training_outputs` puts it in place when the restart passes that training.
3. `settle` puts the newest version back.

A backup is a `VersionStore`, and each version in it is a `Kept` (see `versions.py`):

    is_own       the job has certainly written the file. Any other may be another job's.
    is_result    the job has written the file in a training, or in later code
    is_stream    the job keeps the file open or appends to it, as with a log or a database
    is_at(path)  the file at that path has this version's size and time
    is_whole     the backup still has this version's content
    is_linked    the backup has only a hard link, so a write to the file would change it too

To *put back* a version gives it the file's name again. To *set aside* a version keeps it under
another name until a person deletes it.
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
from unbroken.core.options.permissions import (
    Permission,
    allowing,
)
from unbroken.core.readable.amounts import abbreviate
from unbroken.worker.job_files.classify import parents
from unbroken.worker.job_files.comparison import Comparison, change_of, has_successor, join
from unbroken.worker.job_files.decide import Change
from unbroken.worker.job_files.known_files import MAX_FILES, KnownFiles
from unbroken.worker.job_files.versions import (
    INDEX,
    OTHER_VERSION,
    SMALL_BYTES,
    STREAM_BYTES,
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
    "{files} cannot be kept while the set-up runs again, because the file system is full or has no "
    "hard links. Free some space. If the script leaves existing files alone, set {allowing}"
)
TOO_MANY = (
    "the job's output folders have over {limit:,} files, which cannot be kept while the set-up "
    "runs again. If the script leaves existing files alone, set {allowing}"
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
    """The backups of one launcher. `cluster/attached/service.py` calls it for the workers.

    Args:
        store: The folder for all backups, below the run folder of the command's first training.
        skipped: The folders that are not the job's. The caller may add more.
        say: Prints a message for the user.
    """

    def __init__(self, store: str, skipped: set[str], say: Callable[[str], None]) -> None:
        self._store = store
        self._skipped = skipped
        self._say = say
        self._backup: VersionStore | None = None
        self._lock = contextlib.ExitStack()
        self._is_full = False
        """False if `_put_in_place` has begun the backup, for only the files that it replaces."""
        self._in_use: Collection[str] = ()
        self._in_place: dict[str, Kept] = {}
        """The old versions that `restore_training_outputs` has put in place, by path."""
        self._to_join: dict[str, str] = {}
        """For each log that was begun anew and is still open, the file with its old rows."""
        self._restored: set[str] = set()
        """The files that were put back before `settle`, which reports them."""
        self._updated: set[str] = set()
        """The results that repeated code has opened for an update in place."""
        self._emptied: set[tuple[str, str]] = set()
        self._training_outputs = {
            os.path.basename(folder): VersionStore(folder) for folder in self._folders("after-*")
        }

    # The full backup

    @property
    def has_full_backup(self) -> bool:
        """True between `back_up` and `settle`."""
        return self._backup is not None and self._is_full

    def back_up(self, files: KnownFiles, in_use: Collection[str], *, is_strict: bool) -> None:
        """Make the full backup. Call before a set-up is repeated, unless `has_full_backup`.

        If a repeated set-up fails, its backup also serves the next one, because it is the older.

        Args:
            files: The job's files, from its launch records.
            in_use: Files that are left out, because a process of the job still writes them, such as
                the log of a shell script that waits for the training.

        Raises:
            Refused: With `is_strict`, if a result cannot be kept.
        """
        # End any partial backup of `_put_in_place`, so that the newest versions are backed up.
        self.settle(Comparison(is_repeat=False, open_files=in_use))
        self._settle_abandoned()
        self._join_closed(in_use)
        found = files.find({self._store, *self._skipped})
        advice = allowing(Permission.OVERWRITTEN)
        if is_strict and not files.is_complete:
            raise Refused(TOO_MANY.format(limit=MAX_FILES, allowing=advice))
        for path in in_use:
            found.pop(path, None)
        backup = self._backup = VersionStore(self._new_folder())
        self._is_full = True
        self._in_use = in_use
        self._lock_backup(backup)
        # A link is enough for what only the steps create. The start of an epoch may write such a
        # file again, and `before_overwrite` or `before_update` then secures it.
        only_linked = [
            path
            for path in found
            if path not in files.logs
            if files.is_from_steps(path) or files.is_in_folder_from_steps(path)
        ]
        failed = backup.add(map(_with_digest, _described(backup, found, files)), only_linked)
        if is_strict and (results := [kept.path for kept in failed if kept.is_result]):
            self.settle(Comparison(is_repeat=False, open_files=in_use))
            raise Refused(NOT_KEPT.format(files=_first_and_count(results), allowing=advice))

    def put_back_removed(self) -> None:
        """Put back the job's own files that the set-up has removed, without waiting for `settle`.

        Call when the script reaches a training, before its state is restored. The trainer may need
        its own checkpoints for that.
        """
        if self._backup is not None and self._is_full:
            for kept in _changed_files(self._backup, self._restored):
                if kept.is_own and kept.is_whole and not os.path.lexists(kept.path):
                    self._restore(kept)

    def put_back_log(self, path: str) -> None:
        """Put back one file that the set-up has removed or emptied, and needs before `settle`.

        That is a log which the script is about to continue, or a file in a dataset's cache.
        """
        kept = None if self._backup is None else self._backup.files.get(path)
        if kept is not None and not kept.is_at(path) and kept.is_whole:
            comparison = Comparison()
            comparison.settle(kept)
            self._restored.update(comparison.put_back)
            self._report_set_aside(comparison.set_aside)

    def remove_new(self, folder: str) -> None:
        """Set aside the files in a folder that are newer than the backup.

        Call when a repeated `shutil.rmtree` only hides the folder. It would have removed what the
        repeated shell script has just written there.
        """
        backup = self._backup
        index = backup and status_of(os.path.join(backup.folder, INDEX))
        if backup is None or not index or not self._is_full:
            return
        for path in glob.glob(os.path.join(glob.escape(folder), "*")):
            status = status_of(path)
            is_new = status is not None and status.st_mtime_ns >= index.st_mtime_ns
            is_known = path in backup.files or path in self._in_use
            if is_new and not is_known and os.path.isfile(path) and self.set_aside(path):
                remove(path)

    def settle(self, comparison: Comparison) -> None:
        """Compare the files with the backup, repair them, and delete the backup.

        Args:
            comparison: The circumstances, and afterwards the outcome. Its `is_repeat` says that all
                code since the backup had run before. Otherwise a change may be wanted, so the
                changed file stays and the old version is set aside (see `decide.repair_for`).

        Raises:
            Refused: A result is lost, or the set-up has converted the user's data a second time.
        """
        backup = self._backup
        if backup is None:
            return
        self._backup = None
        comparison.is_repeat &= self._is_full
        comparison.updated, self._updated = self._updated, set()
        comparison.emptied, self._emptied = self._emptied, set()
        # First take back `restore_training_outputs`. If the backup lacks such a path, later code
        # had removed the file before the failure, so it is removed again.
        for path, shown in self._in_place.items():
            if shown.is_at(path) and path in backup.files:
                put_back(backup.files[path])
            elif shown.is_at(path) and comparison.is_repeat:
                remove(path)
        self._in_place = {}
        with self._lock:
            self._compare(backup, comparison)
        if comparison.lost:
            raise Refused(LOST.format(files=_first_and_count(comparison.lost)))
        if comparison.done_twice:
            advice = allowing(Permission.REWRITES)
            raise Refused(
                DONE_TWICE.format(files=_first_and_count(comparison.done_twice), allowing=advice)
            )

    def before_overwrite(self, path: str, *, in_place: bool) -> None:
        """Secure the kept versions of a file that Python is about to overwrite.

        A large file usually has no copy. The full backup has a hard link to it. The backup of a
        training's outputs gets its link only now, because a link would keep a deleted file's space.
        The job then writes to a new inode, so that the links keep the old content.

        Args:
            path: The file.
            in_place: False if another file is renamed to this path, which leaves the old inode
                alone.
        """
        backups = [*self._training_outputs.values(), *filter(None, [self._backup])]
        versions = [backup.files[path] for backup in backups if path in backup.files]
        for kept in versions:
            has_place = make_private(os.path.dirname(kept.copy))
            if has_place and kept.is_at(path) and self._has_room_for(kept):
                link(path, kept.copy)
        if in_place and any(kept.is_linked for kept in versions):
            detach(path)

    def before_update(
        self, path: str, *, is_target: bool = False, is_own: bool = False, table: str = ""
    ) -> None:
        """Copy a result that repeated code is about to change in place, such as a mapped buffer.

        The backup may have only a hard link, which would change with the file. `Updating` describes
        the arguments.
        """
        if self._backup is None or (kept := self._backup.files.get(path)) is None:
            return
        if table:
            self._emptied.add((path, table))
        if is_own:
            kept = self._backup.files[path] = replace(kept, is_own=True, is_result=True)
        if not (kept.is_result or is_target):
            return
        if kept.is_result and not kept.is_stream:  # other jobs may share a stream
            self._updated.add(path)
        has_room = kept.size <= min(STREAM_BYTES, spare_bytes(os.path.dirname(kept.copy)))
        if kept.is_linked and kept.is_whole and has_room:
            private = replace(kept, copy=f"{kept.copy}.partial")
            if keep_copy(private):
                os.replace(private.copy, kept.copy)

    def note_input(self, path: str) -> None:
        """Note that the repeated set-up has read the user's file, and is about to write it anew.

        If the content then differs, the file was converted twice, and `settle` stops the job.
        """
        if self._backup is not None and path in self._backup.files:
            self._backup.files[path] = replace(self._backup.files[path], is_input=True)

    def before_removal(self, path: str, launched_s: float) -> None:
        """Secure a file that the job's Python code is about to remove.

        A large training output is copied. What was written since `launched_s` is put back after a
        repeated set-up, even if another process wrote it, because the first set-up had no such file
        to remove.
        """
        if self._backup is not None and (newer := self._backup.files.get(path)):
            is_own = newer.is_own or newer.mtime_ns >= launched_s * 1e9
            self._backup.files[path] = replace(newer, is_own=is_own)
        for kept in self._training_versions():
            is_wanted = kept.path == path and kept.is_at(path) and not kept.is_whole
            if is_wanted and self._has_room_for(kept) and make_private(os.path.dirname(kept.copy)):
                keep_copy(kept)

    def set_aside(self, path: str) -> bool:
        """Keep a copy of a file for good, and tell the user where. Returns False if that fails."""
        backup = VersionStore(self._new_folder())
        # With `is_stream`, even a large file is copied instead of linked, if there is room.
        kept = backup.describe(path, os.lstat(path), is_stream=True)
        is_kept = not backup.add([kept])
        if is_kept:
            self._report_set_aside({path: set_aside(kept, kept.copy)})
        backup.remove()
        return is_kept

    def close(self, *, is_finished: bool, is_job_running: bool = False) -> None:
        """Settle the backup, and free what no restart can need. Call after the last process.

        Args:
            is_finished: The command has succeeded.
            is_job_running: Other nodes are training, so most changes since the backup are theirs.
        """
        try:
            self.settle(Comparison(is_repeat=not is_finished, is_job_running=is_job_running))
        except Refused as loss:
            self._say(f"WARNING: {loss}")
        self._join_closed(())
        self.drop_large_links()
        if is_finished:  # only small, overwritten versions stay, for a later launch of the command
            for kept in (
                one for store in self._training_outputs.values() for one in store.copied()
            ):
                if kept.size > SMALL_BYTES or kept.is_at(kept.path):
                    remove(kept.copy)
        for backup in self._training_outputs.values():
            backup.remove_empty_folders()

    def _compare(self, backup: VersionStore, comparison: Comparison) -> None:
        """Repair each changed file, delete the backup, and tell the user what was done."""
        for kept in _changed_files(backup, self._restored):
            # Another job in this folder may have replaced its checkpoint with a later one.
            if kept.is_own or not has_successor(kept):
                comparison.settle(kept)
        backup.remove()
        self._to_join |= comparison.to_join
        if restored := {*self._restored, *comparison.put_back, *comparison.joined}:
            named = _first_and_count(restored)
            self._say(f"put back {named}, which repeated code had removed or overwritten")
        self._restored = set()
        self._report_set_aside(comparison.set_aside)

    def _restore(self, kept: Kept) -> None:
        with contextlib.suppress(OSError):  # `settle` then sets it aside
            put_back(kept)
            self._restored.add(kept.path)

    def _report_set_aside(self, set_aside: dict[str, str]) -> None:
        for path, aside in list(set_aside.items())[:MAX_NAMED]:
            self._say(OTHER_VERSION.format(path=path, aside=aside))
        if len(set_aside) > MAX_NAMED:
            self._say(f"{len(set_aside) - MAX_NAMED} more files are kept in the same folder")

    def _join_closed(self, in_use: Collection[str]) -> None:
        """Put the old rows in front of each log that was begun anew, once its writer has exited."""
        for path in self._to_join.keys() - set(in_use):
            if join(self._to_join.pop(path), path):
                self._say(f"put the earlier lines back into {path}")

    def _lock_backup(self, backup: VersionStore) -> None:
        """Lock the backup's index, so that other nodes' launchers see that it has an owner."""
        make_private(backup.folder)
        with contextlib.suppress(OSError):
            index = self._lock.enter_context(open(os.path.join(backup.folder, INDEX), "ab"))  # noqa: SIM115
            try_lock(index.fileno(), required=False)

    def _settle_abandoned(self) -> None:
        """Settle each backup whose launcher was killed, and whose index is therefore unlocked."""
        for folder in self._folders("repeat-*"):
            with contextlib.suppress(OSError), open(os.path.join(folder, INDEX), "rb+") as index:
                # The owner of an empty index may be about to lock it.
                if (
                    index.read(1)
                    and try_lock(index.fileno(), required=False)
                    and (backup := VersionStore(folder)).files
                ):
                    self._compare(backup, Comparison())

    def _new_folder(self) -> str:
        return os.path.join(self._store, f"repeat-{os.urandom(6).hex()}")

    def _folders(self, pattern: str) -> list[str]:
        return sorted(glob.glob(os.path.join(glob.escape(self._store), pattern)))

    # The outputs of each finished training

    def has_training_outputs(self, number: int, step: int) -> bool:
        """Return True if the training with this number has finished at this step."""
        return _outputs_name(number, step) in self._training_outputs

    def back_up_training_outputs(
        self, number: int, step: int, files: KnownFiles, since_s: float
    ) -> None:
        """Back up what a finished training has written, because the code after it may be repeated.

        Args:
            number: The training's number in the command.
            step: Its last step.
            files: Its files, from its launch record.
            since_s: When it began. Older files are not its outputs.
        """
        self.forget_training_outputs(number)
        found = files.find({self._store, *self._skipped}, since_s)
        for path in files.streams - files.logs:  # such as a database, which never goes back
            found.pop(path, None)
        name = _outputs_name(number, step)
        backup = self._training_outputs[name] = VersionStore(
            os.path.join(self._store, name), is_lasting=True
        )
        backup.add(_described(backup, found, files))

    def forget_training_outputs(self, number: int) -> None:
        """Delete the backup of a training's outputs, because that training runs anew."""
        for name in [
            name for name in self._training_outputs if name.startswith(f"after-{number}-")
        ]:
            self._training_outputs.pop(name).remove()

    def drop_large_links(self) -> None:
        """Drop our links to large files that still exist, so that deleting them frees space.

        A large version that the job has overwritten stays, if there is room. Call before a
        training.
        """
        for kept in self._training_versions():
            if kept.size <= SMALL_BYTES or (status := status_of(kept.copy)) is None:
                continue
            if status.st_nlink > 1 or not kept.is_own or not self._has_room_for(kept):
                remove(kept.copy)

    def restore_training_outputs(
        self, number: int, step: int, in_use: Collection[str], *, is_strict: bool
    ) -> dict[str, str]:
        """Put the job's files as they were when a training ended, until `settle`.

        Args:
            number, step: The training, and its last step.
            in_use: The files that the job has open. A log among them stays as it is.
            is_strict: Refuse to go on without a version that was overwritten and not kept.

        Returns:
            For each changed file that stays, because it may be another job's, the path of the old
                version. The worker's `open` then reads that version instead.

        Raises:
            Refused: With `is_strict`, if such a version is missing.
        """
        end = self._training_outputs[_outputs_name(number, step)]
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
            raise Refused(OVERWRITTEN.format(files=_first_and_count(missing), allowing=advice))
        usable = [kept for kept in changed if kept.is_whole and change_of(kept) is not Change.NONE]
        return {
            kept.path: kept.copy
            for kept in usable
            if not (kept.is_own and self._put_in_place(kept))
        }

    def _find_renamed(self, kept: Kept) -> str:
        """Return where the job has moved a version, as from `best.pt` to `fold-1.pt`, or ""."""
        known = () if self._backup is None else self._backup.files.values()
        beside = glob.iglob(os.path.join(glob.escape(os.path.dirname(kept.path)), "*"))
        for path in itertools.chain((one.path for one in known if one.inode == kept.inode), beside):
            status = status_of(path)
            if status is not None and status.st_ino == kept.inode and kept.is_at(path):
                return path
        return ""

    def _put_in_place(self, version: Kept) -> bool:
        """Replace a file with an old version. Returns False if the present one cannot be kept."""
        if self._backup is None:
            self._backup = VersionStore(self._new_folder())
            self._is_full = False
        backup = self._backup
        path = version.path
        # Secure the present file first. A partial backup takes it now. If the full backup does not
        # know it, and it is no old version that was put there, it is set aside.
        if status := status_of(path):
            if path not in backup.files and not self._is_full:
                backup.add([backup.describe(path, status, is_own=True, is_result=True)])
            if path in backup.files and not backup.files[path].is_whole:
                return False
            if path not in backup.files and path not in self._in_place and not self.set_aside(path):
                return False
        put_back(version)
        self._in_place[path] = version
        return True

    def _training_versions(self) -> list[Kept]:
        return [
            kept for backup in self._training_outputs.values() for kept in backup.files.values()
        ]

    def _has_room_for(self, kept: Kept) -> bool:
        """Return True if the large versions, with this one, fit into a tenth of the free space."""
        large = [
            one for one in self._training_versions() if one.size > SMALL_BYTES and one is not kept
        ]
        held = sum(one.size for one in large if one.is_whole and not one.is_linked)
        return held + kept.size <= spare_bytes(os.path.dirname(kept.copy))


def detach(path: str) -> None:
    """Replace a file with an empty one, so that its other links keep their content."""
    mode = stat.S_IMODE(os.stat(path).st_mode)
    os.unlink(path)
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT, mode))
    os.chmod(path, mode)


def _outputs_name(number: int, step: int) -> str:
    return f"after-{number}-{step}"


def _described(
    backup: VersionStore, found: dict[str, os.stat_result], files: KnownFiles
) -> list[Kept]:
    """Return an index entry for each file that was found, with what the job has done to it."""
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


def _with_digest(kept: Kept) -> Kept:
    """Add a digest to the entry of a large result, which is kept only as a hard link.

    If native code writes the file again, only the digest shows whether the bytes are the same.
    """
    is_needed = kept.is_result and kept.size > SMALL_BYTES
    return replace(kept, sample=sampled_digest(kept.path)) if is_needed else kept


def _changed_files(backup: VersionStore, restored: Collection[str]) -> list[Kept]:
    """Return the entries of the files that differ from the backup.

    A file that was removed together with a recorded output of its folder counts as the job's own
    from now on, as after `rm -rf out`. That output may have been `restored` already.
    """
    changed = [kept for kept in backup.files.values() if not kept.is_at(kept.path)]
    removed = [kept for kept in changed if not os.path.lexists(kept.path)]
    # The set-up may have begun a removed log again.
    shrunk = [kept for kept in changed if (now := status_of(kept.path)) and now.st_size < kept.size]
    emptied = {os.path.dirname(kept.path) for kept in (*removed, *shrunk) if kept.is_own}
    emptied.update(map(os.path.dirname, restored))
    emptied.discard(os.getcwd())  # nothing clears that, and other jobs write there too
    for kept in removed:
        if not emptied.isdisjoint(parents(kept.path)) and not has_successor(kept):
            backup.files[kept.path] = replace(kept, is_own=True)
    return [backup.files[kept.path] for kept in changed]


def put_back_displaced(store: str, say: Callable[[str], None]) -> None:
    """Put back the files of lost steps that the job did not live to write again.

    The *lost steps* are those after the snapshot from which a restart resumes. `undo.py` moves
    their files into the `lost-*` folders until those steps are repeated. Call after a job's last
    process, which may have died before that.
    """
    for folder in glob.glob(os.path.join(glob.escape(store), "lost-*")):
        Displaced(folder, say).put_back()


def _first_and_count(paths: Iterable[str]) -> str:
    """Return a text such as "out/a.pt and 3 more"."""
    return abbreviate(sorted(paths), 1)
