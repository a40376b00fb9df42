"""Copy due checkpoints from a folder to its second location, and apply retention there.

There is no queue. The next checkpoint follows from the two logs, so a restarted process makes the
same choice. Retention spares a checkpoint while it is being copied.

Each branch has its own copy, because one lineage's retention could delete what another is about to
reference.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

from unbroken.core.errors import Fenced, UnbrokenError, describe
from unbroken.core.journal.records import CommitEntry, Writer
from unbroken.core.ports import Clock, Tier
from unbroken.store import paths
from unbroken.store.copies.archiver import Archiver
from unbroken.store.copies.copying import Cadence, Carrier, Passed, Thinner, next_to_copy
from unbroken.store.copies.launch_files import copy_launch_files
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
    """The source and destination of one lineage's copy, with their logs.

    `note` describes the destination's limitations.
    """

    def __init__(
        self, directory: str, repository: Repository, url: str, *, writer: Writer, clock: Clock
    ) -> None:
        self.repository = repository
        self.url = url
        self._directory = directory
        self._source = Log.open(tier_at(directory), repository.lineage)
        tier: Tier = tier_at(url, RETRY_S)
        tier, self.note = settled(tier) if is_object(url) else (tier, "")
        self._there = Log.open(tier, repository.lineage)
        self._thinner = Thinner(self._there)
        self._writer = writer
        self._clock = clock

    @cached_property
    def archiver(self) -> Archiver:
        """Call `due` before it, and `prune` after it."""
        holds, writer = self._thinner.holds, self._writer
        return Archiver(
            self._source, self._there, self.url, holds, writer=writer, clock=self._clock
        )

    @property
    def newest(self) -> CommitEntry | None:
        """The newest checkpoint known to be at the destination."""
        return next(reversed(visible(self._there.state)), None)

    def due(self, cadence: Cadence, *, at_once: bool) -> CommitEntry | None:
        """Replicate the folder's generations and return the next checkpoint to copy, or None."""
        self._source.refresh()
        self._there.refresh()
        carrier = self._carrier(lambda: None)
        if newest_number(self._there.state) != newest_number(self._source.state):
            carrier.put_facts()
        carrier.follow()
        return next_to_copy(self._source.state, self._there.state, cadence, at_once=at_once)

    def copy(self, commit: CommitEntry, is_abandoned: Callable[[], bool]) -> int | None:
        """Copy and commit a checkpoint.

        Return the bytes sent, or None if it no longer needs copying.

        Raises:
            Abandoned: `is_abandoned`, which is asked before each block, returned True.
        """

        def pause() -> None:
            if is_abandoned():
                raise Abandoned

        carrier = self._carrier(pause)
        with self.repository.holds.keeping(key_of(commit)):
            self._source.refresh()
            if all(key_of(known) != key_of(commit) for known in self._source.state.commits):
                return None  # withdrawn before it was held
            self._copy_outer_record()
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

    def _copy_outer_record(self) -> None:
        """A branch that is a run of its own has its launch record in the folder around it."""
        folder, separator, _ = self._directory.rpartition(f"/{paths.BRANCHES}/")
        url, other_separator, _ = self.url.rpartition(f"/{paths.BRANCHES}/")
        if separator and other_separator:
            copy_launch_files(tier_at(folder), tier_at(url, RETRY_S))

    def _carrier(self, pause: Callable[[], None]) -> Carrier:
        return Carrier(
            source=self._source,
            there=self._there,
            writer=self._writer,
            clock=self._clock,
            pause=pause,
        )
