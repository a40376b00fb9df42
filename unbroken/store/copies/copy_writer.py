"""Keep a job's copy (`copy_to`) up to date: copy the due checkpoints, and delete old ones there.

There is no queue. The next checkpoint follows from the logs of the folder and of the copy, so a
restarted process makes the same choice. The folder does not delete a checkpoint while it is being
copied.

Each branch of a run has its own copy. In a shared copy, one branch could delete a file that another
branch is about to reference.

A *milestone* is a checkpoint that is kept for good. It is *archived* once a copy has it and the
folder lists it there, so that the folder may delete its own files. The copy's *lease* is a lock
that expires unless its holder renews it (see `ownership`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from unbroken.core.errors import Fenced, UnbrokenError, describe
from unbroken.core.journal.records import CommitEntry, Writer
from unbroken.core.ports import Clock, Tier
from unbroken.store import paths
from unbroken.store.copies.archived import (
    ArchivedMilestone,
    ArchiveReader,
    add_archived,
    only_archived,
)
from unbroken.store.copies.archiver import Archiver, RemovableMilestones
from unbroken.store.copies.copying import (
    CheckpointCopier,
    CopyInterval,
    CopyNotNeeded,
    CopyRetention,
    next_to_copy,
    read_run_facts,
    require_not_ahead,
    require_same_run,
)
from unbroken.store.copies.failover import require_not_promoted
from unbroken.store.copies.identity import require_separate, why_not_archive
from unbroken.store.copies.launch_files import copy_launch_files
from unbroken.store.copies.ownership import (
    CopyLease,
    claim,
    complete_takeover,
    is_owner,
    other_writer_error,
)
from unbroken.store.copies.transfer import ArchiveTransfer
from unbroken.store.logs.log import Log, key_of, newest_number, visible
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import is_object, tier_at
from unbroken.store.tiers.probe import settled
from unbroken.store.tiers.traits import size_of

RETRY_S = 5.0
"""How long a request is retried, beyond the storage client's own retries.

After that time the copy is reported as failed, and tried again later.
"""


class _RunLocations(NamedTuple):
    """A run's folder, and the URL of its copy."""

    folder: str
    url: str


class CopyCancelled(Exception):
    """The caller has cancelled the copy in progress, for example because it is exiting."""


