"""Copy checkpoints to a second storage tier (`copy_to`) in a background thread, newest first.

Training never waits for it.

`store/copies/copy_writer.py` chooses the next checkpoint and skips superseded ones, so a slow tier
receives fewer copies. An unreachable tier is retried with backoff, and reported in the journal and
by `status`.

With `archive`, the same thread archives milestones while no copy is due. That may take an hour for
a large one, so it pauses for newer checkpoints.

A `Store` drives the same `CopyWriter` from a loop of its own (`checkpoint/replication.py`). That
one runs in the user's process, so its thread ends when nothing is due, and it retries only after a
save.
"""

from __future__ import annotations

import threading
import traceback
from collections import deque
from typing import Any, cast

from unbroken.agent.folder import RunFolder
from unbroken.core.codec.quantised import Scheme
from unbroken.core.errors import Refused, UnbrokenError, describe
from unbroken.core.host.os import yield_to_others
from unbroken.core.journal.events import (
    COPIED,
    COPY_COLLECT_FAILED,
    COPY_FAILED,
    COPY_INCOMPLETE,
    COPY_LOWER_LEVEL,
    COPY_REFUSED,
    Copied,
    CopyProblem,
    EventType,
)
from unbroken.core.journal.records import CommitEntry, EventRecord
from unbroken.core.ports import SystemClock
from unbroken.store.commits.quantise import Rules
from unbroken.store.copies.copy_writer import CopyCancelled, CopyWriter
from unbroken.store.copies.copying import CopyInterval
from unbroken.store.logs.log import Key

IDLE_WAIT_S = 60.0
"""The idle thread wakes this often, so that no wait is unbounded."""

FIRST_PAUSE_S = 5.0
MAX_PAUSE_S = 60.0
"""Bounds of the exponential backoff after a failed copy."""

MAX_EVENTS = 64
MAX_REASON_CHARS = 1000


class _Interrupted(Exception):
    """Training has ended, so the archiving is left to the next launch."""


