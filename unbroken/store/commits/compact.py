"""Reclaim the unused space in packs, for `unbroken compact`.

A pack stays as long as any checkpoint uses one of its chunks, so deleting checkpoints can leave
packs that are mostly unused. `survey` plans the work, and a `Compactor` does it.

The live chunks of a pack that is less than half in use are copied to new packs. A delta whose bases
are otherwise unused is stored in full if that frees space. Each affected checkpoint is then
committed again with the same step, generation and state root, which replaces its log entry. Every
checkpoint is therefore always complete in either the old or the new files. Garbage collection
removes the old ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from unbroken.core.codec.planes import encode
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import (
    ChunkRef,
    CommitEntry,
    Extent,
    Manifest,
)
from unbroken.core.ports import Tier, failpoint
from unbroken.core.readable import progress
from unbroken.store.commits.catalog import condemned_objects
from unbroken.store.commits.lineages import OtherLineages
from unbroken.store.commits.writing import Rewriter
from unbroken.store.logs.log import Log, key_of, reach
from unbroken.store.packs.chains import Located, locate, tabulate
from unbroken.store.packs.deltas import number_bytes
from unbroken.store.packs.index import reindexed
from unbroken.store.packs.loading import Chunks
from unbroken.store.packs.manifests import check_cut, kind_of_manifests, load_manifest
from unbroken.store.packs.packs import ALIGN_BYTES, Chunk, read_stored

ChunkAddress = tuple[str, int]
"""A chunk's pack and offset."""


@dataclass(frozen=True)
class Held:
    """A checkpoint that compaction may rewrite, with its manifests."""

    commit: CommitEntry
    manifests: tuple[Manifest, ...]


@dataclass
class Plan:
    """What a compaction will rewrite.

    Attributes:
        held: The checkpoints that may be rewritten.
        copied: The chunks to copy to new packs as they are.
        whole: The deltas to store in full, each as (manifest, chunk number, element size).
        packs: The packs to delete afterwards, with their sizes.
        written_bytes: The free space needed before any file is deleted. It is partly estimated.
    """

    held: tuple[Held, ...]
    copied: dict[ChunkAddress, ChunkRef] = field(default_factory=dict)
    whole: dict[ChunkAddress, tuple[Manifest, int, int]] = field(default_factory=dict)
    packs: dict[str, int] = field(default_factory=dict)
    written_bytes: int = 0

    @property
    def freed_bytes(self) -> int:
        """The size of the packs to delete, minus the size of their replacements."""
        return sum(self.packs.values()) - self.written_bytes

    @property
    def concerned(self) -> list[Held]:
        """The checkpoints that are committed again."""
        return [
            one
            for one in self.held
            if any(self._moves(chunk) for manifest in one.manifests for chunk in manifest.chunks)
        ]

    def _moves(self, chunk: ChunkRef) -> bool:
        return chunk.pack in self.packs or _place(chunk) in self.whole


def survey(tier: Tier, log: Log) -> Plan:
    """Plan a compaction from the manifests and pack sizes. Raises Damaged or Transient."""
    state, limits = log.state, reach(log.state)
    others = OtherLineages(tier, log.lineage)
    bad = condemned_objects(state) | others.condemned()
    condemned = {key_of(entry) for entry in state.condemned}
    held, pinned = [], set(others.needed())
    for commit in sorted(state.commits, key=key_of):
        try:
            manifests = tuple(load_manifest(tier, ref, commit) for ref in commit.manifests)
        except Damaged:
            if key_of(commit) not in condemned:
                raise
            continue
        packs = {chunk.pack for manifest in manifests for chunk in manifest.chunks}
        if (
            commit.step <= limits.get(commit.generation, -1)
            and key_of(commit) not in condemned
            and commit.kind != "quantised"
            and not packs & bad
        ):
            held.append(Held(commit, manifests))
        else:  # this commit cannot be rewritten, so its packs must stay
            pinned |= packs
    surveyor = _Surveyor(tier, tuple(held), pinned)
    return max(
        surveyor.plan(shorten=False), surveyor.plan(shorten=True), key=lambda plan: plan.freed_bytes
    )


