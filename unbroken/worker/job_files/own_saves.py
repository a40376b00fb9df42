"""Notice that the script has saved a checkpoint of its own, so that the run takes one too.

A later launch does not see the script's `last.pt`, and continues from the run's newest checkpoint.
That must not be older than the script's. A name alone could belong to a status file or to a tensor
for debugging, so the files must also be large enough to hold the weights. That keeps the bytes of
our checkpoints in proportion to the job's own.
"""

from __future__ import annotations

import os
import stat

MIN_SHARE = 0.25
"""A save has this share of the trained weights' bytes. A job may use half precision."""

MAX_FILES = 1024


class OwnSaves:
    """The possible checkpoints that this process has written since the run's last one."""

    def __init__(self) -> None:
        self._sizes: dict[str, int | None] = {}
        self._has_saved = False

    def writing(self, path: str) -> None:
        """Note a file that is about to be written. `is_newer` measures it later."""
        if len(self._sizes) < MAX_FILES:
            self._sizes[path] = None

    def renamed(self, old: str, new: str) -> None:
        """Follow a file that was written under a temporary name, or in a temporary folder."""
        for path in list(self._sizes) if old and new else ():
            if path == old or path.startswith(old + os.sep):
                self._sizes.pop(path, None)
                self.writing(new + path[len(old) :])

    def is_newer(self, weight_bytes: int) -> bool:
        """Return True if the job has saved weights of this size since `forget`."""
        if self._has_saved or not self._sizes:
            return self._has_saved
        total_bytes = 0
        for path, before in list(self._sizes.items()):
            size = self._sizes[path] = _size_of(path)
            total_bytes += size
            if size == before:  # otherwise a thread may still be writing it
                self._sizes.pop(path, None)
        self._has_saved = total_bytes > MIN_SHARE * weight_bytes
        return self._has_saved

    def forget(self) -> None:
        """Start counting anew. Call when the run takes a checkpoint."""
        self._sizes.clear()
        self._has_saved = False


def _size_of(path: str) -> int:
    """Return the size of a regular file, or 0 for any other path."""
    try:
        status = os.lstat(path)
    except OSError:
        return 0
    return status.st_size if stat.S_ISREG(status.st_mode) else 0
