"""Let a step that a restart repeats overwrite the Lightning checkpoint that it wrote before.

ModelCheckpoint never replaces a file that it does not know. After a restart it does not know those
of the lost steps, so it would write `last-v1.ckpt` from then on, and leave an old model in
`last.ckpt`.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from typing import Any

from unbroken.integrations.named_checkpoints import lightning_step
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.job_files.current import job_files


def replacing_lost_saves(trainer: Any) -> ExitStack:
    """Patch a resumed Trainer's ModelCheckpoints, on all ranks. Close the result to undo it."""
    patches = ExitStack()
    asked: set[str] = set()
    for callback in trainer.checkpoint_callbacks:
        if hasattr(callback, "file_exists"):
            patches.enter_context(
                Patch(
                    declared.LIGHTNING_LOOP,
                    callback,
                    file_exists=_FileExists(callback.file_exists, asked),
                )
            )
    return patches


class _FileExists:
    """Stands in for `ModelCheckpoint.file_exists`.

    `asked` has the paths that this process may have written itself.
    """

    def __init__(self, original: Any, asked: set[str]) -> None:
        self._original = original
        self._asked = asked
        self._is_on = True

    def switch_off(self) -> None:
        """Only call the original from now on, because `Patch.undo` cannot remove this object."""
        self._is_on = False

    def __call__(self, filepath: Any, trainer: Any) -> bool:
        if not self._is_on:
            return bool(self._original(filepath, trainer))
        path = os.path.abspath(filepath)
        is_first_use = path not in self._asked
        self._asked.add(path)
        if not self._original(filepath, trainer):
            return False
        is_lost = (
            is_first_use
            and trainer.is_global_zero
            and _is_from_lost_step(path, trainer.global_step)
        )
        return not trainer.strategy.reduce_boolean_decision(is_lost, all=False)


def _is_from_lost_step(path: str, step: int) -> bool:
    """Return True if this job wrote the file, and it is incomplete or of `step` or later.

    Only the launch record can tell this job's file from another job's.
    """
    files = job_files()
    if files is None or not files.outputs.is_own(path) or files.outputs.is_inherited(path):
        return False
    saved_step = lightning_step(path)
    return saved_step is None or saved_step >= step
