"""Implement `Store(copy_to=...)`: copy checkpoints to a second location, and restore from it when
the folder is behind.

Copying runs in its own thread and never blocks a save. A failed copy is retried after the next save
and by `finish`.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Callable
from typing import TypeVar

from unbroken.checkpoint.background import Background
from unbroken.checkpoint.writer import CheckpointWriter, save_failed
from unbroken.compat.python import add_note
from unbroken.core.errors import Damaged, Fenced, SaveFailed, UnbrokenError, describe
from unbroken.core.host.os import yield_to_others
from unbroken.core.journal.records import CommitEntry
from unbroken.core.limits import COPY_WAIT_S, TASK_TIMEOUT_S, WAIT_NEWS_S
from unbroken.core.log import logger
from unbroken.core.ports import Clock, SystemClock, Tier
from unbroken.store.copies.copy_writer import RETRY_S, CopyCancelled, CopyWriter
from unbroken.store.copies.copying import CopyInterval
from unbroken.store.copies.fetch import restore_from_copy
from unbroken.store.copies.repair import Repair
from unbroken.store.logs.lease import WriterLease, holder, is_held_here, own_writer
from unbroken.store.tiers.choose import (
    check_place,
    name_of,
    place_of,
    require_apart,
    shown,
    tier_at,
)
from unbroken.store.tiers.disk import DiskTier

T = TypeVar("T")

_POLL_S = 0.2
_MIN_TRIES = 5
"""Attempts to take a lease with no visible holder, which may be changing hands."""


class _Busy(Exception):
    """Another process of this host writes the folder, perhaps to restore the same checkpoint."""


class _Place:
    """The local folder. Its lease is held only during a restore or repair."""

    def __init__(self, directory: str, lineage: str, clock: Clock) -> None:
        self.directory = directory
        self.lineage = lineage
        self.clock = clock
        self.writer = own_writer(clock)
        self.may_wait = False
        self._lease: WriterLease | None = None

    @property
    def is_ours(self) -> bool:
        """True if this process is the writer."""
        return is_held_here(self.directory, self.lineage)

    @property
    def is_written(self) -> bool:
        """True if a running process on this host is the writer."""
        return holder(self.directory, self.lineage) is not None

    def take_lease(self) -> None:
        """Become the folder's writer, unless this process already is.

        If another process is, raises _Busy while `may_wait` is set, and Fenced otherwise.
        """
        if self.is_ours:
            return
        try:
            self._lease = WriterLease.acquire(self.directory, self.writer, self.lineage)
        except Fenced as error:
            if self.may_wait:
                raise _Busy(str(error)) from error
            raise

    def release(self) -> None:
        """Release the lease if it was acquired here."""
        if self._lease is not None:
            self._lease.release()
            self._lease = None


class Copies:
    """Maintains the copy of one lineage for a `Store`.

    The Store calls `settle` before it first uses the folder, `go_on` after each commit, and
    `finish` when it closes. It shows the warnings in `notes`, and raises what `take_failure`
    returns.
    """

    def __init__(
        self,
        directory: str,
        lineage: str,
        url: str,
        interval: CopyInterval,
        *,
        keep: int,
        clock: Clock,
    ) -> None:
        self.directory = directory
        self.url = url
        self.notes: list[str] = []
        self._place = _Place(directory, lineage, clock)
        self._clock = clock
        self._interval = interval
        self._keep = keep
        self._is_settled = False
        self._saving: CheckpointWriter | None = None
        self._copy_writer: CopyWriter | None = None
        self._background = Background("unbroken-copy")
        self._turn = threading.Lock()
        self._is_queued = self._at_once = self._is_given_up = False
        self._failures: list[SaveFailed] = []
        self._is_failing = False
        weakref.finalize(self, _report_unseen, self._failures)

    def settle(self) -> None:
        """On the first call, restore the copy's newest intact checkpoint if the folder is behind.

        Raises as `restore_from_copy` does.

        Waits for another local process that is writing the folder, because all ranks of a job
        arrive here together.
        """
        if self._is_settled:
            return
        if not self._place.is_ours:  # a folder that this process writes is up to date
            found = self._in_turn(
                lambda: restore_from_copy(
                    self._place, self.url, logger.info, reports_wait=False, will_train=False
                ),
                TASK_TIMEOUT_S,
            )
            self.notes += found.notes
        self._is_settled = True

    def mending(self, use: Callable[[CommitEntry], T]) -> Callable[[CommitEntry], T]:
        """Wrap `use` so that a damaged checkpoint is repaired from the copy and tried again."""

        def repaired(commit: CommitEntry) -> T:
            try:
                return use(commit)
            except Damaged as error:
                if not self._repair_checkpoint(commit, error):
                    raise
                return use(commit)

        return repaired

    def go_on(self, saving: CheckpointWriter) -> None:
        """Schedule a copy after a commit, unless one is already queued."""
        with self._turn:
            self._saving = saving
            if self._is_queued:
                return
            self._is_queued = True
        self._background.submit(self._copy)

    def take_failure(self) -> SaveFailed | None:
        """Return and clear the failure of the last copy attempt."""
        failure = self._failures[-1] if self._failures else None
        self._failures.clear()
        return failure

    def finish(self) -> SaveFailed | None:
        """Copy the newest checkpoint regardless of the interval and wait for it.

        Return the failure, if any.
        """
        if self._saving is None or self._saving.last is None:
            return self.take_failure()
        step, end_s = self._saving.last.step, self._clock.monotonic() + COPY_WAIT_S
        self._at_once = True
        self.go_on(self._saving)
        if not self._background.join(WAIT_NEWS_S):
            logger.info(
                f"waiting until step {step} is copied to {self.url}, for at most "
                f"{COPY_WAIT_S:.0f} s"
            )
            if not self._background.join(max(0.0, end_s - self._clock.monotonic())):
                self._is_given_up = True
                return SaveFailed(
                    f"step {step} is durable in {self.directory}, but its copy to {self.url} was "
                    f"not done after {COPY_WAIT_S:.0f} s and has been given up: the next save of "
                    "a Store with this copy_to copies the newest checkpoint"
                )
        return self.take_failure()

    def _copy(self) -> None:
        """Copy everything that is due. Runs in the background."""
        yield_to_others()
        with self._turn:
            self._is_queued, saving = False, self._saving
        assert saving is not None
        copy_writer = self._copy_writer = self._copy_writer or CopyWriter(
            self.directory,
            saving.repository,
            self.url,
            writer=self._place.writer,
            clock=self._clock,
        )
        note = copy_writer.note
        try:
            while (commit := copy_writer.due(self._interval, at_once=self._at_once)) is not None:
                if copy_writer.copy(commit, lambda: self._is_given_up) is None:
                    continue
                if failure := copy_writer.prune(self._keep):
                    self.notes.append(
                        f"old checkpoints in {self.url} could not be removed ({failure}); the "
                        "next copy tries again"
                    )
            while copy_writer.transfer_archived(lambda: self._is_given_up):
                pass
        except CopyCancelled:
            return
        except Exception as error:  # noqa: BLE001
            # A copy that fails harms no save (I9); wait() and close() raise this.
            copy_writer.forget()
            self._failed(saving, error)
        else:
            self._is_failing = False
            self._failures.clear()
        finally:
            self.notes += [f"{self.url}: {copy_writer.note}"] if copy_writer.note != note else []
            self.notes += copy_writer.problems
            copy_writer.problems.clear()
            if self._at_once:
                copy_writer.release()

    def _failed(self, saving: CheckpointWriter, error: Exception) -> None:
        last = saving.last
        step = last.step if last is not None else 0
        failure = save_failed(
            step,
            error,
            f"step {step} is durable in {self.directory}, but was not copied to {self.url}",
        )
        failure.__cause__ = error
        self._failures.append(failure)
        del self._failures[:-1]
        if not self._is_failing:
            self.notes.append(f"{failure}; the next save tries again")
        self._is_failing = True

    def _repair_checkpoint(self, commit: CommitEntry, error: Damaged) -> bool:
        """Repair one checkpoint's corrupt objects. Returns True if it then verifies."""

        def work() -> bool:
            look = self._repair(dry_run=True)
            look.repair_checkpoint(commit)
            if not look.faults:  # another rank of this job was faster
                return True
            self._place.take_lease()
            repair = self._repair()
            is_whole = repair.repair_checkpoint(commit)
            if is_whole:
                self.notes.append(
                    f"step {commit.step} was damaged ({error}) and has been repaired from "
                    f"{self.url}"
                )
            return is_whole

        try:
            return self._in_turn(work, COPY_WAIT_S)
        except (OSError, UnbrokenError) as failure:
            # The corruption is raised, with this error attached.
            add_note(error, f"nor could it be repaired from {self.url}: {describe(failure)}")
            return False

    def _repair(self, *, dry_run: bool = False) -> Repair:
        place, there = self._place, tier_at(self.url, RETRY_S)
        return Repair(
            DiskTier(self.directory),
            there,
            place.lineage,
            place.writer,
            self._clock,
            dry_run=dry_run,
        )

    def _in_turn(self, work: Callable[[], T], timeout_s: float) -> T:
        """Run an action that may need the folder's lease, the lock of its one writer.

        If another process has the lease, the action is repeated for up to `timeout_s`. After the
        first few tries, that goes on only while the holder is alive on this host.
        """
        begin_s = self._clock.monotonic()
        num_tries = 0
        is_told = False
        while True:
            num_tries += 1
            waited_s = self._clock.monotonic() - begin_s
            self._place.may_wait = waited_s < timeout_s and (
                num_tries < _MIN_TRIES or self._place.is_written
            )
            try:
                return work()
            except _Busy as busy:
                if waited_s > WAIT_NEWS_S and not is_told:
                    is_told = True
                    logger.info(
                        f"{busy}; waiting for that process, because the copy in {self.url} is "
                        f"needed, for at most {timeout_s:.0f} s"
                    )
            finally:
                self._place.release()
            time.sleep(_POLL_S)


def copies_of(
    tier: Tier,
    lineage: str,
    copy_to: str | os.PathLike[str] | None,
    interval: CopyInterval,
    *,
    keep: int,
) -> Copies | None:
    """Validate the copy options of a Store and return its `Copies`, or None.

    Does not contact the location.
    """
    if copy_to is None:
        if interval != CopyInterval():
            raise ValueError("copy_every without copy_to has no effect: set copy_to as well")
        return None
    if not isinstance(tier, DiskTier):
        raise ValueError(
            f"copy_to={shown(copy_to)}: only a Store in a folder is copied, and {name_of(tier)} "
            "is not a folder"
        )
    try:
        url = place_of(check_place(copy_to), lineage)
    except ValueError as error:
        raise ValueError(f"copy_to={shown(copy_to)}: {error}") from None
    require_apart(url, tier.root)
    if type(keep) is not int or keep < 1:
        raise ValueError(f"copy_keep={keep!r}: give a whole number of at least 1")
    return Copies(tier.root, lineage, url, interval, keep=keep, clock=SystemClock())


def _report_unseen(failures: list[SaveFailed]) -> None:
    for failure in failures:
        logger.warning(f"{failure}; reported at exit: nothing called wait() or close()")
