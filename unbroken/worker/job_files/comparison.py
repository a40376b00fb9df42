"""Compare the job's files with the launcher's backup after a repeated set-up, and repair them.

For example, the set-up has removed `out/best.pt` through a shell, and native code has begun
`out/train.log` anew. `change_of` finds REMOVED and REWRITTEN. By `decide.repair_for`, the
checkpoint is then put back, and the log gets its old rows in front of the new ones.

The *set-up* is the script's code before a training, which each restart runs again.
"""

from __future__ import annotations

import contextlib
import gzip
import os
import shutil
import zlib
from collections.abc import Collection
from dataclasses import dataclass, field

from unbroken.worker.job_files.classify import numbered, parents
from unbroken.worker.job_files.databases import refill
from unbroken.worker.job_files.decide import Change, Repair, repair_for
from unbroken.worker.job_files.versions import (
    BLOCK_BYTES,
    SMALL_BYTES,
    Kept,
    put_back,
    remove,
    set_aside,
    starts_with,
    status_of,
)
from unbroken.worker.record.inputs import sampled_digest


@dataclass
class Comparison:
    """One comparison: its circumstances, and then what the user must be told.

    Attributes:
        is_repeat: All code that has run since the backup had run before it too.
        is_same_code: The command has not been edited since.
        may_convert_twice: The user allows the set-up to rewrite its input again.
        is_job_running: Other nodes have trained meanwhile, so most changes are theirs.
        open_files: The files that the job's processes are writing.
        seekable: The open files whose writer can be told to continue at the end.
        updated: The results that the job's Python code has opened for an update in place.
        emptied: The path and the name of each database table from which that code has deleted.
        put_back: The files that have their old version again.
        joined: The logs that have their old rows in front again.
        set_aside: For each of the job's paths, where its other version is.
        to_join: The logs that get their old rows once their writer has exited, each with the file
            that has those rows.
        lost: The job's files that were destroyed and could not be kept.
        done_twice: The user's files that the set-up has converted in place a second time.
    """

    is_repeat: bool = True
    is_same_code: bool = True
    may_convert_twice: bool = False
    is_job_running: bool = False
    open_files: Collection[str] = ()
    seekable: Collection[str] = ()
    updated: Collection[str] = ()
    emptied: Collection[tuple[str, str]] = ()
    put_back: list[str] = field(default_factory=list)
    joined: list[str] = field(default_factory=list)
    set_aside: dict[str, str] = field(default_factory=dict)
    to_join: dict[str, str] = field(default_factory=dict)
    lost: list[str] = field(default_factory=list)
    done_twice: list[str] = field(default_factory=list)

    def settle(self, kept: Kept) -> None:
        """Repair one file that differs from the backup, and note the outcome.

        Raises OSError if the old version could not be moved out of the backup, which must then
        stay.
        """
        is_open = kept.path in self.open_files
        if (
            self.is_job_running
            and not is_open
            and (os.path.lexists(kept.path) or has_successor(kept))
        ):
            return
        if not kept.is_whole:  # the backup had only a hard link, which has changed with the file
            is_intact = bool(kept.sample) and sampled_digest(kept.path, kept.size) == kept.sample
            now = status_of(kept.path)
            has_grown = now is not None and now.st_size > kept.size and not kept.sample
            if kept.is_result and self.is_repeat and not (is_intact or has_grown):
                self.lost.append(kept.path)
            return
        change = change_of(kept)
        repair = repair_for(
            kept,
            change,
            is_open=is_open and not self._can_refill(kept),
            is_repeat=self.is_repeat,
            is_same_code=self.is_same_code and not (kept.is_input and self.may_convert_twice),
        )
        if repair is Repair.NONE:
            _restore_time(kept)
            return
        may_be_emptied = self.is_repeat and self.is_same_code and not self.is_job_running
        tables = {table for path, table in self.emptied if path == kept.path}
        if may_be_emptied and refill(kept.copy, kept.path, tables):
            self.put_back.append(kept.path)
            return
        with contextlib.suppress(OSError):
            if repair is Repair.PUT_BACK_AND_STOP:
                self.done_twice.append(kept.path)
            if repair in (Repair.PUT_BACK, Repair.PUT_BACK_AND_STOP):
                self._put_back(kept, change)
                return
        aside = set_aside(kept, kept.copy)
        if repair is Repair.JOIN:
            _finish_gzip(aside)
        if repair is Repair.JOIN and _can_be_continued(aside):
            if kept.path not in self.seekable:
                self.to_join[kept.path] = aside
            elif join(aside, kept.path):
                self.joined.append(kept.path)
                return
        self.set_aside[kept.path] = aside

    def _put_back(self, kept: Kept, change: Change) -> None:
        """Put the old version back. A new version with bytes of its own is set aside first."""
        if self._can_refill(kept):
            new = f"{kept.copy}.new"
            shutil.copy2(kept.path, new)
            self.set_aside[kept.path] = set_aside(kept, new)
            _write_in_place(kept.copy, kept.path)
            _restore_time(kept)
        else:
            if change is Change.REWRITTEN:
                self.set_aside[kept.path] = set_aside(kept, kept.path)
            put_back(kept)
        self.put_back.append(kept.path)

    def _can_refill(self, kept: Kept) -> bool:
        """Return True if the old bytes can go into the same inode, where a mapping sees them."""
        status = status_of(kept.path)
        return kept.path in self.updated and status is not None and status.st_size == kept.size


