"""Let repeated code succeed at what its first attempt has done on disk.

A restart takes the script's variables back to the snapshot, but not its files. So a repeated step
may remove a checkpoint that is gone, or create a link that is there.
"""

from __future__ import annotations

import contextlib
import itertools
import os

from unbroken.worker.record.entries import Output, Removed
from unbroken.worker.record.history import History
from unbroken.worker.record.outputs import (
    MAX_OUTPUTS,
    Outputs,
    looks_like_checkpoint,
    parents,
)
from unbroken.worker.record.storage import Storage

Moment = tuple[int, int]
"""A phase, and the number of finished steps."""

MAX_LEFT_OVER = 1000
"""Of the files in one lost save. Each costs a call on the file system."""


class Repeats:
    """What the earlier starts have removed and created. Each is excused once."""

    def __init__(self, storage: Storage, history: History, outputs: Outputs) -> None:
        self._storage = storage
        self._outputs = outputs
        self._created = {(one.path, (one.phase, one.step)) for one in history.entries(Output)}
        # In a later launch, a stop file that the job has consumed must not count again.
        self._removed = set(history.entries(Removed, launch=history.launch))
        self._has_removed: set[str] = set()
        self._has_created: set[str] = set()
        self._saves: dict[int, set[str]] = {}
        self.lost_saves: dict[str, int] = {}
        """The checkpoint folders of the lost steps, each with the step that makes it again."""
        self.left_over: dict[str, tuple[int, int]] = {}
        """The files in those folders, each with that step and its time of change."""

    @property
    def has_saves(self) -> bool:
        """If so, no rank may save before all have called `resume`."""
        earlier = self._outputs.earlier.values()
        return any(one.phase and looks_like_checkpoint(one.path) for one in earlier)

    def created(self, path: str, step: int) -> bool:
        """Note a new path. Returns True if it is a lost save."""
        if looks_like_checkpoint(path):
            self._saves = {step: {*self.saves_after(step), path}}
        self.left_over.pop(path, None)
        return self.lost_saves.pop(path, None) is not None

    def saves_after(self, step: int) -> set[str]:
        """Return the checkpoints that have followed this step so far. Its snapshot names them."""
        return self._saves.get(step, set())

    def resume(self, phase: int, step: int, in_snapshot: set[str]) -> None:
        """Call with the restored step. A program may refuse to save into a folder that exists."""
        self._saves = {step: set(filter(looks_like_checkpoint, in_snapshot))}
        for path, output in self._outputs.earlier.items():
            if output.phase != phase or output.existed or not looks_like_checkpoint(path):
                continue
            is_lost = output.step >= step and path not in in_snapshot
            if is_lost and os.path.isdir(path) and os.listdir(path):
                self.lost_saves[path] = output.step
                self._list_left_over(path, output.step)

    def _list_left_over(self, save: str, step: int) -> None:
        paths = (os.path.join(folder, name) for folder, _, names in os.walk(save) for name in names)
        for path in itertools.islice(paths, MAX_LEFT_OVER):
            with contextlib.suppress(OSError):
                self.left_over[path] = step, os.lstat(path).st_ctime_ns

    def left_over_in(self, folder: str, step: int) -> list[str]:
        """Return a folder's files in `left_over`, and forget those of past steps."""
        self.left_over = {
            path: one for path, one in self.left_over.copy().items() if one[0] >= step
        }
        return [path for path in list(self.left_over) if os.path.dirname(path) == folder]

    def is_left_over(self, path: str, step: int) -> bool:
        """Return True for a file of this step's lost save that no process has written again."""
        with contextlib.suppress(OSError):
            return self.left_over.get(path) == (step, os.lstat(path).st_ctime_ns)
        return False

    def removed(self, path: str, moment: Moment) -> None:
        """Call after a removal, or after a rename for its source."""
        if path not in self._has_removed and len(self._has_removed) < MAX_OUTPUTS:
            self._has_removed.add(path)
            if not self._outputs.is_own(path):
                self._storage.add(Removed(path, *moment))

    def was_removed(self, path: str, moment: Moment) -> bool:
        """Return True if this missing path would be there, had the job not failed."""
        outputs = self._outputs
        if path in self._has_removed:
            return False
        written = [outputs.earlier[one] for one in (path, *parents(path)) if one in outputs.earlier]
        is_older = any(
            (output.phase, output.step) <= moment and (output.path == path or output.phase % 2)
            for output in written
        )
        return (is_older and moment[0] > 0) or Removed(path, *moment) in self._removed

    def was_created(self, path: str, moment: Moment) -> bool:
        """Return True if this existing path would not be there yet, had the job not failed."""
        if path in self._has_created:
            return False
        # What is inside a folder that a step has made is not recorded.
        candidates = (path, *parents(path)) if moment[0] % 2 else (path,)
        if not any((one, moment) in self._created for one in candidates):
            return False
        self._has_created.add(path)
        return True
