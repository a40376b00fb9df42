"""Let a new coordinator resume from the memory snapshots that a lost one has left on the other
nodes.

A snapshot is usable only if the journal has every step up to it. On several nodes, the coordinator
therefore writes each step's record to the run folder at once. Its successor continues that journal,
to commit the snapshot that it resumes from.
"""

from __future__ import annotations

import contextlib
import threading

from unbroken.checkpoint.committer import LiveJournal
from unbroken.core.errors import UnbrokenError
from unbroken.core.limits import DRAIN_TIMEOUT_S

MIN_GAP_S = 0.2
"""Between two syncs, so that short steps do not flood the file server."""


class PromptSync:
    """Syncs a journal in a thread of its own, because the persist thread may be busy with a
    checkpoint for minutes.
    """

    def __init__(self) -> None:
        self._journal: LiveJournal | None = None
        self._is_wanted = threading.Event()
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self._work, name="journal-sync", daemon=True)

    def request(self, journal: LiveJournal) -> None:
        """Make the journal's lines durable soon."""
        journal.may_have_successor, self._journal = True, journal
        self._is_wanted.set()
        if self._thread.ident is None:
            self._thread.start()

    def stop(self) -> None:
        """Begin no further sync."""
        self._is_stopped.set()
        self._is_wanted.set()

    def _work(self) -> None:
        while not self._is_stopped.is_set():
            if not self._is_wanted.wait(DRAIN_TIMEOUT_S) or self._is_stopped.is_set():
                continue
            self._is_wanted.clear()
            # The lines stay in memory, and the next regular sync reports the error.
            with contextlib.suppress(OSError, UnbrokenError):
                if self._journal is not None:
                    self._journal.sync()
            self._is_stopped.wait(MIN_GAP_S)
