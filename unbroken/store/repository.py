"""Write, commit, read and delete the checkpoints of one lineage of a run.

A lineage has one committing process and any number of readers. That process calls `open_generation`
at each start. For each checkpoint, every node then calls `write`, and the committer calls
`publish`. `collect` deletes old checkpoints. `store/__init__.py` has the terms.

The write order is packs, manifest, journal, log entry (I1), and only the entry makes a checkpoint
visible. The log is the source of truth. A Repository is thread-safe. Call `refresh` to see entries
added by other processes.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from unbroken.core.errors import Damaged, Fenced, ForeignFolder, NoCheckpoint, Permanent, Transient
from unbroken.core.journal.records import (
    CheckpointIndex,
    CommitEntry,
    CondemnEntry,
    Generation,
    GenerationEntry,
    Keep,
    LogState,
    Manifest,
    ManifestRef,
    RunFacts,
    StoredPiece,
    Writer,
)
from unbroken.core.ports import Buffer, Clock, Nonces, SystemNonces, Tier
from unbroken.store import paths
from unbroken.store.commits.audit import VerifyReport, verify
from unbroken.store.commits.catalog import Catalog, condemned_objects, manifests_of
from unbroken.store.commits.collect import Collector, Removal, spare, withdrawn
from unbroken.store.commits.history import History
from unbroken.store.commits.lineages import OtherLineages, require_lineage
from unbroken.store.commits.logged import LoggedValues
from unbroken.store.commits.retention import Values, without_milestones
from unbroken.store.commits.writing import ShareWriter
from unbroken.store.logs.fence import (
    Base,
    Share,
    check_base,
    check_basis,
    check_borrowed,
    check_collector,
    check_writer,
)
from unbroken.store.logs.holds import Hold, Holds
from unbroken.store.logs.journal import durable_head
from unbroken.store.logs.log import Key, Log, key_of, newest_generation, newest_number, visible
from unbroken.store.packs.deltas import Encoder, Encoding, Remembered
from unbroken.store.packs.index import pack_ends
from unbroken.store.packs.layout import Look
from unbroken.store.packs.loading import read_pieces
from unbroken.store.packs.manifests import check_cut, commit_entry, load_manifest, load_manifests
from unbroken.store.packs.packs import Origin
from unbroken.store.packs.parts import AnyPart, Part
from unbroken.store.sealed import read_sealed, seal
from unbroken.store.tiers.traits import sizes_in, traits_of

__all__ = ["Part", "Repository", "VerifyReport"]

_RESTORE_FACTS = (
    "restore this one file from a copy of the run; it never changes after the run is created"
)

LIST_EVERY = 100
"""A generation's first collection lists the folder for leftovers.

So does every hundredth, because a suspended older writer may wake up and add files later.
"""

_MANY = 8
"""With at least this many manifests from other processes, a commit checks their objects through a
listing.
"""


@contextmanager
def naming(root: str, lacking: str = "") -> Iterator[None]:
    """Add the folder's name to errors about it, and `lacking` to NoCheckpoint."""
    try:
        yield
    except Damaged as error:
        # Other objects keep their relative path, which is what `verify` and `repair` print.
        if error.path != paths.RUN:
            raise
        remedy = f": {_RESTORE_FACTS}" if error.needs_remedy else ""
        raise type(error)(f"{root}/{error.path}", error.reason + remedy) from error
    except (NoCheckpoint, ForeignFolder) as error:
        more = f" ({lacking})" if lacking and isinstance(error, NoCheckpoint) else ""
        raise type(error)(f"{root}: {error}{more}") from error


class _AlreadyCommitted(Exception):
    """The log holds this commit."""

    def __init__(self, commit: CommitEntry) -> None:
        super().__init__()
        self.commit = commit


