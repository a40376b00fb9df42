"""Know what the first attempt of repeated code has removed and created.

The code before and after a training is not undone. When it runs again, it may remove a file that is
gone or create a link that is there, and gets success. So does a step that `undo.py` cannot cover.
"""

from __future__ import annotations

import os

from unbroken.worker.job_files.classify import parents
from unbroken.worker.job_files.outputs import MAX_OUTPUTS, Outputs
from unbroken.worker.job_files.versions import CLOCK_SKEW_S, status_of
from unbroken.worker.record.entries import Output, Removed, Started
from unbroken.worker.record.history import History
from unbroken.worker.record.launch_record import Moment
from unbroken.worker.record.storage import Storage


class Repeats:
    """What the earlier starts have removed and created. Each is excused once."""

    def __init__(self, storage: Storage, history: History, outputs: Outputs) -> None:
        self._storage = storage
        self._outputs = outputs
        self._created = {(one.path, (one.section, one.step)) for one in history.entries(Output)}
        # In a later launch, a stop file that the job has consumed must not count again.
        self._removed = set(history.entries(Removed, launch=history.launch))
        self._has_removed: set[str] = set()
        self._has_created: set[str] = set()
        of_set_up = {entry for entry in history.entries(Removed) if not entry.section}
        self._removed |= of_set_up
        self._thinned = {os.path.dirname(entry.path) for entry in of_set_up}
        self._began_s = min((entry.time_s for entry in history.entries(Started)), default=0.0)

    def is_spared_data(self, path: str) -> bool:
        """Return True for an older path that the first set-up has left, beside one that it took.

        A set-up that moves a tenth of the files to a validation folder would move another tenth.
        """
        if os.path.dirname(path) not in self._thinned or Removed(path, 0, 0) in self._removed:
            return False
        status = status_of(path)
        is_older = status is not None and status.st_mtime < self._began_s - CLOCK_SKEW_S
        return is_older and not self._outputs.is_own(path)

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
            (output.section, output.step) <= moment and (output.path == path or output.section % 2)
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
