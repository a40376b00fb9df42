"""Cache the chunk tables of known commits, so that a new checkpoint can reuse their chunks.

For example, frozen weights have the same chunks in every checkpoint. A write looks each chunk's
digest up in an `Index`, and its manifest then refers to the pack that has the chunk already.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import UNSET

from unbroken.core.errors import Damaged, Transient
from unbroken.core.journal.records import ChunkRef, CommitEntry, LogState, Manifest, ManifestRef
from unbroken.core.ports import Tier
from unbroken.store import paths
from unbroken.store.logs.fence import Share
from unbroken.store.logs.log import Key, key_of, visible
from unbroken.store.packs.chains import Located, locate
from unbroken.store.packs.index import pack_ends
from unbroken.store.packs.manifests import load_manifest
from unbroken.store.tiers.traits import size_of

_WAITING = 4
"""How many manifests to cache that were written here, and that another process may commit."""


class Known(NamedTuple):
    """A chunk that need not be written again, and the newest visible commit that holds it."""

    chunk: Located
    key: Key


@dataclass
class Seen:
    """The last known size of each pack (-1 if missing), and the objects that other lineages condemn
    (None if not yet read).
    """

    sizes: dict[str, int] = field(default_factory=dict)
    condemned: Collection[str] | None = None


class Index:
    """The chunks that one write may reuse, by digest.

    A chunk is unusable if a pack in its delta chain is truncated, or condemned in another lineage.
    That is checked on first use, so a write that reuses nothing makes no requests. The check costs
    one size request per pack and one read of the other lineages.
    """

    def __init__(
        self,
        tier: Tier,
        found: dict[str, Known],
        elsewhere: Callable[[], Collection[str]],
        seen: Seen,
    ) -> None:
        self.commits = {known.key for known in found.values()}
        self._tier = tier
        self._found = found
        self._elsewhere = elsewhere
        self._seen = seen

    def get(self, chunk_id: str) -> Known | None:
        """The chunk with these bytes, None if it has to be written."""
        known = self._found.get(chunk_id)
        return (
            known if known is not None and all(map(self._is_sound, known.chunk.chain())) else None
        )

    def _is_sound(self, one: Located) -> bool:
        seen = self._seen
        if seen.condemned is None:
            seen.condemned = self._elsewhere()
        pack = one.ref.pack
        if pack not in seen.sizes:
            seen.sizes[pack] = size_of(self._tier, pack) or -1
        return pack not in seen.condemned and _end(one.ref) <= seen.sizes[pack]


class Catalog:
    """A cache of the chunks and packs that each commit uses, for writes and garbage collection.

    Takes about 300 bytes per chunk and kept commit.
    """

    def __init__(self, tier: Tier) -> None:
        self._tier = tier
        self._tables: dict[Key, dict[str, tuple[Located, ...]]] = {}
        self._written: dict[str, tuple[Located, ...]] = {}
        self._packs: dict[tuple[Key, tuple[ManifestRef, ...]], dict[str, int]] = {}
        self._seen = Seen()

    def put(self, key: Key, manifests: Mapping[str, Manifest]) -> None:
        """Remember a commit's manifests by path, so that they need not be read back."""
        self._tables.setdefault(key, {}).update(
            {path: locate(manifest.chunks) for path, manifest in manifests.items()}
        )

    def wrote(self, path: str, manifest: Manifest) -> None:
        """Cache a manifest that was written here and is not committed yet.

        Only the last few are kept.
        """
        self._written[path] = locate(manifest.chunks)
        for chunk in manifest.chunks:  # a manifest is written only after its packs are durable
            self._seen.sizes[chunk.pack] = max(self._seen.sizes.get(chunk.pack, -1), _end(chunk))
        while len(self._written) > _WAITING:
            del self._written[next(iter(self._written))]

    def forget_others(self, keys: Collection[Key]) -> None:
        """Drop the cached tables of all commits except `keys`."""
        self._tables = {key: tables for key, tables in self._tables.items() if key in keys}
        self._packs = {name: packs for name, packs in self._packs.items() if name[0] in keys}

    def chunks(self, commit: CommitEntry) -> tuple[Located, ...]:
        """Return a commit's chunks, including delta bases. Raises Damaged for a bad manifest."""
        return tuple(chunk for ref in commit.manifests for chunk in self._table(commit, ref))

    def packs(self, commit: CommitEntry) -> set[str]:
        """Return the packs that a commit needs. Raises as `pack_sizes` does."""
        return set(self.pack_sizes(commit))

    def pack_sizes(self, commit: CommitEntry) -> Mapping[str, int]:
        """Return the minimum size of each pack that a commit needs, from its index if it has one.

        Raises Damaged if a manifest that is read is damaged.
        """
        name = key_of(commit), commit.manifests[0 if commit.indexed is UNSET else -1 :]
        if name not in self._packs:
            sizes: dict[str, int] = {}
            if commit.indexed is UNSET:
                for ref in (chunk.ref for chunk in self.chunks(commit)):
                    sizes[ref.pack] = max(sizes.get(ref.pack, 0), _end(ref))
            else:
                last = load_manifest(self._tier, commit.manifests[-1], commit)
                assert last.index is not UNSET, "load_manifest checks this"
                sizes = pack_ends([last]) | last.index.packs
            self._packs[name] = sizes
        return self._packs[name]

    def files(self, commit: CommitEntry) -> dict[str, int]:
        """Return the sizes of a commit's manifests, and of its packs if those can be listed."""
        sizes = {ref.path: ref.size_bytes for ref in commit.manifests}
        with suppress(Damaged):  # a reader of that checkpoint gets the error
            sizes |= self.pack_sizes(commit)
        return sizes

    def index(
        self,
        state: LogState,
        elsewhere: Callable[[], Collection[str]] = tuple,
        node: int = 0,
        *,
        is_looked_at_later: bool = False,
        lossy: bool = False,
    ) -> Index:
        """Index the uncondemned chunks that `node` wrote in visible commits.

        Nodes do not read each other's manifests, which would take n * n requests. If a chunk is
        stored twice, the one with the shorter delta chain wins.

        Args:
            state: The log.
            elsewhere: Returns the objects that other lineages have condemned.
            is_looked_at_later: Trust the cached pack sizes, because `borrowed` checks them again.
            lossy: Include quantised commits.
        """
        if not is_looked_at_later:
            self._seen = Seen()
        condemned = condemned_objects(state)
        result: dict[str, Known] = {}
        for commit in visible(state, lossy=lossy):
            try:
                chunks = [
                    chunk
                    for ref in manifests_of(commit, node)
                    for chunk in self._table(commit, ref)
                ]
            except Damaged:
                # Its chunks are written again, and a reader of this commit gets the error.
                continue
            for chunk in chunks:
                there = result.get(chunk.ref.id)
                if (there is None or chunk.depth <= there.chunk.depth) and condemned.isdisjoint(
                    chunk.packs
                ):
                    result[chunk.ref.id] = Known(chunk, key_of(commit))
        packs = {pack for known in result.values() for pack in known.chunk.packs}
        self._seen.sizes = {pack: size for pack, size in self._seen.sizes.items() if pack in packs}
        return Index(self._tier, result, elsewhere, self._seen)

    def _table(self, commit: CommitEntry, ref: ManifestRef) -> tuple[Located, ...]:
        tables = self._tables.setdefault(key_of(commit), {})
        if ref.path not in tables:
            written = self._written.get(ref.path)
            tables[ref.path] = (
                locate(load_manifest(self._tier, ref, commit).chunks)
                if written is None
                else written
            )
        return tables[ref.path]

    def borrowed(
        self,
        share: Share,
        ends: Mapping[str, int],
        state: LogState,
        elsewhere: Collection[str],
        there: Mapping[str, int],
    ) -> set[Key]:
        """Check the files of another process's manifest, and return the commits that must stay
        visible until it is committed.

        Args:
            share: The checkpoint that is being committed.
            ends: The manifest and its packs, each with its minimum size.
            state: The log.
            elsewhere: The objects that other lineages have condemned.
            there: Sizes from a listing. Listings may lag, so other files are requested one by one.

        Raises:
            Transient: A file is missing, truncated or condemned, or belongs neither to this
                generation nor to a visible commit.
        """
        for path, end in ends.items():
            size = there[path] if path in there else size_of(self._tier, path) or -1
            if size < end:
                raise Transient(
                    f"step {share.step} needs {path}, which is "
                    f"{'gone' if size < 0 else 'cut short'}: write it again"
                )
        if condemned := ends.keys() & (condemned_objects(state) | set(elsewhere)):
            raise Transient(
                f"step {share.step} reuses {min(condemned)}, which was found damaged: write it "
                "again"
            )
        # A pack's name tells which generation wrote it. Each pack of an older generation must
        # belong to a visible commit, which protects it from deletion.
        own = {paths.origin(g.nonce) for g in state.generations if g.number >= share.generation}
        unprotected = {
            path
            for path in ends
            if (origin := paths.pack_origin(path)) is not None and origin not in own
        }
        keys: set[Key] = set()
        for commit in reversed(visible(state)):
            try:
                shared = unprotected & self.packs(commit) if unprotected else set()
            except Damaged:  # another commit may hold the packs
                continue
            if shared:
                keys.add(key_of(commit))
                unprotected -= shared
        if unprotected:
            raise Transient(
                f"step {share.step} reuses {min(unprotected)}, which no visible checkpoint holds: "
                "write it again"
            )
        return keys


def manifests_of(commit: CommitEntry, node: int) -> list[ManifestRef]:
    """Return the manifests of a commit in which a node looks for chunks to reuse: its own, or the
    only one.
    """
    return [
        ref
        for ref in commit.manifests
        if len(commit.manifests) == 1 or paths.manifest_node(ref.path) == node
    ]


def _end(chunk: ChunkRef) -> int:
    """Return the minimum size of the pack that holds this chunk."""
    return chunk.offset + chunk.stored_bytes


def condemned_objects(state: LogState) -> set[str]:
    """Paths that must never be referenced again."""
    return {path for entry in state.condemned for path in entry.objects}
