"""Find verl's own `global_step_N` checkpoints, and continue its log file after a restart.

`settings` is the `trainer` section of verl's config.
"""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import Any, BinaryIO

from unbroken.integrations.adapter import Origin
from unbroken.integrations.named_checkpoints import NamedCheckpoint
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

_PREFIX = "global_step_"
_TRACKER = "latest_checkpointed_iteration.txt"


def named(settings: Any) -> NamedCheckpoint | None:
    """Describe `resume_from_path`."""
    path = str(settings.resume_from_path)
    step = path.rpartition(_PREFIX)[2]
    if settings.resume_mode != "resume_path" or not step.isdigit() or not os.path.isdir(path):
        return None
    return NamedCheckpoint(path, int(step), is_older=int(step) < _newest_step(settings))


def origin(settings: Any) -> Origin | None:
    """Describe the checkpoint that verl would load."""
    step = _newest_step(settings) if settings.resume_mode == "auto" else 0
    if (given := named(settings)) is not None:
        step = given.step
    return Origin(f"{_PREFIX}{step}", "verl", step, is_loaded=False) if step else None


def _newest_step(settings: Any) -> int:
    with contextlib.suppress(OSError, ValueError):
        return int(Path(settings.default_local_dir, _TRACKER).read_text())
    return 0


def continued_log(step: int) -> Patch:
    """Make the logger `file`, which empties its file, keep the rows up to `step`."""
    from verl.utils import tracking

    create = tracking.FileLogger.__init__

    def continue_log(*args: Any, **kwargs: Any) -> None:
        with Patch(
            declared.VERL_LOOP,
            tracking,
            may_add=True,
            open=lambda path, *_, **__: open_after(path, step),
        ):
            create(*args, **kwargs)

    return Patch(declared.VERL_LOOP, tracking.FileLogger, __init__=continue_log)


def open_after(path: str, step: int) -> BinaryIO:
    """Open a log to append, without the rows that will be written again."""
    size_bytes = 0
    with contextlib.suppress(FileNotFoundError, ValueError), open(path, "rb") as rows:
        for row in rows:
            if json.loads(row)["step"] > step:
                break
            size_bytes += len(row)
    log = open(path, "ab", buffering=0)  # noqa: SIM115  (verl closes it)
    log.truncate(size_bytes)
    return log