def change_of(kept: Kept) -> Change:
    """Return how a file differs from its kept version, which must be whole."""
    if not os.path.lexists(kept.path):
        return Change.REMOVED
    if os.path.islink(kept.path) and os.path.islink(kept.copy):
        return Change.NONE if os.readlink(kept.path) == os.readlink(kept.copy) else Change.REWRITTEN
    if not (os.path.isfile(kept.path) and os.path.isfile(kept.copy)):
        return Change.REWRITTEN
    if starts_with(kept.path, kept.copy):
        return Change.NONE
    if starts_with(kept.copy, kept.path) or (kept.is_stream and _has_no_new_line(kept)):
        return Change.EMPTIED
    if kept.is_stream and not _can_be_continued(kept.copy):
        return Change.UPDATED
    return Change.REWRITTEN


def join(old: str, path: str) -> bool:
    """Put the bytes of `old` in front of those of `path`, and remove it.

    The file keeps its inode, because it may be open. Until the end, `old` has all bytes.
    """
    with contextlib.suppress(OSError):
        if not (_is_text(old) and starts_with(old, path)):
            with open(old, "ab+") as joined, open(path, "rb") as new:
                joined.seek(-1, os.SEEK_END)
                if joined.read(1) != b"\n" and _is_text(old):
                    joined.write(b"\n")
                shutil.copyfileobj(new, joined)
        _write_in_place(old, path)
        remove(old)
        return True
    return False


def _write_in_place(source: str, path: str) -> None:
    with open(source, "rb") as content, open(path, "rb+") as file:
        shutil.copyfileobj(content, file)


def has_successor(kept: Kept) -> bool:
    """Return True if a removed checkpoint has made way for a later one, as in a running job."""
    missing = [path for path in (kept.path, *parents(kept.path)) if not os.path.lexists(path)]
    with contextlib.suppress(OSError, IndexError), os.scandir(os.path.dirname(missing[-1])) as near:
        family, numbers = numbered(missing[-1])
        others = [numbered(entry.path) for entry in near]
        return any(other[0] == family and other[1] > numbers for other in others)
    return False


def _restore_time(kept: Kept) -> None:
    """Give a file its old time if it was written again with the same bytes.

    Versions are told apart by size and time, so the file would otherwise count as a new one.
    """
    with contextlib.suppress(OSError):
        status = os.lstat(kept.path)
        if kept.is_own and status.st_size == kept.size:
            os.utime(kept.path, ns=(status.st_atime_ns, kept.mtime_ns), follow_symlinks=False)


def _has_no_new_line(kept: Kept) -> bool:
    """Return True if a text file has only lines that its old version has too, such as a header."""
    if os.path.getsize(kept.path) > SMALL_BYTES or not _is_text(kept.copy):
        return False
    with open(kept.path, "rb") as new, open(kept.copy, "rb") as old:
        return not set(new).difference(old)


def _is_text(path: str) -> bool:
    with open(path, "rb") as file:
        return b"\0" not in file.read(BLOCK_BYTES)


def _finish_gzip(path: str) -> None:
    """Give a compressed log its end marker, if its writer did not live to close it."""
    partial = f"{path}.partial"
    try:
        with gzip.open(path) as torn, gzip.open(partial, "wb", compresslevel=1) as whole:
            shutil.copymode(path, partial)
            while block := torn.read1(BLOCK_BYTES):
                whole.write(block)
    except EOFError:
        os.replace(partial, path)
    except (OSError, zlib.error):
        pass
    remove(partial)


def _can_be_continued(path: str) -> bool:
    """Return True if a reader also understands two such files in a row."""
    with contextlib.suppress(OSError, EOFError, zlib.error), gzip.open(path) as file:
        is_text = b"\0" not in file.read(BLOCK_BYTES)
        file.seek(0, os.SEEK_END)  # fails if a kill has torn it
        return is_text
    return _is_text(path)
