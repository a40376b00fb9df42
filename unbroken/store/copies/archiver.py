"""Make a run's copy the cold tier of its milestones.

Each milestone goes through these stages, and a kill between any two loses nothing:

    copied -> read back -> listed in the folder -> released to retention -> quantised, on request

A released milestone may stay in the folder for hours. So retention asks `Released.confirm` just
before it goes, which opens the copy once more as a new reader would.

The next stage follows from the two logs and the list, so a restarted agent goes on. Quantisation
happens in the copy, so it never touches a checkpoint that the job could resume from.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress

from unbroken.core.errors import Damaged, Fenced
from unbroken.core.journal.records import CommitEntry, Keep, Writer
from unbroken.core.ports import Clock, SystemNonces
from unbroken.store.commits.quantise import Quantiser, Rules, choose
from unbroken.store.copies.archived import Archived, ArchiveReader, add_archived, read_archived
from unbroken.store.copies.copying import Carrier, fault_of_pack
from unbroken.store.logs.holds import Holds
from unbroken.store.logs.log import Key, Log, key_of, newest_generation, visible
from unbroken.store.packs.manifests import load_manifests
from unbroken.store.repository import Repository

CONFIRM_S = 5.0
"""The time for each request of `Released.confirm`. The next checkpoint's write waits for it."""


class Released:
    """The milestones that retention may withdraw from the folder. Threads share one.

    Attributes:
        entries: Those that the archiver has read back and listed. It replaces the whole mapping.
        doubted: Those that have failed `confirm` since. The archiver reads them back again.
    """

    def __init__(self) -> None:
        self.entries: Mapping[Key, Archived] = {}
        self.doubted: set[Key] = set()

    def confirm(self, repository: Repository, keep: Keep) -> frozenset[Key]:
        """Return the milestones that would leave the folder now, and that their copy restores."""
        entries = {key: one for key, one in self.entries.items() if key not in self.doubted}
        leaving = repository.unneeded_milestones(keep, entries) if entries else []
        if not leaving:
            return frozenset()
        reader = ArchiveReader(repository.log, repository.facts.run_id, 0, CONFIRM_S)
        confirmed = frozenset(key for key in leaving if not reader.why_unreadable(entries[key]))
        self.doubted.update(key for key in leaving if key not in confirmed)
        return confirmed


class Archiver:
    """Archives the milestones of one lineage. Call it in the thread that writes the copy.

    Args:
        source, there: The logs of the folder and of its copy.
        holds: Those of the copy's retention, which deletes what quantisation has replaced.
        released: Gets each milestone that the folder need not keep.
    """

    def __init__(
        self,
        source: Log,
        there: Log,
        url: str,
        holds: Holds,
        released: Released,
        *,
        writer: Writer,
        clock: Clock,
    ) -> None:
        self._source = source
        self._there = there
        self._url = url
        self._holds = holds
        self._released = released
        self._writer = writer
        self._clock = clock
        self._listed = read_archived(source.tier, source.lineage)
        self._sound_packs: set[str] = set()

    def advance(
        self, rules: Rules | None, pause: Callable[[], None], left_out: set[Key]
    ) -> CommitEntry | None:
        """Take one milestone to its next stage, and return it. Returns None if none has any.

        Args:
            rules: How old milestones are quantised, or None to keep them exact.
            pause: Called between two packs or tensors. It may copy a newer checkpoint, or raise.
            left_out: Milestones that are damaged beyond repair. One that turns out so is added.

        Raises:
            Damaged: That has happened. The folder keeps the milestone, if it still has it.
        """
        milestones = [one for one in self._milestones() if key_of(one) not in left_out]
        unlisted = (one for one in milestones if not self._is_listed(one))
        fates = () if rules is None else choose(self._there.state, rules, {})
        old = (fate.commit for fate in fates if fate.goes and fate.commit in milestones)
        try:
            if (commit := next(unlisted, None)) is not None:
                self._list(commit, pause)
            elif rules is not None and (commit := next(old, None)) is not None:
                self._quantise(commit, rules, pause)
        except Damaged:
            assert commit is not None
            left_out.add(key_of(commit))
            raise
        finally:
            listed = filter(self._is_listed, self._milestones())
            self._released.entries = {key_of(one): self._entry(one) for one in listed}
        return commit

    def _milestones(self) -> list[CommitEntry]:
        return [commit for commit in visible(self._there.state, lossy=True) if commit.milestone]

    def _entry(self, commit: CommitEntry) -> Archived:
        return Archived(self._url, commit)

    def _is_listed(self, commit: CommitEntry) -> bool:
        key = key_of(commit)
        return self._listed.get(key) == self._entry(commit) and key not in self._released.doubted

    def _list(self, commit: CommitEntry, pause: Callable[[], None]) -> None:
        key = key_of(commit)
        if key in self._released.doubted:
            self._sound_packs.clear()
        is_here = key in map(key_of, self._source.state.commits)
        if is_here and not self._is_sound(commit, pause):
            self._sound_packs.clear()
            Carrier(
                self._source, self._there, self._writer, self._clock, is_back=True, pause=pause
            ).carry_objects(commit)
            if not self._is_sound(commit, pause):
                raise Damaged(f"step {commit.step}", f"does not read back from {self._url}")
        if self._listed.get(key) != self._entry(commit):
            add_archived(self._source.tier, self._source.lineage, self._entry(commit))
        self._listed[key] = self._entry(commit)
        self._released.doubted.discard(key)

    def _is_sound(self, commit: CommitEntry, pause: Callable[[], None]) -> bool:
        """Read the milestone back. Packs that it shares with an earlier one are read once."""
        try:
            manifests = load_manifests(self._there.tier, commit)
        except Damaged:
            return False
        packs = {chunk.pack for manifest in manifests for chunk in manifest.chunks}
        for pack in sorted(packs - self._sound_packs):
            pause()
            if fault_of_pack(self._there.tier, pack, manifests):
                return False
            self._sound_packs.add(pack)
        return True

    def _quantise(self, commit: CommitEntry, rules: Rules, pause: Callable[[], None]) -> None:
        generation = newest_generation(self._there.state)
        assert generation is not None
        quantiser = Quantiser(
            self._there.tier,
            self._there,
            self._holds,
            generation,
            rules=rules,
            writer=self._writer,
            clock=self._clock,
            nonces=SystemNonces(),
            pause=pause,
        )
        # The job has restarted meanwhile, so the next call begins again. If another job has taken
        # the copy over, the next look at it says so.
        with suppress(Fenced):
            quantiser.run(commit)
