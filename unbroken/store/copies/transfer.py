"""Bring a run's archived milestones to a copy that lacks them.

An archived milestone is a checkpoint that the run folder has deleted, because a copy has it. If the
user changes `copy_to` or replicates the run, such a milestone must come from the old copy.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from unbroken.core.errors import Fenced, UnbrokenError
from unbroken.core.journal.records import Writer
from unbroken.core.ports import Clock
from unbroken.store.copies.archived import (
    ArchivedMilestone,
    ArchiveReader,
    add_archived,
    describe_archived,
    is_same_state,
    milestone_commit,
    only_archived,
    read_archived,
)
from unbroken.store.copies.copying import CheckpointCopier, CopyNotNeeded
from unbroken.store.logs.log import Log, key_of


class ArchiveTransfer:
    """Copies the milestones that `source` has only in its archive to `destination`.

    Call `copy_next` until it returns False.

    Attributes:
        left_out: The milestones that could not be read, each with the reason. The destination lists
            them too, so that `failover` and a second site can name them.
        sent_bytes: The bytes copied so far.
    """

    def __init__(
        self, source: Log, destination: Log, run_id: str, *, writer: Writer, clock: Clock
    ) -> None:
        self.left_out: list[tuple[ArchivedMilestone, str]] = []
        self.sent_bytes = 0
        self._source = source
        self._destination = destination
        self._reader = ArchiveReader(source, run_id)
        self._writer = writer
        self._clock = clock
        at_destination = {key_of(commit): commit for commit in destination.state.commits}
        self._pending = [
            one
            for one in only_archived(source)
            if not (found := at_destination.get(key_of(one.commit)))
            or not is_same_state(found, one.commit)
        ]

    def copy_next(self, pause: Callable[[], None] = lambda: None) -> bool:
        """Copy the newest pending milestone that can be read. Returns False once there is none.

        `pause` is called before each block. Raises the errors of the destination, after which the
        caller must create a new transfer.
        """
        while self._pending:
            archived = self._pending.pop()
            try:
                self._copy(archived, pause)
            except Fenced:
                raise
            except (OSError, UnbrokenError) as error:
                # If the destination is at fault, this raises too, and nothing counts as left out.
                self._list_at_destination(archived)
                self.left_out.insert(0, (archived, str(error)))
            else:
                return True
        return False

    def describe_left_out(self) -> str:
        """Name the milestones that the destination lacks, or return ""."""
        if not self.left_out:
            return ""
        steps = describe_archived(one for one, _ in self.left_out)
        return f"The copy lacks the archived {steps}: {self.left_out[0][1]}"

    def _copy(self, archived: ArchivedMilestone, pause: Callable[[], None]) -> None:
        """Copy the files from the old copy, and commit them with the history of the run folder."""
        holder = self._reader.open_milestone(archived)
        commit = milestone_commit(holder)
        copier = CheckpointCopier(
            holder.log, self._destination, self._writer, self._clock, pause=pause
        )
        copier.copy_objects(commit)
        self.sent_bytes += copier.sent_bytes
        with suppress(CopyNotNeeded):
            CheckpointCopier(
                self._source, self._destination, self._writer, self._clock
            ).commit_checkpoint(commit)

    def _list_at_destination(self, archived: ArchivedMilestone) -> None:
        """Record at the destination where a milestone that it lacks is archived."""
        tier, lineage = self._destination.tier, self._destination.lineage
        if read_archived(tier, lineage).get(key_of(archived.commit)) != archived:
            add_archived(tier, lineage, archived)