class CopyWriter:
    """Writes the copy of one lineage, which is a run's main history or a branch.

    A background thread calls it like this, and calls `release` at the end:

        while commit := writer.due(interval, at_once=False):
            writer.copy(commit, is_cancelled)
            writer.prune(keep)

    `due` opens the copy, so it must come before the other methods.

    Attributes:
        note: What the destination's storage cannot guarantee, or "". `due` sets it.
        problems: What the user should be told although copying goes on. The caller removes the
            texts that it has shown.
    """

    _source: Log
    _destination: Log
    _retention: CopyRetention

    def __init__(
        self, directory: str, repository: Repository, url: str, *, writer: Writer, clock: Clock
    ) -> None:
        self.repository = repository
        self.url = url
        self.note = ""
        self.problems: list[str] = []
        self._directory = directory
        self._writer = writer
        self._clock = clock
        self._is_open = False
        self._lease: CopyLease | None = None
        self._archiver: Archiver | None = None
        self._transfer: ArchiveTransfer | None = None
        self._reported_lack = ""
        self._reported_doubt = ""

    def archiver(self, removable: RemovableMilestones) -> Archiver | None:
        """Return the archiver of this copy. Call `due` before using it, and `prune` afterwards.

        Returns None if the URL does not lead to the run's archive, and adds that to `problems`.
        """
        if self._archiver is None:
            doubt = why_not_archive(self._source.tier, self._destination.tier, self.url)
            if doubt not in ("", self._reported_doubt):
                self.problems.append(doubt)
            self._reported_doubt = doubt
            if doubt:
                removable.entries = {}
                return None
        self._archiver = self._archiver or Archiver(
            self._source,
            self._destination,
            self.url,
            self._retention.holds,
            removable,
            writer=self._writer,
            clock=self._clock,
        )
        return self._archiver

    @property
    def newest(self) -> CommitEntry | None:
        """The newest checkpoint known to be at the destination."""
        return next(reversed(visible(self._destination.state)), None)

    def forget(self) -> None:
        """Make the next `due` read both logs anew. Call after an error, which stale state may
        cause.
        """
        self._is_open = False

    def release(self) -> None:
        """Give up the copy's lease, so that another folder can take over. `due` takes it again."""
        if self._lease is not None:
            self._lease.release()
            self._lease = None

    def due(self, interval: CopyInterval, *, at_once: bool) -> CommitEntry | None:
        """Claim the copy, bring its generations up to date, and return the next checkpoint to copy.

        Returns None if no checkpoint is due. With `at_once`, the interval is ignored. Raises
        Refused if the copy is another run's, or if another folder writes it.
        """
        if self._is_open and not self._is_copy_unchanged():
            self.problems.append(f"The copy in {self.url} has been emptied or replaced")
            self.forget()
            self.release()
        if not self._is_open:
            self._open()
        self._source.refresh()
        self._destination.refresh()
        self._claim()
        self._copier(lambda: None).copy_generations()
        return next_to_copy(self._source.state, self._destination.state, interval, at_once=at_once)

    def transfer_archived(self, is_cancelled: Callable[[], bool]) -> bool:
        """Bring one archived milestone here from an earlier `copy_to`. Returns False if none is
        left.

        Call after `due`. Raises CopyCancelled as `copy` does.
        """
        if self._transfer is None:
            return False
        if self._transfer.copy_next(partial(_raise_if_cancelled, is_cancelled)):
            return True
        if (lacking := self._transfer.describe_left_out()) not in ("", self._reported_lack):
            self._reported_lack = lacking
            self.problems.append(lacking)
        self._list_arrived()
        self._transfer = None
        return False

    def copy(self, commit: CommitEntry, is_cancelled: Callable[[], bool]) -> int | None:
        """Copy and commit a checkpoint. Returns the bytes sent, or None if it is no longer needed.

        Raises:
            CopyCancelled: `is_cancelled`, which is asked before each block, returned True.
        """
        copier = self._copier(partial(_raise_if_cancelled, is_cancelled))
        with self.repository.holds.keeping(key_of(commit)):
            self._source.refresh()
            if all(key_of(known) != key_of(commit) for known in self._source.state.commits):
                # The folder has deleted the checkpoint before `keeping` protected it.
                return None
            # The enclosing run has the branch's launch record.
            if outer := self._enclosing_run():
                copy_launch_files(tier_at(outer.folder), tier_at(outer.url, RETRY_S))
            try:
                copier.copy_checkpoint(commit)
            except CopyNotNeeded:
                return None
        return copier.sent_bytes

    def prune(self, keep: int) -> str:
        """Delete all but the milestones and the newest `keep` checkpoints from the copy.

        Returns why that failed, or "". A failure is harmless, because a later call deletes what is
        left.

        Raises:
            Fenced: Another job has resumed from the copy.
        """
        try:
            self._retention.delete_old_checkpoints(
                keep, newest_number(self._source.state), writer=self._writer, clock=self._clock
            )
        except Fenced:
            raise
        except (OSError, UnbrokenError) as error:
            return describe(error)
        return ""

    def _open(self) -> None:
        """Check that the URL holds this run or nothing, read both logs, and copy run.json."""
        lineage, run_id = self.repository.lineage, self.repository.facts.run_id
        tier: Tier = tier_at(self.url, RETRY_S)
        # `settled` below tests a bucket by writing a few objects, which another run's copy must not
        # get.
        if size_of(tier, paths.RUN) is not None:
            require_same_run(read_run_facts(tier), run_id, self.url)
            require_separate(tier_at(self._directory), tier)
        if outer := self._enclosing_run():
            folder, copy = (read_run_facts(tier_at(place, RETRY_S)) for place in outer)
            if folder is not None:
                require_same_run(copy, folder.run_id, outer.url)
        # For an object store, `settled` returns the tier through which it is safe to write.
        tier, self.note = settled(tier) if is_object(self.url) else (tier, "")
        self._source = Log.open(tier_at(self._directory), lineage)
        self._destination = Log.open(tier, lineage)
        self._retention = CopyRetention(self._destination)
        self._transfer = ArchiveTransfer(
            self._source, self._destination, run_id, writer=self._writer, clock=self._clock
        )
        self._archiver = None
        self._copier(lambda: None).copy_run_facts()
        self._is_open = True

    def _list_arrived(self) -> None:
        """Record this URL in the folder for each archived milestone that is now readable here."""
        reader = ArchiveReader(self._source, self.repository.facts.run_id, RETRY_S)
        elsewhere = (one for one in only_archived(self._source) if one.url != self.url)
        here = (ArchivedMilestone(self.url, one.commit) for one in elsewhere)
        arrived = [one for one in here if not reader.why_unreadable(one)]
        add_archived(self._source.tier, self._source.lineage, *arrived)

    def _is_copy_unchanged(self) -> bool:
        """Return False if somebody has emptied or replaced the copy since it was opened."""
        # `size_of` comes first because it raises if the storage refuses all requests. `is_there`
        # would take that for a changed copy.
        return (
            size_of(self._destination.tier, paths.RUN) is not None and self._destination.is_there()
        )

    def _claim(self) -> None:
        """Take or confirm the copy's lease. Raises Fenced if this folder may not write the copy.

        The logs are compared first, so that a folder which is behind the copy takes no lease.
        """
        tier = self._destination.tier
        # `unbroken failover` may have promoted the copy to be the primary site.
        require_not_promoted(self._destination, self._source)
        require_not_ahead(self._source.state, self._destination.state, self.url)
        if self._lease is not None:
            try:
                self._lease.check()
            except Fenced as error:  # the lease has expired during an outage
                raise other_writer_error(tier) from error
            if is_owner(tier, self._directory):
                return
        self.release()
        self._lease = claim(tier, self._directory, self._writer, self._clock)
        if outer := self._enclosing_run():
            # The enclosing run may have a `PendingTakeover`, the mark of a folder that has read
            # another folder's copy. Its branch now writes the copy, so that mark is removed.
            complete_takeover(outer.folder)

    def _enclosing_run(self) -> _RunLocations | None:
        """If the folder is `RUN/branches/NAME`, return the locations of RUN. Otherwise return None.

        Such a branch is a run of its own, made by going back to one of a trainer's own checkpoints.
        """
        folder, separator, _ = self._directory.rpartition(f"/{paths.BRANCHES}/")
        url, other_separator, _ = self.url.rpartition(f"/{paths.BRANCHES}/")
        return _RunLocations(folder, url) if separator and other_separator else None

    def _copier(self, pause: Callable[[], None]) -> CheckpointCopier:
        return CheckpointCopier(
            source=self._source,
            destination=self._destination,
            writer=self._writer,
            clock=self._clock,
            pause=pause,
        )


def _raise_if_cancelled(is_cancelled: Callable[[], bool]) -> None:
    if is_cancelled():
        raise CopyCancelled
