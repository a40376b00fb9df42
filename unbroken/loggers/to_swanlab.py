"""Log to one SwanLab run across restarts.

Offline, each start adds a directory that `swanlab sync` merges.

A kill loses SwanLab's buffer, so the last step is read from its files or its server, and a partly
written step is completed. Files go to the run directory unless SWANLAB_LOG_DIR is set.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Sequence
from typing import Any

import swanlab
from swanlab.proto.swanlab.record.v1.record_pb2 import Record

from unbroken.core.ports import environment
from unbroken.loggers.recordio import leveldb_records
from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo

_LAST = "samples"  # written last in each row, so it marks a step as complete


class SwanLab:
    """A sink for one project. The workspace, host and key come from SwanLab's own settings."""

    def __init__(self, project: str) -> None:
        self._project = project
        self._run: Any = None
        self._there: set[tuple[str, int]] = set()

    def open(self, run: RunInfo) -> int:
        folder = environment("SWANLAB_LOG_DIR") or os.path.join(run.folder, "swanlog")
        settings = swanlab.Settings(terminal=swanlab.Settings.Terminal(proxy_type="none"))
        held = (
            self._look(os.path.join(folder, f"run-*-{run.tracker_id}", "*.swanlab"))
            if settings.mode != "online"
            else 0
        )
        self._run = swanlab.init(
            project=self._project,
            id=run.tracker_id,
            resume="allow",
            name=run.title,
            log_dir=folder,
            settings=settings,
        )
        return held  # online, SwanLab skips the steps that its server already has

    def write(self, rows: Sequence[Row]) -> None:
        for row in rows:
            numbers = {
                k: v
                for k, v in row.values.items()
                if not isinstance(v, str) and (k, row.step) not in self._there
            }
            self._run.log(numbers, step=row.step)

    def close(self) -> None:
        run = self._run
        self._run = None
        if run is not None:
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
