"""Let repeated code remove or create a path that its first attempt has removed or created already.

A set-up may unpack `data.tar` and then call `os.remove("data.tar")`. At a restart the file is gone,
and the same call would fail. The code before and after a training is not undone, so such a call
gets success instead. So does a call in a repeated step that `undo.py` could not prepare for.

A *moment* is a section of the program, and the number of finished steps.

The *set-up* is the script's code before a training, which each restart runs again.
A *start* is one execution of the script from its first line.
"""

from __future__ import annotations

import os

from unbroken.worker.job_files.classify import parents
from unbroken.worker.job_files.outputs import MAX_OUTPUTS, Outputs
from unbroken.worker.job_files.versions import CLOCK_SKEW_S, status_of
from unbroken.worker.record.entries import Output, Removed, is_training
from unbroken.worker.record.history import History
from unbroken.worker.record.launch_record import Moment
from unbroken.worker.record.storage import Storage


class Repeats:
    """What the earlier starts have removed and created.

    Each path is excused once. A second removal in the same start fails, as it would without us.
    """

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
        """The folders from which the first set-up has removed or moved any of the user's files."""
        self._began_s = history.began_s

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
        """Record a removal, or the source of a rename.

        The job's own output needs an entry only if a step removes what a set-up has written.
        """
        if len(self._has_removed) >= MAX_OUTPUTS:
            return
        is_new = path not in self._has_removed
        self._has_removed.add(path)
        is_of_set_up = is_training(moment.section) and self._outputs.is_from_set_up(path)
        if is_of_set_up or (is_new and not self._outputs.is_own(path)):
            self._storage.add(Removed(path, *moment))

    def was_removed(self, path: str, moment: Moment) -> bool:
        """Return True if this missing path would be there, had the job not failed."""
        outputs = self._outputs
        if path in self._has_removed:
            return False
        written = [outputs.earlier[one] for one in (path, *parents(path)) if one in outputs.earlier]
        # The job's own file was there at this moment if earlier code wrote it, or if a training
        # made its folder, whose contents are not recorded.
        is_older = any(
            (output.section, output.step) <= moment
            and (output.path == path or is_training(output.section))
            for output in written
        )
        return (is_older and moment.section > 0) or Removed(path, *moment) in self._removed

    def was_created(self, path: str, moment: Moment) -> bool:
        """Return True if this existing path would not be there yet, had the job not failed."""
        if path in self._has_created:
            return False
        # What is inside a folder that a step has made is not recorded.
        candidates = (path, *parents(path)) if is_training(moment.section) else (path,)
        if not any((one, moment) in self._created for one in candidates):
            return False
        self._has_created.add(path)
        return True
