"""Log to one Weights & Biases run across restarts.

Offline, each start adds a file that `wandb sync` merges.

A kill loses wandb's buffer, so the last step is read from its files or its server. Files go to the
run directory unless WANDB_DIR is set.
"""

from __future__ import annotations

import glob
import os
import time
from collections.abc import Sequence
from typing import Any

import wandb
from wandb.proto.wandb_internal_pb2 import Record  # type: ignore[attr-defined]

from unbroken.core.host.os import orphans
from unbroken.core.ports import environment
from unbroken.loggers.recordio import leveldb_records
from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo

_ORPHAN_S = 10.0
"""A killed trainer's wandb process notices within 2 s, and may write until then."""


class Wandb:
    """A sink for one project. The entity, host and key come from wandb's own settings."""

    def __init__(self, project: str) -> None:
        self._project = project
        self._run: Any = None

    def open(self, run: RunInfo) -> int:
        end_s = time.monotonic() + _ORPHAN_S
        while orphans("wandb-core") and time.monotonic() < end_s:
            time.sleep(0.05)
        try:
            self._run = wandb.init(
                project=self._project,
                id=run.tracker_id,
                resume="allow",
                name=run.title,
                dir=environment("WANDB_DIR") or run.folder,
                reinit="create_new",
                settings=wandb.Settings(console="off"),
            )
        except wandb.errors.CommError:
            # Before 0.33, wandb's process would keep the id in use, and refuse each later attempt.
            wandb.setup().ensure_service().inform_finish(run.tracker_id)
            raise
        # The script's own `wandb.init()` would otherwise return this run.
        wandb.setup().remove_active_run(self._run)
        if self._run.settings._offline:
            return _held(
                os.path.join(
                    os.path.dirname(self._run.settings.sync_dir),
                    f"offline-run-*-{run.tracker_id}",
                    "run-*.wandb",
                )
            )
        # `run.step` is 0 after a resume in wandb 0.32.
        return int(self._run.summary.get("_step", 0))

    def write(self, rows: Sequence[Row]) -> None:
        for row in rows:
            self._run.log(row.values, step=row.step, commit=True)

    def close(self) -> None:
        run = self._run
        self._run = None
        if run is not None:
            run.finish()


def _held(pattern: str) -> int:
    """Return the newest step in any file of this run."""
    held = 0
    for path in glob.glob(pattern):
        for data in leveldb_records(path):
            record = Record.FromString(data)
            if record.WhichOneof("record_type") == "history":
                held = max(held, int(record.history.step.num))
    return held
