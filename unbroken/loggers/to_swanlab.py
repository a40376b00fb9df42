"""Log to one SwanLab run across restarts.

Offline, each start adds a directory that `swanlab sync` merges.

A kill loses SwanLab's buffer, so the last step is read from its files or its server, and a partly
written step is completed. Files go to the run directory unless SWANLAB_LOG_DIR is set.
"""

from __future__ import annotations

import functools
import glob
import os
import threading
from collections.abc import Sequence
from typing import Any

import swanlab
from swanlab.proto.swanlab.record.v1.record_pb2 import Record

from unbroken.core.errors import Refused
from unbroken.core.ports import environment
from unbroken.loggers.recordio import leveldb_records
from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

_LAST = "samples"  # written last in each row, so it marks a step as complete

_SHARED = (
    "the script has a SwanLab run of its own, and a process can have only one: use `unbroken logs` "
    "after the job"
)

_init = swanlab.init
_turn = threading.RLock()
_open_sinks: list[SwanLab] = []


class SwanLab:
    """A sink for one project. The workspace, host and key come from SwanLab's own settings."""

    def __init__(self, project: str) -> None:
        self._project = project
        self._run: Any = None
        self._there: set[tuple[str, int]] = set()  # the (name, step) values of incomplete steps

    def open(self, run: RunInfo) -> int:
        folder = environment("SWANLAB_LOG_DIR") or os.path.join(run.folder, "swanlog")
        settings = swanlab.Settings(terminal=swanlab.Settings.Terminal(proxy_type="none"))
        is_online = settings.mode == "online"
        pattern = os.path.join(folder, f"run-*-{run.tracker_id}", "*.swanlab")
        held = 0 if is_online else self._look(pattern)
        with _turn:
            if swanlab.has_run():
                raise Refused(_SHARED)
            self._run = _init(
                project=self._project,
                id=run.tracker_id,
                resume="allow",
                name=run.title,
                log_dir=folder,
                settings=settings,
                on_online_error="raise",  # by default it would stay offline from then on
            )
            _open_sinks.append(self)
            # The server's last step may be incomplete, so all steps are sent again, and SwanLab
            # skips the values that it has. That step is returned only if it is ahead of the run,
            # so that `feed.py` begins a new run in SwanLab.
            newest = int(self._run._ctx._global_step) if is_online else 0
        return newest if newest > run.step else held

    def write(self, rows: Sequence[Row]) -> None:
        with _turn:
            if self._run is None:
                raise Refused(_SHARED)
            for row in rows:
                numbers = {
                    k: v
                    for k, v in row.values.items()
                    if not isinstance(v, str) and (k, row.step) not in self._there
                }
                self._run.log(numbers, step=row.step)

    def close(self) -> None:
        with _turn:
            run = self._run
            self._run = None
            if run is not None:
                _open_sinks.remove(self)
                run.finish()

    def _look(self, pattern: str) -> int:
        """Return the newest complete step in the run's files, and record the partial values of
        later steps.
        """
        found: set[tuple[str, int]] = set()
        held = 0
        for path in sorted(glob.glob(pattern)):
            for data in leveldb_records(path):
                record = Record.FromString(data)
                if record.HasField("scalar"):
                    key, step = str(record.scalar.key), int(record.scalar.step)
                    held = max(held, step) if key == _LAST else held
                    found.add((key, step))
        self._there = {(key, step) for key, step in found if step > held}
        return held


@functools.wraps(_init)
def _init_for_script(*args: Any, **kwargs: Any) -> Any:
    """Close the sink's run first. SwanLab would refuse the script's, and so end the job."""
    with _turn:
        for sink in tuple(_open_sinks):
            sink.close()
        return _init(*args, **kwargs)


Patch(declared.SWANLAB_SINK, swanlab, init=_init_for_script)
