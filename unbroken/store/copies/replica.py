"""Replicate a run to a second site from outside the training job. The source is only read."""

from __future__ import annotations

import copy
import tempfile
from collections.abc import Iterator
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from unbroken.compat.python import parse_time
from unbroken.core.errors import Damaged, Fenced, Refused, StoreError, Transient
from unbroken.core.journal.records import CommitEntry, RunFacts, Writer
from unbroken.core.log import logger
from unbroken.core.ports import Clock
from unbroken.store import paths
from unbroken.store.copies.copying import Cadence, Carrier, Passed, Thinner, next_to_copy
from unbroken.store.copies.failover import has_diverged
from unbroken.store.copies.ownership import CopyLease, claim, is_owner
from unbroken.store.copies.transfer import ArchiveTransfer
from unbroken.store.logs.log import Log, newest_number, reach, visible
from unbroken.store.packs.manifests import load_manifests
from unbroken.store.sealed import read_sealed
from unbroken.store.tiers.choose import name_of
from unbroken.store.tiers.disk import DiskTier


class Lag(Struct, frozen=True, kw_only=True):
    """How far a copy is behind. A field is None if a site has no checkpoint.

    Attributes:
        source_step: The newest checkpoint at the source.
        copy_step: The newest checkpoint at the destination.
        lag_steps: The steps between them.
        lag_s: The seconds between their commits, both by the source's clock.
        sent_bytes: The total copied by this process.
        failure: Why the last attempt failed, or "". The other fields are then the last known
            values.
        left_out: Names the archived milestones that could not be read, or is "".
    """

    source_step: int | None
    copy_step: int | None
    lag_steps: int | None
    lag_s: float | None
    sent_bytes: int
    failure: str = ""
    left_out: str = ""


