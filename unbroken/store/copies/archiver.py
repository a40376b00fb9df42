"""Archive milestones in the run's copy, so that the run folder can delete its own files of them.

A milestone is a checkpoint that is kept for good. Each goes through these stages, and a kill
between any two loses nothing:

    copied -> read back -> listed in the folder -> removable there -> quantised, on request

The folder's *list* is the file `.archive/LINEAGE.jsonl`, which says which copy has each milestone
(see `archived`). To *quantise* a milestone is to replace it by a smaller form of lower precision.

A removable milestone may stay in the folder for hours. So the folder calls
`RemovableMilestones.confirm` just before the deletion, which opens the copy once more.

The next stage follows from the two logs and the list, so a restarted process goes on. Quantisation
happens in the copy, so it never touches a checkpoint from which the job could resume.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress

from unbroken.core.errors import Damaged, Fenced
from unbroken.core.journal.records import CommitEntry, Keep, Writer
from unbroken.core.ports import Clock, SystemNonces
from unbroken.store.commits.quantise import Quantiser, Rules, choose
from unbroken.store.copies.archived import (
    ArchivedMilestone,
    ArchiveReader,
    add_archived,
    read_archived,
)
from unbroken.store.copies.copying import CheckpointCopier, find_pack_damage
from unbroken.store.copies.identity import is_recorded_copy
from unbroken.store.logs.holds import Holds
from unbroken.store.logs.log import Key, Log, key_of, newest_generation, visible
from unbroken.store.packs.manifests import load_manifests
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at

CONFIRM_S = 5.0
"""The timeout of each request in `confirm`. It is short, because the next checkpoint waits."""


class RemovableMilestones:
    """The milestones that the run folder may delete, because the copy has them.

    The thread that writes the copy and the thread that deletes checkpoints share one instance.

    Attributes:
        entries: The milestones that the archiver has read back and listed. The archiver replaces
            the whole mapping, and never changes it in place.
        unconfirmed: The milestones that have failed `confirm` since. The archiver reads them back
            again.
    """

    def __init__(self) -> None:
        self.entries: Mapping[Key, ArchivedMilestone] = {}
        self.unconfirmed: set[Key] = set()

    def confirm(self, repository: Repository, keep: Keep) -> frozenset[Key]:
        """Return the milestones that the folder may delete now. Call right before the deletion.

        Those are the entries that the retention rule `keep` does not need, and that can still be
        read from the copy whose identity the folder has recorded.
        """
        entries = {key: one for key, one in self.entries.items() if key not in self.unconfirmed}
        leaving = repository.unneeded_milestones(keep, entries) if entries else []
        if not leaving:
            return frozenset()
        reader = ArchiveReader(
            repository.log, repository.facts.run_id, retry_s=0, timeout_s=CONFIRM_S
        )
        recorded_urls = {
            url
            for url in {entries[key].url for key in leaving}
            if is_recorded_copy(repository.tier, tier_at(url, 0, CONFIRM_S), url)
        }
        confirmed = frozenset(
            key
            for key in leaving
            if entries[key].url in recorded_urls and not reader.why_unreadable(entries[key])
        )
        self.unconfirmed.update(key for key in leaving if key not in confirmed)
        return confirmed


class Archiver:
    """Takes the milestones of one copy through their stages. Use it in the thread that copies.

    Args:
        source, destination: The logs of the folder and of its copy.
        url: The copy's URL, for the folder's list.
        holds: `CopyRetention.holds` of the copy, which deletes what quantisation has replaced.
        removable: Gets each milestone that the folder need not keep.
    """

    def __init__(
        self,
        source: Log,
        destination: Log,
        url: str,
        holds: Holds,
        removable: RemovableMilestones,
        *,
        writer: Writer,
        clock: Clock,
    ) -> None:
        self._source = source
        self._destination = destination
        self._url = url
        self._holds = holds
        self._removable = removable
        self._writer = writer
        self._clock = clock
        self._listed = read_archived(source.tier, source.lineage)
        self._verified_packs: set[str] = set()

    def advance(
        self, rules: Rules | None, pause: Callable[[], None], left_out: set[Key]
    ) -> CommitEntry | None:
        """Take one milestone to its next stage, and return it. Returns None if no work is left.

        Args:
            rules: How old milestones are quantised, or None to keep them exact.
            pause: Called between two packs or tensors. It may copy a newer checkpoint, or raise.
            left_out: The milestones to skip, because they are damaged beyond repair.

        Raises:
            Damaged: A milestone is damaged beyond repair, and has been added to `left_out`. The
                folder keeps the milestone, if it still has it.
        """
        milestones = [one for one in self._milestones() if key_of(one) not in left_out]
        unlisted = (one for one in milestones if not self._is_listed(one))
        # `choose` gives each checkpoint a `Fate`, whose `goes` means that it is to be quantised.
        fates = () if rules is None else choose(self._destination.state, rules, bases={})
        to_quantise = (fate.commit for fate in fates if fate.goes and fate.commit in milestones)
        try:
            if (commit := next(unlisted, None)) is not None:
                self._verify_and_list(commit, pause)
            elif rules is not None and (commit := next(to_quantise, None)) is not None:
                self._quantise(commit, rules, pause)
        except Damaged:
            assert commit is not None
            left_out.add(key_of(commit))
            raise
        finally:
            listed = filter(self._is_listed, self._milestones())
            self._removable.entries = {key_of(one): self._entry(one) for one in listed}
        return commit

    def _milestones(self) -> list[CommitEntry]:
        return [
            commit for commit in visible(self._destination.state, lossy=True) if commit.milestone
        ]

    def _entry(self, commit: CommitEntry) -> ArchivedMilestone:
        return ArchivedMilestone(self._url, commit)

    def _is_listed(self, commit: CommitEntry) -> bool:
        key = key_of(commit)
        return (
            self._listed.get(key) == self._entry(commit) and key not in self._removable.unconfirmed
        )

    def _verify_and_list(self, commit: CommitEntry, pause: Callable[[], None]) -> None:
        """Read a milestone back from the copy, repair it there if needed, and list it in the
        folder.
        """
        key = key_of(commit)
        # The copy has lost something since it was read back, so no earlier result holds.
        if key in self._removable.unconfirmed:
            self._verified_packs.clear()
        is_in_folder = key in map(key_of, self._source.state.commits)
        # If the copy's files are bad, upload them again. `is_restore` makes the copier replace
        # them. A milestone that has left the folder is only listed: the folder has no files of it
        # to delete, and none to repair it with.
        if is_in_folder and not self._reads_back(commit, pause):
            self._verified_packs.clear()
            CheckpointCopier(
                self._source,
                self._destination,
                self._writer,
                self._clock,
                is_restore=True,
                pause=pause,
            ).copy_objects(commit)
            if not self._reads_back(commit, pause):
                raise Damaged(f"step {commit.step}", f"does not read back from {self._url}")
        if self._listed.get(key) != self._entry(commit):
            add_archived(self._source.tier, self._source.lineage, self._entry(commit))
        self._listed[key] = self._entry(commit)
        self._removable.unconfirmed.discard(key)

    def _reads_back(self, commit: CommitEntry, pause: Callable[[], None]) -> bool:
        """Return True if the copy's milestone is intact. A shared pack is read only once."""
        try:
            manifests = load_manifests(self._destination.tier, commit)
        except Damaged:
            return False
        packs = {chunk.pack for manifest in manifests for chunk in manifest.chunks}
        for pack in sorted(packs - self._verified_packs):
            pause()
            if find_pack_damage(self._destination.tier, pack, manifests):
                return False
            self._verified_packs.add(pack)
        return True

    def _quantise(self, commit: CommitEntry, rules: Rules, pause: Callable[[], None]) -> None:
        """Replace a milestone in the copy by its smaller, lossy form."""
        generation = newest_generation(self._destination.state)
        assert generation is not None
        quantiser = Quantiser(
            self._destination,
            self._holds,
            generation,
            writer=self._writer,
            clock=self._clock,
            nonces=SystemNonces(),
        )
        # Fenced means that the job has restarted meanwhile, and the next call begins again. If
        # another job has taken the copy over instead, the next `CopyWriter.due` says so.
        with suppress(Fenced):
            quantiser.run(commit, rules, pause)