class Repository:
    """The checkpoints of one lineage on one tier. Get one from `create` or `open`."""

    def __init__(self, tier: Tier, facts: RunFacts, log: Log, nonces: Nonces | None = None) -> None:
        self.tier = tier
        self.facts = facts
        self.log = log
        self.lineage = log.lineage
        self._catalog = Catalog(tier)
        self.holds = Holds()
        self.history = History(tier, self._catalog, facts.created)
        self._lock = threading.RLock()
        self._others = OtherLineages(tier, log.lineage)
        self._writing = ShareWriter(tier, nonces or SystemNonces(), self.holds, self._lock)
        # The generation that this object has opened, and the newest one that its caller has seen.
        self._opened: int | None = None
        self._basis = newest_number(log.state)
        # The commits that were condemned before the last commit here, and so may be deleted.
        self._out_of_grace: set[Key] = set()
        self._logged: LoggedValues | None = None
        self._last: Share | None = None
        self._removals: Counter[int] = Counter()  # by generation

    @staticmethod
    def exists(tier: Tier) -> bool:
        """Return True if the tier holds a run, and False if it is empty.

        Raises ForeignFolder, or Damaged if run.json is missing.
        """
        # A listing walks the whole folder, so look for run.json first.
        with suppress(FileNotFoundError, Permanent):
            tier.size(paths.RUN)
            return True
        found = [path for path in tier.list("") if not path.startswith(".")]
        if paths.RUN in found:
            return True
        if any(map(paths.is_ours, found)):
            raise Damaged(
                paths.RUN,
                "missing, though the folder contains checkpoints: restore it from a copy",
                needs_remedy=False,
            )
        others = [path for path in found if path != paths.WRITER and not path.endswith(".log")]
        if others and (native := [path for path in others if path.endswith(".distcp")]):
            raise ForeignFolder(
                f"holds checkpoints of torch's own writer, such as {native[0]!r}, but no run. To "
                "continue that job, load its newest checkpoint once with torch's reader, and save "
                "to an empty folder"
            )
        if others:
            raise ForeignFolder(
                f"holds {len(others)} files such as {others[0]!r} but no run: choose a run's "
                "folder, or for a new run an empty one"
            )
        return False

    @classmethod
    def create(
        cls, tier: Tier, facts: RunFacts, lineage: str = "main", nonces: Nonces | None = None
    ) -> Repository:
        """Create a run in an empty location.

        Raises ForeignFolder, or Fenced if a run already exists there.
        """
        try:
            if not cls.exists(tier):
                tier.create(paths.RUN, [seal("run", facts)])
                return cls(tier, facts, Log.open(tier, lineage), nonces)
        except FileExistsError:
            pass
        raise Fenced(f"{paths.RUN}: a run is here already: open it, or choose another folder")

    @classmethod
    def open(cls, tier: Tier, lineage: str = "main", nonces: Nonces | None = None) -> Repository:
        """Read a run's metadata and one lineage's log.

        Raises NoCheckpoint if there is no run, ForeignFolder, NewerFormat or Damaged.
        """
        try:
            facts, _ = read_sealed(tier, paths.RUN, "run", RunFacts)
        except FileNotFoundError:
            cls.exists(tier)
            raise NoCheckpoint("no run here: the folder is missing or empty") from None
        log = Log.open(tier, lineage)
        require_lineage(log)
        return cls(tier, facts, log, nonces)

    def refresh(self) -> None:
        """Read new log entries and acknowledge the newest generation."""
        with self._lock:
            self.log.refresh()
            self._basis = newest_number(self.log.state)

    def is_there(self) -> bool:
        """Return False if the folder was replaced or reverted to an earlier copy since its log was
        read.
        """
        with self._lock:
            return self.log.is_there()

    def visible(self, *, lossy: bool = False) -> tuple[CommitEntry, ...]:
        """Return the usable checkpoints in step order.

        Quantised ones are included only with `lossy`.
        """
        return visible(self.log.state, lossy=lossy)

    def manifests(self, commit: CommitEntry) -> list[Manifest]:
        """The commit's manifests, verified. Raises Damaged naming the file."""
        manifests = load_manifests(self.tier, commit)
        self._remember(
            commit,
            {ref.path: manifest for ref, manifest in zip(commit.manifests, manifests, strict=True)},
        )
        return manifests

    def read_pieces(
        self, manifest: Manifest, wanted: Iterable[StoredPiece]
    ) -> Iterator[tuple[StoredPiece, Buffer]]:
        """Yield pieces with their verified bytes, in the order of their chunks."""
        return read_pieces(self.tier, manifest, wanted)

    def write(
        self,
        *,
        step: int,
        generation: int,
        nonce: str,
        node: int,
        world_size: int,
        logical: Sequence[AnyPart],
        per_rank: Mapping[int, Sequence[AnyPart]],
        look: Look | None = None,
        encoding: Encoding | None = None,
        remembered: Remembered | None = None,
        partial: bool = False,
        fine: bool = False,
        pace: Callable[[], None] | None = None,
    ) -> tuple[Manifest, ManifestRef]:
        """Durably write one node's new chunks and its manifest, without making them visible.

        Chunks of visible commits are reused. A failed write removes its files.

        Args:
            generation, nonce: The number and the random name of the snapshot's generation.
            logical, per_rank: The pieces of the whole job, and each rank's own, with their bytes.
            look: Inspects the bytes of logical pieces, for example for a NaN.
            encoding: Compress new chunks, or store them as deltas from the previous checkpoint.
            remembered: That checkpoint's bytes in memory, which save reading it from storage.
            partial: `logical` is only this node's part of the state.
            fine: Cut small chunks for readers on another mesh, and store half-precision copies of
                float32 weights in full.
            pace: Called before each chunk is written. It may wait or raise.

        Raises:
            StoreError: Writing failed. The OS error is its cause.
            Unsound: `look` found a fault in a logical piece.
        """
        whose = Share(step, generation, nonce, node, world_size)
        with self._lock:
            is_first_try = whose != self._last
            self._last = whose
            # If another process opened the generation, the commit checks the reused packs'
            # sizes, so the cached sizes will do here, unless the share is being written again.
            is_checked_at_commit = (
                is_first_try and self._opened is None and traits_of(self.tier).listed_sizes
            )
            index = self._catalog.index(
                self.log.state,
                self._condemned_elsewhere,
                node,
                is_looked_at_later=is_checked_at_commit,
            )
            hold = Hold(step, generation, borrowed=set(index.commits), pace=pace)
            base = (
                next((c for c in reversed(self.visible()) if c.step < step), None)
                if encoding is not None
                else None
            )
            hold.borrowed |= {key_of(base)} if base is not None else set()
            self.holds.begin(hold)
        # A repeated share uses no base, because the committer may have found the base's packs
        # missing.
        if partial and not is_first_try:
            base = None
        try:
            encoder = None if encoding is None else self._encoder(encoding, base, remembered, node)
        except BaseException:
            with self._lock:
                self.holds.end(hold, None)
            raise
        origin = self._origin(generation, nonce)
        try:
            written = self._writing.write(
                whose,
                logical,
                per_rank,
                index=index,
                hold=hold,
                origin=origin,
                look=look,
                encoder=encoder,
                partial=partial,
                fine=fine,
            )
        finally:
            if partial and self._opened is None:
                self._hand_over()
        with self._lock:
            self._catalog.wrote(written[1].path, written[0])
        return written

    def write_index(
        self, whose: Share, index: CheckpointIndex, parts: Sequence[Part]
    ) -> ManifestRef:
        """Durably write the last manifest of a checkpoint, which holds its index and `parts`."""
        hold = Hold(whose.step, whose.generation)
        origin = self._origin(whose.generation, whose.nonce)
        with self._lock:
            self.holds.begin(hold)
        return self._writing.write(
            whose, parts, {}, index=None, hold=hold, origin=origin, partial=True, summary=index
        )[1]

    def abandon(self, manifest: ManifestRef, packs: Iterable[str]) -> None:
        """Give up a share that another process wrote and that will not be committed.

        After the next commit, garbage collection deletes its manifest and its unneeded packs.
        """
        with self._lock:
            if self.holds.of(manifest.path) is None:
                self.holds.abandon([manifest.path, *packs])

    def derive(
        self, base: Manifest, changed: Sequence[Part], generation: Generation
    ) -> tuple[Manifest, ManifestRef]:
        """Write a new branch's first share: the parent's manifest `base`, with the `changed` pieces
        replaced. Only those pieces are stored again, and the share is not committed.

        The caller must protect the referenced chunks from deletion.
        """
        hold = Hold(base.step, generation.number)
        with self._lock:
            self.holds.begin(hold)
        return self._writing.derive(
            base, changed, generation, hold, self._origin(generation.number, generation.nonce)
        )

    def commit(
        self,
        *,
        manifests: Sequence[tuple[Manifest, ManifestRef]],
        milestone: bool,
        early: bool = False,
        journal_head: str,
        journal_lines: int,
        writer: Writer,
        clock: Clock,
    ) -> CommitEntry:
        """Build and publish the commit of manifests that are loaded here, as for a new branch.

        Raises Damaged unless they form a consistent cut.
        """
        root = check_cut([manifest for manifest, _ in manifests])
        first = manifests[0][0]
        entry = commit_entry(
            manifests,
            root,
            milestone=milestone,
            journal_head=journal_head,
            journal_lines=journal_lines,
            time=clock.utc(),
        )
        if early:
            entry = replace(entry, early=True)
        whose = Share(first.step, first.generation, first.nonce, first.node, first.world_size)
        commit = self.publish(
            entry,
            whose,
            {ref: pack_ends([manifest]) for manifest, ref in manifests},
            writer=writer,
            clock=clock,
        )
        self._remember(commit, {ref.path: manifest for manifest, ref in manifests})
        return commit

    def publish(
        self,
        entry: CommitEntry,
        whose: Share,
        packs: Mapping[ManifestRef, Mapping[str, int]],
        *,
        writer: Writer,
        clock: Clock,
    ) -> CommitEntry:
        """Durably append a commit to the log.

        If its step and generation are committed already, return that commit, unless `entry` makes
        it a milestone.

        `packs` gives the packs of each manifest with their minimum sizes.

        Raises:
            Fenced: The generation may no longer write.
            Transient: Reused chunks were withdrawn meanwhile. Write the snapshot again.
        """

        def make(state: LogState) -> CommitEntry:
            check_writer(state, whose, self._opened)
            there = next((c for c in state.commits if key_of(c) == key_of(entry)), None)
            if there is not None and (there.milestone or not entry.milestone):
                raise _AlreadyCommitted(there)
            check_borrowed(state, entry.step, borrowed)
            return entry

        with self._lock:
            paths_ = [ref.path for ref in packs]
            there = _listed(self.tier, self.log.state, self.holds, paths_)
            elsewhere = set() if all(map(self.holds.of, paths_)) else self._condemned_elsewhere()
            borrowed = {
                key
                for ref, ends in packs.items()
                for key in self._borrowed(whose, ref, ends, elsewhere, there)
            }
            try:
                self.log.propose(make, writer=writer, clock=clock)
            except _AlreadyCommitted as e:
                return e.commit
            self.holds.committed(entry)
            self._out_of_grace = {key_of(c) for c in self.log.state.condemned}
        return entry

    def open_generation(
        self,
        *,
        base_step: int,
        base_root: str,
        source: str,
        nonce: str,
        world_size: int,
        writer: Writer,
        clock: Clock,
    ) -> Generation:
        """Open the next generation on a base ("fresh", "memory", "disk" or "branch"), and fence all
        older writers.

        The entry records the durable end of the previous journal, so sync that first. Raises
        Transient if the base is no longer usable; read `visible` and choose again.
        """
        with self._lock:
            lowest = first_unused_generation(self.tier, self.lineage)
            base, seen = Base(source, base_step, base_root), self.visible()

            def make(state: LogState) -> GenerationEntry:
                basis = self._basis
                self._basis = newest_number(state)
                check_base(state, base, basis, seen)
                newest = newest_generation(state)
                has_parent = newest is not None and source not in ("fresh", "branch")
                generation = Generation(
                    number=max(newest_number(state) + 1, lowest),
                    parent=newest.number if newest is not None and has_parent else None,
                    base_step=base_step,
                    nonce=nonce,
                    world_size=world_size,
                )
                head = (
                    ""
                    if newest is None
                    else durable_head(self.tier, self.lineage, newest.number, newest.nonce)
                )
                return GenerationEntry(
                    generation=generation, base_root=base_root, source=source, parent_head=head
                )

            entry = self.log.propose(make, writer=writer, clock=clock).entry
            assert isinstance(entry, GenerationEntry)
            self._opened = self._basis = entry.generation.number
            return entry.generation

    def condemn(
        self,
        step: int,
        generation: int,
        objects: Iterable[str],
        reason: str,
        *,
        writer: Writer,
        clock: Clock,
    ) -> None:
        """Mark a commit as damaged, and name its bad objects, whose chunks are never reused.

        Raises Fenced.
        """
        entry = CondemnEntry(
            step=step, generation=generation, objects=tuple(sorted(set(objects))), reason=reason
        )

        def check(state: LogState) -> None:
            check_basis(state, self._basis, f"step {step} is not condemned")

        with self._lock:
            self.log.append(entry, writer=writer, clock=clock, check=check)

    def collect(
        self,
        keep: Keep,
        *,
        writer: Writer,
        clock: Clock,
        later: Callable[[Callable[[], list[str]]], None] | None = None,
    ) -> list[str]:
        """Apply retention, delete leftovers and return the deleted paths.

        Expired checkpoints are withdrawn on return. If given, `later` receives the function that
        deletes their files. Raises as `withdraw` does.
        """
        plan = self.withdraw(keep, writer=writer, clock=clock)
        if later is None:
            return plan().run()
        later(lambda: plan().run())
        return []

    def unneeded_milestones(self, keep: Keep, archived: Container[Key]) -> list[Key]:
        """Return the milestones in `archived` that no other rule keeps, and no write borrows."""
        values = self._values(keep)
        with self._lock:
            state = without_milestones(self.log.state, archived)
            going = withdrawn(state, keep, values, spare(self.holds.borrowed(), set()))
        return [key_of(commit) for commit in going if key_of(commit) in archived]

    def withdraw(
        self, keep: Keep, *, writer: Writer, clock: Clock, archived: Container[Key] = ()
    ) -> Callable[[], Removal]:
        """Withdraw the checkpoints that no rule keeps, and return a function that chooses the files
        to delete. Milestones in `archived`, which a copy has, count as ordinary checkpoints.

        Call neither this method nor that function while another process writes a share for this one
        to commit. Raises Fenced unless this object opened the newest generation. `keep.best` reads
        new journal lines, at about 8 us per step.
        """
        if keep.newest < 1:
            raise ValueError(f"Keep(newest={keep.newest}): at least one checkpoint must be kept")
        values = self._values(keep)
        with self._lock:
            check_collector(self.log.state, self._opened)
            assert self._opened is not None
            in_grace = {key_of(c) for c in self.log.state.condemned} - self._out_of_grace
            collector = Collector(
                self.tier, self.log, self._catalog, self._others, self.holds, opened=self._opened
            )
            collector.withdraw(
                keep,
                values,
                in_grace,
                writer=writer,
                clock=clock,
                archived=archived,
                history=self.history,
            )
        return lambda: self._plan_removal(collector)

    def verify(self, *others: str) -> VerifyReport:
        """Read this lineage and the lineages `others` once, and recompute every digest and root.

        Condemned commits are skipped.
        """
        return verify(self.tier, self.lineage, *others)

    def _plan_removal(self, collector: Collector) -> Removal:
        with self._lock:
            is_listed = self._removals[collector.opened] % LIST_EVERY == 0
            if is_listed:
                collector.list_older()
            manifests, packs = collector.choose()
            self._removals[collector.opened] += 1
        return Removal(self.tier, manifests, packs, sweeps=is_listed, deleted=self._deleted)

    def _deleted(self, objects: list[str]) -> None:
        with self._lock:
            self.holds.deleted(objects)

    def _hand_over(self) -> None:
        """Stop protecting the files written here, which another process commits or abandons."""
        with self._lock:
            self.holds.let_go()
            self._catalog.forget_others({key_of(c) for c in self.log.state.commits})

    def _values(self, keep: Keep) -> Values:
        """Read metric values outside the lock: the first read can take seconds and must not block a
        restart.
        """
        if keep.best is None:
            return {}
        if self._logged is None or self._logged.metric != keep.best.metric:
            self._logged = LoggedValues(self.tier, self.lineage, keep.best.metric)
        with self._lock:
            state = self.log.state
        return self._logged.of(state, state.commits)

    def _encoder(
        self, encoding: Encoding, base: CommitEntry | None, remembered: Remembered | None, node: int
    ) -> Encoder:
        if base is not None:
            with suppress(Damaged):  # store it in full; a reader of the base gets the error
                manifests = [
                    load_manifest(self.tier, ref, base) for ref in manifests_of(base, node)
                ]
                if (condemned_objects(self.log.state) | self._condemned_elsewhere()).isdisjoint(
                    pack_ends(manifests)
                ):
                    return Encoder(encoding, self.tier, key_of(base), manifests, remembered)
        return Encoder(encoding, self.tier, (-1, -1), [])

    def _condemned_elsewhere(self) -> set[str]:
        with self._lock:
            return self._others.condemned()

    def _remember(self, commit: CommitEntry, manifests: Mapping[str, Manifest]) -> None:
        with self._lock:
            self._catalog.put(key_of(commit), manifests)

    def _origin(self, generation: int, nonce: str) -> Origin:
        """Return the origin of new objects.

        It is the writer's generation, even for a snapshot taken in an older one.
        """
        with self._lock:
            mine = next((g for g in self.log.state.generations if g.number == self._opened), None)
        return (
            Origin(generation, paths.nonce_hex(nonce))
            if mine is None
            else Origin(mine.number, paths.nonce_hex(mine.nonce))
        )

    def _borrowed(
        self,
        whose: Share,
        ref: ManifestRef,
        packs: Mapping[str, int],
        elsewhere: set[str],
        there: Mapping[str, int],
    ) -> set[Key]:
        """Return the commits that must still be visible when this manifest's commit is written.

        Those are the commits whose chunks it reuses. `Catalog.borrowed` describes the arguments.
        """
        hold = self.holds.of(ref.path)
        if hold is not None:
            return hold.borrowed
        if ref.path in self.holds.doomed:
            raise Transient(f"{ref.path}: given up when a later step was committed: write it again")
        return self._catalog.borrowed(
            whose, {ref.path: ref.size_bytes, **packs}, self.log.state, elsewhere, there
        )


def first_unused_generation(tier: Tier, lineage: str) -> int:
    """Return a number above all journals, because a generation's log entry may have been lost."""
    numbers = [paths.number(path) for path in tier.list(paths.journal_folder(lineage))]
    return 1 + max((n for n in numbers if n is not None), default=-1)


def _listed(tier: Tier, state: LogState, holds: Holds, manifests: Sequence[str]) -> dict[str, int]:
    """Return the sizes of the newest generation's objects from two listings, instead of two
    requests per remote manifest.

    A stale listing is safe here, because only the newest generation deletes its own objects, and
    only abandoned ones.
    """
    newest = newest_generation(state)
    if newest is None or sum(holds.of(path) is None for path in manifests) < _MANY:
        return {}
    origin = paths.origin(newest.nonce)
    return {
        path: size
        for folder in (paths.MANIFESTS, paths.PACKS)
        for path, size in sizes_in(tier, folder).items()
        if paths.origin_of(path) == origin
    }
