"""Copy due checkpoints from a folder to its second location, and apply retention there.

There is no queue. The next checkpoint follows from the two logs, so a restarted process makes the
same choice. Retention spares a checkpoint while it is being copied.

Each branch has its own copy, because one lineage's retention could delete what another is about to
reference.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from unbroken.core.errors import Fenced, UnbrokenError, describe
from unbroken.core.journal.records import CommitEntry, Writer
from unbroken.core.ports import Clock, Tier
from unbroken.store import paths
from unbroken.store.copies.archived import Archived, ArchiveReader, add_archived, only_archived
from unbroken.store.copies.archiver import Archiver, Released
from unbroken.store.copies.copying import (
    Cadence,
    Carrier,
    Passed,
    Thinner,
    check_ahead,
    facts_at,
    next_to_copy,
    require_same_run,
    size_of,
)
from unbroken.store.copies.failover import check_not_promoted
from unbroken.store.copies.launch_files import copy_launch_files
from unbroken.store.copies.ownership import (
    CopyLease,
    admit_guest,
    claim,
    is_owner,
    written_by_other,
)
from unbroken.store.copies.transfer import ArchiveTransfer
from unbroken.store.logs.log import Log, key_of, newest_number, visible
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import is_object, tier_at
from unbroken.store.tiers.single_writer import settled

RETRY_S = 5.0
"""Retry time per call, beyond the client's own.

