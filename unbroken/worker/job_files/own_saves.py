"""Notice that the job has saved a checkpoint of its own during a training.

A later launch does not see that checkpoint, so the run needs one that is as new. A name alone could
be that of a status file or of a tensor for debugging, so the files must also be large enough to
hold the weights. That keeps the bytes of our checkpoints in proportion to the job's own.
"""

from __future__ import annotations

import os
import stat

MIN_SHARE = 0.25
"""Of the trained weights' bytes. A job may save them in a narrower type."""

MAX_FILES = 1024


class OwnSaves:
    """The files that may be checkpoints, and that this process has written since the run's last."""

    def __init__(self) -> None:
        self._sizes: dict[str, int | None] = {}
        self._has_saved = False

    def writing(self, path: str) -> None:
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
        """Call when the run takes a checkpoint."""
        self._sizes.clear()
        self._has_saved = False


def _size_of(path: str) -> int:
    try:
        status = os.lstat(path)
    except OSError:
        return 0
    return status.st_size if stat.S_ISREG(status.st_mode) else 0