class Copier:
    """The coordinator's thread that copies a run's checkpoints to `copy_to`, such as a bucket.

    Call `begin` for each generation, `go_on` after each commit, and `finish` when training has
    ended.
    """

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._turn = threading.Condition()
        self._woken = self._ending = self._at_once = False  # `_at_once`: training has ended
        self._is_settled = self._is_refused = False  # settled: nothing is left to copy
        self._copy_writer: CopyWriter | None = None
        self._events: deque[EventRecord] = deque(maxlen=MAX_EVENTS)
        self._thread = threading.Thread(target=self._work, name="copies", daemon=True)
        self._last: CommitEntry | None = None
        self._warned: set[str] = set()
        self._copying: int | None = None
        self._error = ""
        self._failing_since_s = 0.0
        self._pause_s = FIRST_PAUSE_S
        self._clock = SystemClock()
        self._damaged: set[Key] = set()
        self._archives_until_s = 0.0

    @property
    def is_wanted(self) -> bool:
        """True if something remains to be copied and the destination accepts it."""
        return (
            bool(self._folder.rules.copy_to)
            and self._thread.is_alive()
            and not (self._is_settled or self._is_refused or self._error)
        )

    def begin(self) -> None:
        """Resume copying for a new generation: the cause of an earlier refusal may have
        been fixed.
        """
        self._is_refused = self._at_once = False
        self._folder.removable_milestones.entries = {}  # this generation may have other rules
        self.go_on()

    def go_on(self) -> None:
        """Wake the copier after a commit or another change."""
        if not self._folder.rules.copy_to and self._copy_writer is None:
            return
        if self._thread.ident is None:
            self._thread.start()
        with self._turn:
            self._woken = True
            self._is_settled = False
            self._turn.notify()

    def finish(self) -> None:
        """Copy the newest checkpoint now, regardless of the interval, because training
        has ended.
        """
        if not self._at_once:
            self._at_once = True
            self.go_on()

    def stop(self, timeout_s: float) -> None:
        """Abandon the current copy. A request in progress ends with the process."""
        with self._turn:
            self._ending = True
            self._turn.notify()
        if self._thread.ident is not None:
            self._thread.join(timeout_s)

    def take_events(self) -> list[EventRecord]:
        """Return and clear the events to journal."""
        return [self._events.popleft() for _ in range(len(self._events))]

    def facts(self) -> dict[str, Any]:
        """Return the fields of a status reply."""
        failing_s = (
            round(self._clock.monotonic() - self._failing_since_s, 1) if self._error else 0.0
        )
        last = self._last.step if self._last is not None else None
        return {
            "to": self._folder.rules.copy_to,
            "is_wanted": self.is_wanted,
            "is_refused": self._is_refused,
            "last_step": last,
            "copying": self._copying,
            "error": self._error,
            "failing_s": failing_s,
        }

    def _work(self) -> None:
        yield_to_others()
        try:
            self._serve()
        finally:
            self._close_copy_writer()

    def _serve(self) -> None:
        while True:
            with self._turn:
                if self._error:  # back off from a failing tier, even if more checkpoints arrive
                    self._turn.wait_for(lambda: self._ending, self._pause_s)
                else:
                    self._turn.wait_for(lambda: self._woken or self._ending, IDLE_WAIT_S)
                if self._ending:
                    return
                self._woken = False
            if self._is_refused:
                continue
            try:
                # `|` does not short-circuit, so archiving gets a turn after each copy.
                while (self._copy_next() or self._transfer_next()) | self._archive_next():
                    self._error = ""
                    self._pause_s = FIRST_PAUSE_S
                self._error = ""
                if self._at_once and self._copy_writer is not None:  # a second site need not wait
                    self._copy_writer.release()
                with self._turn:
                    self._is_settled = not self._woken
            except CopyCancelled:
                return
            except Exception as error:  # noqa: BLE001
                # A copy that fails must not harm the run or end the agent (I9); it is reported.
                self._failed(error)
            finally:
                self._copying = None

    def _copy_next(self) -> bool:
        """Copy the checkpoint that is due; False when none is."""
        if not self._folder.may_copy:
            self._close_copy_writer()
            return False
        rules, copy_writer = self._folder.rules, self._reach()
        commit = copy_writer.due(
            CopyInterval(rules.copy_steps, rules.copy_s), at_once=self._at_once
        )
        self._tell_problems(copy_writer)
        if commit is None:
            self._last = copy_writer.newest
            return False
        began_s = self._clock.monotonic()
        self._copying = commit.step
        sent_bytes = copy_writer.copy(commit, lambda: self._ending)
        if sent_bytes is not None:
            self._copied(copy_writer, commit, sent_bytes, self._clock.monotonic() - began_s)
        return True

    def _transfer_next(self) -> bool:
        """Bring a milestone from the archive at an earlier URL; False when none is left."""
        if (copy_writer := self._copy_writer) is None:
            return False
        has_moved = copy_writer.transfer_archived(lambda: self._ending)
        self._tell_problems(copy_writer)
        return has_moved

    def _archive_next(self) -> bool:
        """Take a milestone to its next stage; False when none has one. Call after `_copy_next`."""
        rules, copy_writer = self._folder.rules, self._copy_writer
        if not rules.archive or copy_writer is None or self._at_once or not self._folder.is_open:
            return False
        archiver = copy_writer.archiver(self._folder.removable_milestones)
        self._tell_problems(copy_writer)
        if archiver is None:
            return False
        lossy = None
        if rules.archive != "exact":
            scheme = cast(Scheme, rules.archive)
            lossy = Rules(weights=scheme, keep_exact=rules.copy_keep, milestones=True)
        try:
            commit = archiver.advance(lossy, self._pause_archiving, self._damaged)
        except _Interrupted:
            return True
        if commit is not None and (failure := copy_writer.prune(rules.copy_keep)):
            self._tell(COPY_COLLECT_FAILED, failure)
        return commit is not None

    def _pause_archiving(self) -> None:
        """Interrupt the archiving to copy a new checkpoint, if there is one.

        After a copy of 30 s, archiving runs undisturbed for 30 s, so that copies cannot starve it.
        """
        if self._ending:
            raise CopyCancelled
        if self._at_once:
            raise _Interrupted
        began_s = self._clock.monotonic()
        if self._woken and began_s >= self._archives_until_s:
            self._woken = False
            self._copy_next()
            self._copying = None
            self._archives_until_s = 2 * self._clock.monotonic() - began_s

    def _reach(self) -> CopyWriter:
        folder = self._folder
        repository = self._folder.repository
        url = self._folder.rules.copy_to
        if (
            self._copy_writer is None
            or self._copy_writer.repository is not repository
            or self._copy_writer.url != url
        ):
            self._close_copy_writer()
            self._copy_writer = CopyWriter(
                folder.directory, repository, url, writer=folder.writer, clock=folder.clock
            )
        return self._copy_writer

    def _close_copy_writer(self) -> None:
        self._folder.removable_milestones.entries = {}
        if self._copy_writer is not None:
            self._copy_writer.release()
            self._copy_writer = None

    def _tell_problems(self, copy_writer: CopyWriter) -> None:
        if copy_writer.note and copy_writer.url not in self._warned:
            self._warned.add(copy_writer.url)
            self._tell(COPY_LOWER_LEVEL, copy_writer.note)
        while copy_writer.problems:
            self._tell(COPY_INCOMPLETE, copy_writer.problems.pop(0)[:MAX_REASON_CHARS])

    def _copied(
        self, copy_writer: CopyWriter, commit: CommitEntry, sent_bytes: int, seconds: float
    ) -> None:
        facts: Copied = {"to": copy_writer.url, "bytes": sent_bytes, "seconds": round(seconds, 3)}
        if self._error:
            facts["failed_for_s"] = round(self._clock.monotonic() - self._failing_since_s, 1)
        self._last = commit
        self._error = ""
        self._events.append(COPIED.record(commit.step, facts))
        if failure := copy_writer.prune(self._folder.rules.copy_keep):
            self._tell(COPY_COLLECT_FAILED, failure)

    def _failed(self, error: Exception) -> None:
        if not isinstance(error, (OSError, UnbrokenError)):
            traceback.print_exc()
        text = describe(error)[:MAX_REASON_CHARS]
        self._folder.removable_milestones.entries = {}
        if self._copy_writer is not None:
            self._copy_writer.forget()
        if isinstance(error, Refused):
            self._close_copy_writer()
            self._is_refused = True
            self._error = text
            self._tell(COPY_REFUSED, text)
            return
        if not self._error:
            self._failing_since_s = self._clock.monotonic()
            self._tell(COPY_FAILED, text)
        else:
            self._pause_s = min(2 * self._pause_s, MAX_PAUSE_S)
        self._error = text

    def _tell(self, kind: EventType[CopyProblem], reason: str) -> None:
        step, url = self._copying or 0, self._folder.rules.copy_to
        print(f"{self._folder.clock.utc()} {kind.name} to {url}: {reason}", flush=True)
        self._events.append(kind.record(step, {"to": url, "reason": reason}))
