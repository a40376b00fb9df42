"""Let a new coordinator resume from the memory snapshots that a lost one has left on the other
nodes.

A snapshot is usable only if the journal has every step up to it. On several nodes, the coordinator
therefore writes each step's record to the run folder at once. Its successor continues that journal,
to commit the snapshot that it resumes from.
"""

from __future__ import annotations

import threading

from unbroken.checkpoint.committer import LiveJournal
from unbroken.core.errors import UnbrokenError
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.ports import SystemClock

MIN_GAP_S = 0.3
"""The shortest pause between two syncs, so that short steps do not flood the file server."""

OPEN_S = 1.4
"""How long the journal's file stays open for further syncs before it is checked again.

This is shorter than any silence after which a successor would continue the journal.
"""


class PromptSync:
    """Syncs a journal in a thread of its own, because the persist thread may be busy with a
    checkpoint for minutes.

    Attributes:
        is_working: The last sync has succeeded.
    """

    def __init__(self) -> None:
        self.is_working = False
        self._journal: LiveJournal | None = None
        self._is_wanted = threading.Event()
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self._work, name="journal-sync", daemon=True)

    def request(self, journal: LiveJournal) -> None:
        """Make the journal's lines durable soon."""
        self._journal = journal
        self._is_wanted.set()
        if self._thread.ident is None:
            self._thread.start()

    def stop(self) -> None:
        """Begin no further sync."""
        self._is_stopped.set()
        self._is_wanted.set()

    def _work(self) -> None:
        while not self._is_stopped.is_set():
            if not self._is_wanted.wait(PERSIST_TIMEOUT_S) or self._is_stopped.is_set():
                continue
            assert self._journal is not None
            try:
                self._sync_for_a_while(self._journal)
            except (OSError, UnbrokenError):
                # The lines stay in memory, and the next regular sync reports the error.
                self.is_working = False
                self._is_stopped.wait(MIN_GAP_S)

    def _sync_for_a_while(self, journal: LiveJournal) -> None:
        now = SystemClock().monotonic
        end_s = now() + OPEN_S
        self._is_wanted.clear()
        with journal.kept_open(OPEN_S):
            while True:
                journal.sync()
                self.is_working = True
                self._is_stopped.wait(MIN_GAP_S)
                self._is_wanted.wait(max(0.0, end_s - now()))
                if now() >= end_s or journal is not self._journal or self._is_stopped.is_set():
                    return
                self._is_wanted.clear()