class _Surveyor:
    """Works out which chunks the checkpoints need, and which rewrites would save space.

    Suppose that a chunk of step 30 is a delta from step 20, which is a delta from step 10, and that
    only step 30 is left. Its chunk is a *top*, because a piece uses it directly. The other two are
    *dead*: they are needed only as bases. Step 10's is the *bottom*, which is stored in full. To
    *shorten* the chain is to store the top in full, which frees the dead chunks.

    The `pinned` packs cannot be deleted.
    """

    def __init__(self, tier: Tier, held: tuple[Held, ...], pinned: set[str]) -> None:
        self._held = held
        self._chunks: dict[ChunkAddress, Located] = {}
        self._tops: dict[ChunkAddress, tuple[Manifest, int, int]] = {}
        for manifest in (manifest for one in held for manifest in one.manifests):
            located = locate(manifest.chunks)
            for stored in manifest.pieces:
                for extent in stored.extents:
                    for one in located[extent.chunk].chain():
                        self._chunks.setdefault(_place(one.ref), one)
                    self._tops.setdefault(
                        _place(located[extent.chunk].ref),
                        (manifest, extent.chunk, number_bytes(stored.piece.dtype)),
                    )
        self._sizes = {pack: tier.size(pack) for pack in {pack for pack, _ in self._chunks}}
        self._pinned = pinned

    def plan(self, *, shorten: bool) -> Plan:
        """Return the rewrites that save space, possibly none. Shortening chains is optional."""
        plan = Plan(self._held)
        plan.whole = self._shortened() if shorten else {}
        needed = {
            _place(one.ref) for top in self._tops for one in self._upto(top, plan.whole)
        } - plan.whole.keys()
        by_pack: dict[str, list[ChunkAddress]] = {
            pack: [] for pack in self._sizes if pack not in self._pinned
        }
        for place in sorted(needed):
            if place[0] in by_pack:
                by_pack[place[0]].append(place)
        for pack, places in by_pack.items():
            kept = sum(map(self._stored, places))
            if 2 * kept < self._sizes[pack] - ALIGN_BYTES:  # the header takes ALIGN_BYTES
                plan.packs[pack] = self._sizes[pack]
                plan.copied |= {place: self._chunks[place].ref for place in places}
                plan.written_bytes += kept
        plan.written_bytes += sum(
            _aligned(self._bottom(place).stored_bytes) for place in plan.whole
        )
        return plan if plan.freed_bytes > 0 else Plan(self._held)

    def _upto(self, top: ChunkAddress, whole: Iterable[ChunkAddress]) -> Iterator[Located]:
        """Yield a chunk and its delta bases, down to one that is stored in full."""
        for one in self._chunks[top].chain():
            yield one
            if _place(one.ref) in whole:
                return

    def _shortened(self) -> dict[ChunkAddress, tuple[Manifest, int, int]]:
        """Select the tops to store in full.

        A dead chunk is freed only if all tops above it are rewritten. Tops that share dead chunks
        thus form a group, which is selected if that saves space. A top's full size is estimated
        from its bottom, which holds the same range at an earlier step.
        """
        dead = {top: self._dead_below(top) for top in self._tops}
        above: dict[ChunkAddress, set[ChunkAddress]] = {}
        for top, links in dead.items():
            for link in links:
                above.setdefault(link, set()).add(top)
        chosen: dict[ChunkAddress, tuple[Manifest, int, int]] = {}
        for tops in _joined(above.values()):
            freed = sum(
                self._stored(one)
                for one in tops.union(*(dead[top] for top in tops))
                if one[0] not in self._pinned
            )
            if sum(_aligned(self._bottom(top).stored_bytes) for top in tops) < freed:
                chosen |= {top: self._tops[top] for top in tops}
        return chosen

    def _dead_below(self, top: ChunkAddress) -> list[ChunkAddress]:
        """Return the delta bases of `top`, stopping before the first that a piece uses directly."""
        links: list[ChunkAddress] = []
        for one in [*self._chunks[top].chain()][1:]:
            if _place(one.ref) in self._tops:
                break
            links.append(_place(one.ref))
        return links

    def _bottom(self, place: ChunkAddress) -> ChunkRef:
        return [*self._chunks[place].chain()][-1].ref

    def _stored(self, place: ChunkAddress) -> int:
        return _aligned(self._chunks[place].ref.stored_bytes)


