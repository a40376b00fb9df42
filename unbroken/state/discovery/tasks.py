"""Make the tasks of rich's progress bars restorable.

`task = progress.add_task(...)` returns a plain integer, which the new `Progress` of a restarted
script does not know. So `add_task` is patched to return a `TaskHandle`. A snapshot then recognizes
the handle wherever the script keeps it, and holds the task instead of its number.
"""

from __future__ import annotations

import functools
import sys
import weakref
from typing import Any

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch


class TaskHandle(int):
    """A result of `Progress.add_task`."""

    progress: weakref.ref[Any]

    def __reduce__(self) -> tuple[Any, ...]:
        """The script's own checkpoints get the plain number."""
        return int, (int(self),)

    @property
    def task(self) -> Any:
        """None if the task or its bar is gone."""
        tasks = getattr(self.progress(), "tasks", ())
        return next((task for task in tasks if task.id == self), None)


def mark_task_handles() -> None:
    """Make `add_task` return a `TaskHandle` from now on, if the script uses rich. Idempotent."""
    if module := sys.modules.get("rich.progress"):
        _patch(module.Progress)


@functools.cache
def _patch(cls: Any) -> None:
    plain_add_task = cls.add_task

    @functools.wraps(plain_add_task)
    def add_task(progress: Any, *args: Any, **kwargs: Any) -> TaskHandle:
        handle = TaskHandle(plain_add_task(progress, *args, **kwargs))
        handle.progress = weakref.ref(progress)
        return handle

    Patch(declared.PROGRESS_TASKS, cls, add_task=add_task)
