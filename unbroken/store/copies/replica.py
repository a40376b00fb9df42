"""Replicate a run to a second site from outside the training job, for `unbroken replicate`.

The source is only read, so its job may be running. That job may delete a checkpoint while it is
being copied, and may roll back. This module copes with both.
"""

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
from unbroken.store.copies.copying import (
    CheckpointCopier,
    CopyInterval,
    CopyNotNeeded,
    CopyRetention,
    next_to_copy,
)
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
    """Copies the newest checkpoint and all milestones of a run, or of one of its branches.

    Call `sync` to copy once, or iterate over `follow` to keep copying.

    Args:
        source, destination: The logs of the run and of its copy.
        keep: How many checkpoints the destination keeps besides milestones. None keeps all.
        spool: A local directory that holds each checkpoint during its upload. Use it if the source
            deletes checkpoints faster than they are uploaded, which this process cannot prevent.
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
        self._retention = CopyRetention(destination)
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
        """Do the work of `sync`, but keep the destination's lease."""
        # Somebody has emptied or replaced the destination since its log was read.
        if not self._destination.is_there():
            self._release()
            self._destination = Log.open(self._destination.tier, self._destination.lineage)
            self._retention = CopyRetention(self._destination)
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
            self._copier(source, destination).copy_run_facts()
            self._claim()
        self._copy_rollback_base()
        self._copier(source, destination).copy_generations()
        with suppress(CopyNotNeeded):
            while commit := next_to_copy(source.state, destination.state, CopyInterval()):
                self._copy(source, commit)
        # Look at the archive in the first round, after a failure, and whenever something was
        # copied.
        if self._left_out is None or destination.head != head:
            self._copy_archive()
        if self._keep is not None and destination.head != head:
            self._retention.delete_old_checkpoints(
                self._keep, newest_number(source.state), writer=self._writer, clock=self._clock
            )
        source.refresh()
        return self.lag()

    def follow(self, interval_s: float) -> Iterator[Lag]:
        """Copy repeatedly, and yield the lag after each attempt. Waits `interval_s` when idle.

        Outages and corrupt checkpoints are retried. Raises Fenced or Refused as `sync` does.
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
        """Copy the milestones that the source has only in its own archive."""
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
        """Keep the destination usable when the source has rolled back past every copied checkpoint.

        For example, the destination has only step 30, and the source has gone back to step 20. The
        source's new generation would hide step 30 there, so step 20 is copied first.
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
        # A view of the source without its new generations, so that they are not copied yet.
        before = copy.copy(self._source)
        before.state = replace(before.state, generations=state.generations)
        self._copy(before, older[-1])

    def _copy(self, source: Log, commit: CommitEntry) -> None:
        """Copy one checkpoint. Raises Transient if the source deletes it meanwhile."""
        copier = self._copier(source, self._destination)
        objects = {ref.path for ref in commit.manifests}
        try:
            objects |= {
                chunk.pack
                for manifest in load_manifests(source.tier, commit)
                for chunk in manifest.chunks
            }
            if self._spool is None:
                copier.copy_checkpoint(commit)
            else:
                self._upload_through_spool(commit)
                copier.commit_checkpoint(commit)
        except (Damaged, FileNotFoundError, StoreError) as error:
            self._retention.holds.doomed |= objects  # deleted unless a checkpoint needs them
            self._source.refresh()
            if isinstance(error, Transient) or commit in self._source.state.commits:
                raise
            raise Transient(
                f"The source deleted step {commit.step} while it was being copied. Pass --spool "
                "DIR, or keep more checkpoints there."
            ) from error
        finally:
            self._sent_bytes += copier.sent_bytes

    def _upload_through_spool(self, commit: CommitEntry) -> None:
        """Copy a checkpoint's files to local disk first, and from there to the destination."""
        with tempfile.TemporaryDirectory(prefix="unbroken-spool-", dir=self._spool) as directory:
            spool = Log(DiskTier(directory))
            self._copier(self._source, spool).copy_objects(commit)
            upload = self._copier(spool, self._destination)
            upload.copy_objects(commit)
            self._sent_bytes += upload.sent_bytes

    def _copier(self, source: Log, destination: Log) -> CheckpointCopier:
        return CheckpointCopier(
            source=source, destination=destination, writer=self._writer, clock=self._clock
        )