class Compactor(Rewriter):
    """Carries out a `Plan`."""

    def run(self, plan: Plan) -> int:
        """Copy the chunks, commit each affected checkpoint again, and return the bytes written.

        Raises Damaged, with nothing changed, if a chunk to copy is damaged.
        """
        chunks = progress.track(
            "Copying chunks", self._chunks(plan), len(plan.copied) + len(plan.whole)
        )
        new = self._writing.store(chunks, self._origin)
        failpoint("compact.copied")
        places = [*plan.copied, *plan.whole]
        moved = {places[number]: ref for number, ref in new.items()}
        for one in plan.concerned:
            self._commit(one, moved, plan)
        return sum(self._tier.size(pack) for pack in {ref.pack for ref in new.values()})

    def _chunks(self, plan: Plan) -> Iterator[Chunk]:
        for number, ref in enumerate(plan.copied.values()):
            stored = read_stored(self._tier, ref)
            yield Chunk(
                number, ref.id, b"", codec=ref.codec, stored=stored, raw_bytes=ref.raw_bytes
            )
        for number, (manifest, chunk, width) in enumerate(plan.whole.values(), len(plan.copied)):
            data = Chunks(self._tier, manifest).get(chunk).data
            encoded = encode(data, width, None)
            yield Chunk(
                number,
                manifest.chunks[chunk].id,
                data,
                codec=encoded.codec,
                stored=encoded.data if encoded.codec else None,
            )

    def _commit(self, one: Held, moved: dict[ChunkAddress, ChunkRef], plan: Plan) -> None:
        manifests = [_rewritten(manifest, moved, plan) for manifest in one.manifests]
        manifests[-1] = reindexed(manifests[-1], manifests[:-1])
        check_cut(manifests)
        refs = tuple(self._writing.rename(manifest, self._origin) for manifest in manifests)
        entry = replace(one.commit, manifests=refs, kind=kind_of_manifests(manifests))

        failpoint("compact.before_commit")
        self._replace(one.commit, entry, plan.packs)
        failpoint("compact.committed")


def _rewritten(manifest: Manifest, moved: dict[ChunkAddress, ChunkRef], plan: Plan) -> Manifest:
    """Return the manifest with the new locations of its chunks."""

    def now(one: Located) -> Located:
        place = _place(one.ref)
        base = None if one.base is None or place in plan.whole else now(one.base)
        return Located(moved.get(place, one.ref), base)

    located = locate(manifest.chunks)
    wanted = sorted({extent.chunk for stored in manifest.pieces for extent in stored.extents})
    table, first = tabulate(now(located[number]) for number in wanted)
    numbers = {number: first + i for i, number in enumerate(wanted)}
    pieces = tuple(
        replace(
            stored,
            extents=tuple(Extent(numbers[e.chunk], e.offset, e.length) for e in stored.extents),
        )
        for stored in manifest.pieces
    )
    return replace(manifest, chunks=table, pieces=pieces)


def _joined(sets: Iterable[set[ChunkAddress]]) -> list[set[ChunkAddress]]:
    """Merge overlapping sets."""
    group_of: dict[ChunkAddress, set[ChunkAddress]] = {}
    for one in sets:
        group = max((group_of.get(place, {place}) for place in one), key=len)
        for place in one:
            other = group_of.get(place, {place})
            if other is not group:
                group |= other
                group_of |= dict.fromkeys(other, group)
        group_of |= dict.fromkeys(one, group)
    return list({id(group): group for group in group_of.values()}.values())


def _place(ref: ChunkRef) -> ChunkAddress:
    return ref.pack, ref.offset


def _aligned(num_bytes: int) -> int:
    return num_bytes + -num_bytes % ALIGN_BYTES