class Replica:
    """Copies the newest checkpoint and all milestones of one lineage.

    `keep` limits the other checkpoints at the destination. `spool` is a local directory that holds
    each checkpoint during its upload, because this process cannot stop the source's retention from
    deleting it.
    """

    def __init__(
        self,
        source: Log,
        destination: Log,
        *,
        writer: Writer,
        clock: Clock,
        keep: int | None = None,
        spool: str | None = None,
    ) -> None:
        self._source = source
        self._destination = destination
        self._writer = writer
        self._clock = clock
        self._keep = keep
        self._spool = spool
        self._thinner = Thinner(destination)
        self._sent_bytes = 0
        self._left_out: str | None = None
        self._lease: CopyLease | None = None

    def sync(self) -> Lag:
        """Copy what the source has committed so far, and return the remaining lag.

        Raises:
            Fenced: The destination was promoted, or another folder has taken it over or writes it.
            Refused: The destination has training that the source lacks.
            Damaged: A file at the source is corrupt.
            StoreError: A site is unreachable, or the source deleted the checkpoint during the copy.
                The call can be repeated.
        """
        try:
            return self._sync()
        finally:
            self._release()

    def _sync(self) -> Lag:
        if not self._destination.is_there():  # it has been emptied or replaced
            self._release()
            self._destination = Log.open(self._destination.tier, self._destination.lineage)
            self._thinner = Thinner(self._destination)
        source, destination = self._source, self._destination
        source.refresh()
        destination.refresh()
        if has_diverged(source, destination):
            raise Refused(
                f"{name_of(destination.tier)} has training that the source lacks. Pass --keep-as "
                "NAME to keep it as a branch."
            )
        head = destination.head
        if self._lease is None:
            self._carrier(source, destination).put_facts()
            self._claim()
        self._copy_rollback_base()
        self._carrier(source, destination).follow()
        with suppress(Passed):
            while commit := next_to_copy(source.state, destination.state, Cadence()):
                self._copy(source, commit)
        if self._left_out is None or destination.head != head:
            self._copy_archive()
        if self._keep is not None and destination.head != head:
            self._thinner.run(
                self._keep, newest_number(source.state), writer=self._writer, clock=self._clock
            )
        source.refresh()
        return self.lag()

    def follow(self, interval_s: float) -> Iterator[Lag]:
        """Call `sync` until it is refused, and yield the lag after each attempt.

        Outages and corrupt checkpoints are retried.
        """
        try:
            while True:
                head = self._destination.head
                try:
                    lag = self._sync()
                except (StoreError, Damaged, OSError) as error:
                    lag = replace(self.lag(), failure=str(error))
                yield lag
                if lag.failure or head == self._destination.head:
                    self._clock.sleep(interval_s)
        finally:
            self._release()

    def lag(self) -> Lag:
        """Return the last known lag, without a request to either site."""
        newest, copied = (
            next(reversed(visible(log.state)), None) for log in (self._source, self._destination)
        )
        steps = seconds = None
        if newest and copied:
            steps = max(0, newest.step - copied.step)
            with suppress(ValueError):  # old formats have no commit times
                seconds = max(
                    0.0, (parse_time(newest.time) - parse_time(copied.time)).total_seconds()
                )
        return Lag(
            source_step=newest.step if newest else None,
            copy_step=copied.step if copied else None,
            lag_steps=steps,
            lag_s=seconds,
            sent_bytes=self._sent_bytes,
            left_out=self._left_out or "",
        )

    def _claim(self) -> None:
        tier, folder = self._destination.tier, name_of(self._source.tier)
        try:
            self._lease = claim(tier, folder, self._writer, self._clock)
        except Fenced:
            if not is_owner(tier, folder):  # the source's own job may be copying there too
                raise

    def _release(self) -> None:
        if self._lease is not None:
            self._lease.release()
            self._lease = None

    def _copy_archive(self) -> None:
        self._left_out = None
        run_id = read_sealed(self._source.tier, paths.RUN, "run", RunFacts)[0].run_id
        transfer = ArchiveTransfer(
            self._source, self._destination, run_id, writer=self._writer, clock=self._clock
        )
        while transfer.copy_next():
            pass
        self._sent_bytes += transfer.sent_bytes
        self._left_out = transfer.describe_left_out()

    def _copy_rollback_base(self) -> None:
        """If a rollback at the source will hide every copied checkpoint, first copy one from before
        the rollback.
        """
        state, limits = self._destination.state, reach(self._source.state)
        if not visible(state) or any(
            commit.step <= limits.get(commit.generation, -1) for commit in visible(state)
        ):
            return
        older = [
            commit
            for commit in visible(self._source.state)
            if commit.generation <= newest_number(state)
        ]
        if not older:
            logger.warning(
                "The source rolled back past every copied checkpoint. The copy is unusable until "
                "the next one arrives."
            )
            return
        before = copy.copy(self._source)
        before.state = replace(before.state, generations=state.generations)
        self._copy(before, older[-1])

    def _copy(self, source: Log, commit: CommitEntry) -> None:
        carrier = self._carrier(source, self._destination)
        objects = {ref.path for ref in commit.manifests}
        try:
            objects |= {
                chunk.pack
                for manifest in load_manifests(source.tier, commit)
                for chunk in manifest.chunks
            }
            if self._spool is None:
                carrier.carry(commit)
            else:
                self._upload_through_spool(commit)
                carrier.publish(commit)
        except (Damaged, FileNotFoundError, StoreError) as error:
            self._thinner.abandon(objects)
            self._source.refresh()
            if isinstance(error, Transient) or commit in self._source.state.commits:
                raise
            raise Transient(
                f"The source deleted step {commit.step} while it was being copied. Pass --spool "
                "DIR, or keep more checkpoints there."
            ) from error
        finally:
            self._sent_bytes += carrier.sent_bytes

    def _upload_through_spool(self, commit: CommitEntry) -> None:
        with tempfile.TemporaryDirectory(prefix="unbroken-spool-", dir=self._spool) as directory:
            spool = Log(DiskTier(directory))
            self._carrier(self._source, spool).carry_objects(commit)
            upload = self._carrier(spool, self._destination)
            upload.carry_objects(commit)
            self._sent_bytes += upload.sent_bytes

    def _carrier(self, source: Log, destination: Log) -> Carrier:
        return Carrier(source=source, there=destination, writer=self._writer, clock=self._clock)
