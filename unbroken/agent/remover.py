"""Delete the files of withdrawn checkpoints in a thread, so that neither a commit's report nor the
next checkpoint waits for it.

The files are chosen between saves, because the coordinator cannot see which chunks other nodes are
writing or reusing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from unbroken.core.limits import REPLY_TIMEOUT_S
from unbroken.core.ports import failpoint
from unbroken.store.commits.collect import Removal

Report = Callable[[Exception], None]


class Remover:
    """Deletes the files of the checkpoints that the log has withdrawn, that is, no longer keeps.

    The persist thread calls `expect` before it reports a commit, and `start` afterwards. Any thread
    may wait or cancel.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._expected: Callable[[], Removal] | None = None
        self._next: tuple[Removal, Report] | None = None
        self._is_running = False
        self._cancellations = 0

    @property
    def is_busy(self) -> bool:
        """True from `expect` until the files are gone, or their deletion has failed."""
        with self._changed:
            return self._expected is not None or self._is_running

    def expect(self, plan: Callable[[], Removal]) -> None:
        """Record that checkpoints were withdrawn. `plan` chooses the files."""
        with self._changed:
            self._expected = plan

    def start(self, report: Report) -> None:
        """Choose the files in this thread, and delete them in another.

        `report` gets the errors of both.

        Call only between saves. The files that other nodes are writing have no hold here, and could
        be taken for leftovers (I2).
        """
        if (plan := self._expected) is None:
            return
        try:
            self._submit(plan, plan(), report)
        except Exception as error:  # noqa: BLE001
            # The checkpoint is committed, and the next collection tries again (I9).
            report(error)
        finally:
            with self._changed:
                self._expected = None
                self._changed.notify_all()

    def wait(self, timeout_s: float) -> bool:
        """Wait until nothing is left to delete. Returns False on timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: not self.is_busy, timeout_s)

    def cancel(self) -> None:
        """Stop after the requests in flight, because the folder may be replaced by a copy that
        needs the files.
        """
        with self._changed:
            self._expected = self._next = None
            self._cancellations += 1
            self._changed.notify_all()
        self.wait(REPLY_TIMEOUT_S)

    def _submit(self, plan: Callable[[], Removal], removal: Removal, report: Report) -> None:
        with self._changed:
            if self._expected is not plan:  # cancelled meanwhile
                return
            # A removal includes all that earlier ones have left, so it replaces one that is still
            # waiting.
            self._next = removal, report
            if not self._is_running:
                threading.Thread(target=self._work, name="remover", daemon=True).start()
                self._is_running = True

    def _work(self) -> None:
        while True:
            with self._changed:
                if self._next is None:
                    self._is_running = False
                    self._changed.notify_all()
                    return
                (removal, report), self._next = self._next, None
                seen = self._cancellations
            try:
                removal.run(is_cancelled=lambda: self._cancellations != seen)  # noqa: B023
                failpoint("drain.collected")
            except Exception as error:  # noqa: BLE001  as in `start`
                report(error)
