"""Install this process's launch record and file hooks, and give other packages access to them."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from unbroken.worker.job_files.hooks import FileHooks
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.job_files.writes import do_nothing
from unbroken.worker.record.current import launch_record, set_record
from unbroken.worker.record.draws import Draws
from unbroken.worker.record.launch_record import LaunchRecord, Process

_files: JobFiles | None = None
_file_hooks: FileHooks | None = None
_patches = ExitStack()


def job_files() -> JobFiles | None:
    """Return this process's `JobFiles`, or None if it keeps no launch record."""
    return None if launch_record() is None else _files


def install(process: Process, *, seeds: bool = True) -> JobFiles:
    """Create this process's launch record, and install its file hooks.

    With `seeds`, the generators that the set-up never seeds get the same draws at each start.
    """
    global _files, _file_hooks
    record = LaunchRecord(process)
    files = _files = JobFiles(record)
    set_record(record)
    _patches.callback(record.storage.close)
    _patches.callback(record.variables.close)
    _patches.callback(files.locks.close)
    _patches.callback(files.background.close)
    if record.has_outputs and not process.is_standby:
        record.call(files.locks.remove_stale)
    _file_hooks = _patches.enter_context(FileHooks(files))
    if seeds:
        draws = _patches.enter_context(Draws(record.seed, process.rank, record.is_set_up))
        record.on_rank = draws.change_rank
    return files


def end() -> None:
    """Remove the record and its hooks."""
    global _files, _file_hooks
    _patches.close()
    set_record(None)
    _files = None
    _file_hooks = None


def before_native_write(file: Any) -> Callable[[], object]:
    """Record a file that a library is about to write outside Python.

    Returns the function to call once the file is complete.
    """
    return do_nothing if _file_hooks is None else _file_hooks.writes.before_native(file)


def show_output(path: object) -> None:
    """Let the set-up see a log that is continued in another way, or a checkpoint that it names.

    Anything but a path is ignored.
    """
    if _files is not None and path and isinstance(path, str | os.PathLike):
        _files.outputs.show(os.path.abspath(path))


def put_back_log(path: str) -> None:
    """Have the launcher put back a log that the repeated set-up has removed.

    Call before an integration continues that log by itself, as for Lightning's `metrics.csv`.
    """
    if _files is not None:
        _files.put_back_early(path)


def is_output(path: str) -> bool:
    """Return True if the job has written all of this file. A forked child may ask too."""
    return _files is not None and _files.outputs.is_own(path)


def training_outputs() -> list[str]:
    """Return the files and folders that this process or any earlier start has written."""
    return [] if _files is None else _files.outputs.paths()