After it the copy is reported as failed and retried later.
"""


class Abandoned(Exception):
    """The caller gave up the copy in progress."""


class CopyRoute:
    """Writes one lineage's copy. Call `due` first in each round, and `release` at the end.

    Attributes:
        note: The destination's limitations, once `due` has opened it.
        problems: What the user should be told although copying goes on. The caller removes them.
    """

    _source: Log
    _there: Log
    _thinner: Thinner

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
        self._told = ""

    def archiver(self, released: Released) -> Archiver:
        """Call `due` before it, and `prune` after it."""
        self._archiver = self._archiver or Archiver(
            self._source,
            self._there,
            self.url,
            self._thinner.holds,
            released,
            writer=self._writer,
            clock=self._clock,
        )
        return self._archiver

    @property
    def newest(self) -> CommitEntry | None:
        """The newest checkpoint known to be at the destination."""
        return next(reversed(visible(self._there.state)), None)

    def forget(self) -> None:
        """Read both logs anew in the next round. What is remembered may have caused an error."""
        self._is_open = False

    def release(self) -> None:
        """Let another folder take the copy over. The next `due` claims it again."""
        if self._lease is not None:
            self._lease.release()
            self._lease = None

    def due(self, cadence: Cadence, *, at_once: bool) -> CommitEntry | None:
        """Replicate the folder's generations and return the next checkpoint to copy, or None.

        Raises Refused if the copy is another run's, or if another folder writes it.
        """
        if self._is_open and not self._is_as_remembered():
            self.problems.append(f"The copy in {self.url} has been emptied or replaced")
            self.forget()
            self.release()
        if not self._is_open:
            self._open()
        self._source.refresh()
        self._there.refresh()
        self._claim()
        self._carrier(lambda: None).follow()
        return next_to_copy(self._source.state, self._there.state, cadence, at_once=at_once)

    def transfer_archived(self, is_abandoned: Callable[[], bool]) -> bool:
        """Bring one milestone from the archive at an earlier URL. Returns False if none is left.

        Call after `due`. Raises Abandoned as `copy` does.
        """
        if self._transfer is None:
            return False
        if self._transfer.copy_next(partial(_pause, is_abandoned)):
            return True
        if (lacking := self._transfer.describe_left_out()) not in ("", self._told):
            self._told = lacking
            self.problems.append(lacking)
        self._list_arrived()
        self._transfer = None
        return False

    def copy(self, commit: CommitEntry, is_abandoned: Callable[[], bool]) -> int | None:
        """Copy and commit a checkpoint.

        Return the bytes sent, or None if it no longer needs copying.

        Raises:
            Abandoned: `is_abandoned`, which is asked before each block, returned True.
        """
        carrier = self._carrier(partial(_pause, is_abandoned))
        with self.repository.holds.keeping(key_of(commit)):
            self._source.refresh()
            if all(key_of(known) != key_of(commit) for known in self._source.state.commits):
                return None  # withdrawn before it was held
            if outer := self._outer_places():  # it has the branch's launch record
                copy_launch_files(tier_at(outer[0]), tier_at(outer[1], RETRY_S))
            try:
                carrier.carry(commit)
            except Passed:
                return None
        return carrier.sent_bytes

    def prune(self, keep: int) -> str:
        """Keep only milestones and the newest `keep` at the destination.

        Return why that failed, or "".

        A failure is harmless: the copy is committed, and a later call removes what is left.

        Raises:
            Fenced: Another job has resumed from the destination.
        """
        try:
            self._thinner.run(
                keep, newest_number(self._source.state), writer=self._writer, clock=self._clock
            )
        except Fenced:
            raise
        except (OSError, UnbrokenError) as error:
            return describe(error)
        return ""

    def _open(self) -> None:
        lineage, run_id = self.repository.lineage, self.repository.facts.run_id
        tier: Tier = tier_at(self.url, RETRY_S)
        # The probe of a bucket writes a few objects, which another run's copy must not get.
        if size_of(tier, paths.RUN) is not None:
            require_same_run(facts_at(tier), run_id, self.url)
        if outer := self._outer_places():
            folder, copy = (facts_at(tier_at(place, RETRY_S)) for place in outer)
            if folder is not None:
                require_same_run(copy, folder.run_id, outer[1])
        tier, self.note = settled(tier) if is_object(self.url) else (tier, "")
        self._source = Log.open(tier_at(self._directory), lineage)
        self._there = Log.open(tier, lineage)
        self._thinner = Thinner(self._there)
        self._transfer = ArchiveTransfer(
            self._source, self._there, run_id, writer=self._writer, clock=self._clock
        )
        self._archiver = None
        self._carrier(lambda: None).put_facts()
        self._is_open = True

    def _list_arrived(self) -> None:
        """Point the folder's list at this copy for each archived milestone that it restores."""
        reader = ArchiveReader(self._source, self.repository.facts.run_id, RETRY_S)
        elsewhere = (one for one in only_archived(self._source) if one.url != self.url)
        here = (Archived(self.url, one.commit) for one in elsewhere)
        arrived = [one for one in here if not reader.why_unreadable(one)]
        add_archived(self._source.tier, self._source.lineage, *arrived)

    def _is_as_remembered(self) -> bool:
        # The size comes first, because `is_there` takes a place that refuses all for a changed one.
        return size_of(self._there.tier, paths.RUN) is not None and self._there.is_there()

    def _claim(self) -> None:
        """Raise Fenced unless this folder may write. A folder that is behind takes no lease."""
        tier = self._there.tier
        check_not_promoted(self._there, self._source)
        check_ahead(self._source.state, self._there.state, self.url)
        if self._lease is not None:
            try:
                self._lease.check()
            except Fenced as error:  # it has expired during an outage
                raise written_by_other(tier) from error
            if is_owner(tier, self._directory):
                return
        self.release()
        self._lease = claim(tier, self._directory, self._writer, self._clock)
        if outer := self._outer_places():
            admit_guest(outer[0])

    def _outer_places(self) -> tuple[str, str] | None:
        """For a branch that is a run of its own, return the folder and the copy around it."""
        folder, separator, _ = self._directory.rpartition(f"/{paths.BRANCHES}/")
        url, other_separator, _ = self.url.rpartition(f"/{paths.BRANCHES}/")
        return (folder, url) if separator and other_separator else None

    def _carrier(self, pause: Callable[[], None]) -> Carrier:
        return Carrier(
            source=self._source,
            there=self._there,
            writer=self._writer,
            clock=self._clock,
            pause=pause,
        )


def _pause(is_abandoned: Callable[[], bool]) -> None:
    if is_abandoned():
        raise Abandoned
