"""Write TensorBoard event files with one event per step.

Scalars become float32, and text values are omitted.

Each start writes a new file, named after its first step and its run or branch. A rollback truncates
only that run's own files.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Any, BinaryIO

from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.compat.proto.summary_pb2 import Summary
from tensorboard.compat.tensorflow_stub.pywrap_tensorflow import masked_crc32c
from tensorboard.summary.writer.record_writer import RecordWriter

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Refused
from unbroken.core.host.os import try_lock, unlock
from unbroken.core.ports import SystemClock, unix_time
from unbroken.loggers.recordio import tf_records
from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo

_NAME = "events.out.tfevents.{owner}.{step:012d}.unbroken"
# The owner is optional, because older versions wrote names without one.
_OURS = re.compile(r"events\.out\.tfevents\.(?:([0-9a-f]{16})\.)?(\d{12,18})\.unbroken")


class TensorBoard:
    """A sink for one folder. It leaves other files alone, including other writers' event files."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._lock = -1
        self._owner = ""
        self._file: BinaryIO | None = None
        self._writer: Any = None

    def open(self, run: RunInfo) -> int:
        os.makedirs(self._folder, exist_ok=True)
        self._lock = os.open(self._folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        if not try_lock(self._lock, required=False):
            raise Refused(
                f"{self._folder}: another process writes event files here: end that one first, or "
                "choose another folder"
            )
        self._owner = text_digest(run.tracker_id)[:16]
        with os.scandir(self._folder) as entries:
            named = [
                (entry.path, _OURS.fullmatch(entry.name))
                for entry in entries
                if entry.is_file(follow_symlinks=False)
            ]
        owners = {path: match[1] for path, match in named if match}
        if set(owners.values()) - {None, self._owner}:
            raise Refused(
                f"{self._folder}: holds steps of another run or branch: choose another folder, or "
                "move those files away"
            )
        for path in sorted(owners, reverse=True):
            held = _cut(path, run.step)
            if held:
                return held
        return 0

    def write(self, rows: Sequence[Row]) -> None:
        if self._file is None:
            path = os.path.join(self._folder, _NAME.format(owner=self._owner, step=rows[0].step))
            self._file = open(path, "xb")  # noqa: SIM115  held until `close`
            self._writer = RecordWriter(self._file)
            self._put(Event(wall_time=unix_time(SystemClock()), file_version="brain.Event:2"))
        now_s = unix_time(SystemClock())
        for row in rows:
            values = [
                Summary.Value(tag=name, simple_value=value)
                for name, value in row.values.items()
                if not isinstance(value, str)
            ]
            self._put(Event(step=row.step, wall_time=now_s, summary=Summary(value=values)))
        self._file.flush()
        os.fsync(self._file.fileno())

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        if self._lock >= 0:
            unlock(self._lock)  # forked loader workers may still hold the descriptor
            os.close(self._lock)
        self._file = None
        self._lock = -1

    def _put(self, event: Any) -> None:
        self._writer.write(event.SerializeToString())


def _cut(path: str, newest: int) -> int:
    """Truncate a torn last record and steps after `newest`, and return the last remaining step.

    A file without steps is removed.
    """
    end = held = 0
    for data, behind in tf_records(path, masked_crc32c):
        step = int(Event.FromString(data).step)
        if step > newest:
            break
        end, held = behind, step
    if not held:
        os.unlink(path)
    elif end != os.path.getsize(path):
        os.truncate(path, end)
    return held
