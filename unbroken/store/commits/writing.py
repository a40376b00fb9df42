"""Write one node's *share* of a checkpoint: its new chunks into packs, then its manifest.

For example, step 200 has the same frozen weights as step 100. `ShareWriter.write` cuts the tensors
into chunks and hashes them. It writes only the chunks that step 100 lacks, and its manifest refers
to the old packs for the rest. Step 200 then *borrows* from step 100. The share becomes visible
only when a commit in the log names its manifest. Terms:

    part      A piece with its bytes.
    extent    A byte range of a chunk. A manifest gives each piece as a list of extents.
    hold      Protects a write's new files, and the commits it borrows from, against deletion.
    origin    The generation that writes. Its nonce, a random name, is part of each file's name.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress

import msgspec
from msgspec import UNSET, UnsetType

from unbroken.core.codec.digest import digest
from unbroken.core.errors import Fenced, Permanent, Transient, Unsound
from unbroken.core.journal.records import (
    CheckpointIndex,
    ChunkRef,
    CommitEntry,
    Extent,
    Generation,
    LogState,
    Manifest,
    ManifestRef,
    StoredPiece,
    Writer,
)
from unbroken.core.ports import Clock, Nonces, Tier, failpoint
from unbroken.store import paths, sealed
from unbroken.store.commits.catalog import Index
from unbroken.store.logs.fence import Share, check_collector
from unbroken.store.logs.holds import Hold, Holds
from unbroken.store.logs.log import Key, Log
from unbroken.store.packs.chains import Located, tabulate
from unbroken.store.packs.deltas import Encoder
from unbroken.store.packs.derived import require_masters
from unbroken.store.packs.layout import Layout, Look
from unbroken.store.packs.manifests import check_manifest, check_structure, roots
from unbroken.store.packs.packs import Chunk, Origin, in_packs, write_pack, write_packs
from unbroken.store.packs.parallel_packs import write_in_parallel
from unbroken.store.packs.parts import FINE, AnyPart, Part
from unbroken.store.pipeline import cpu_threads, side_by_side
from unbroken.store.sealed import seal

PARALLEL_BYTES = 16 << 20
"""From this size on chunks are hashed, encoded and written in several threads."""

MAX_FAILURES = 3
"""A share is given up when this many attempts in a row have failed without completing a pack."""


class ShareWriter:
    """Writes packs and manifests, for a `Repository`, compaction and quantisation.

    The caller of `write` or `derive` first begins a `Hold`, which protects the write's files from
    garbage collection. The call ends that hold. `lock` guards `holds`.
    """

    def __init__(self, tier: Tier, nonces: Nonces, holds: Holds, lock: threading.RLock) -> None:
        self._tier = tier
        self._nonces = nonces
        self._holds = holds
        self._lock = lock

    def write(
        self,
        whose: Share,
        logical: Sequence[AnyPart],
        per_rank: Mapping[int, Sequence[AnyPart]],
        *,
        index: Index | None,
        hold: Hold,
        origin: Origin,
        look: Look | None = None,
        encoder: Encoder | None = None,
        partial: bool = False,
        fine: bool = False,
        summary: CheckpointIndex | UnsetType = UNSET,
    ) -> tuple[Manifest, ManifestRef]:
        """Durably write a share, and return its manifest with the reference for its commit.

        Args:
            whose: The step, generation and node of the share.
            logical, per_rank: The parts that belong to the whole job, and each rank's own.
            index: The chunks of earlier commits, which are not written again.
            hold, origin: See the module's terms.
            look: Inspects the bytes of logical pieces, for example for a NaN.
            encoder: Compresses new chunks, or turns them into deltas. None stores them raw.
            partial: `logical` is only this node's part of the job's state.
            fine: Cut small chunks, so that a rank of another mesh can read only its rows. Without
                it, a half-precision copy of float32 weights is stored as a reference to them.
            summary: Which node has stored which tensor (`packs/index.py`), for the last manifest
                of a checkpoint. It is stored as `Manifest.index`, and is unrelated to `index`.

        Raises:
            Unsound: `look` has found a fault. No files are kept.
        """
        # The nonce also chooses the packs' folder, so vary it to spread the nodes over folders.
        of_node = Origin(origin.generation, paths.spread(origin.nonce, whose.node))

        def make() -> Manifest:
            # `derive=` turns on the references to float32 weights. It is not the method below.
            layout = Layout(logical, per_rank, look, FINE if fine else None, derive=not fine)
            chunks = self._store_chunks(layout, index, hold, of_node, encoder)
            if layout.faults:
                raise Unsound(list(layout.faults))
            # The table begins with the bases of deltas, so the pieces' chunks start at `first`.
            table, first = tabulate(chunks)
            manifest = _manifest(
                whose,
                tuple(sorted(per_rank)),
                table,
                [_moved(stored, first) for stored in layout.pieces],
                partial,
            )
            return msgspec.structs.replace(manifest, index=summary)

        return self._keep(make, hold, origin)

    def derive(
        self,
        base: Manifest,
        changed: Sequence[Part],
        generation: Generation,
        hold: Hold,
        origin: Origin,
    ) -> tuple[Manifest, ManifestRef]:
        """Write a branch's first share: the parent's manifest `base`, under the new `generation`.

        Only the `changed` logical pieces, such as a learning rate, are stored again.
        """

        def make() -> Manifest:
            layout = Layout(changed, {})
            new = tuple(chunk.ref for chunk in self._store_chunks(layout, None, hold, origin))
            require_masters(
                base.pieces,
                [part.piece.pointer for part in changed],
                f"checkpoint of step {base.step}",
            )
            replaced = {
                stored.piece.pointer: _moved(stored, len(base.chunks)) for stored in layout.pieces
            }
            pieces = [
                replaced.get(s.piece.pointer, s) if s.rank is None else s for s in base.pieces
            ]
            whose = Share(
                base.step, generation.number, generation.nonce, base.node, base.world_size
            )
            return msgspec.structs.replace(
                _manifest(whose, base.ranks, (*base.chunks, *new), pieces),
                partial=base.partial,
                index=base.index,
            )

        return self._keep(make, hold, origin)

    def store(self, chunks: Iterator[Chunk], origin: Origin) -> dict[int, ChunkRef]:
        """Write the chunks that compaction moves, and return their new locations by number.

        They are durable on return. An error leaves no files.
        """
        hold = Hold(0, origin.generation)
        try:
            return write_packs(self._tier, chunks, origin, lambda: self._new_pack(hold, origin))
        except BaseException:
            # No commit will ever name these packs, so delete them after any kind of error.
            self._delete(hold.own)
            raise

    def rename(self, manifest: Manifest, origin: Origin) -> ManifestRef:
        """Durably write an existing checkpoint's manifest under a new name, without
        committing it.
        """
        hold = Hold(manifest.step, manifest.generation)
        return self._store_manifest(manifest, hold, origin, check_manifest)

    def _new_pack(self, hold: Hold, origin: Origin) -> str:
        path = paths.pack(self._name(origin))
        with self._lock:
            hold.own.add(path)
        return path

    def _keep(
        self, make: Callable[[], Manifest], hold: Hold, origin: Origin
    ) -> tuple[Manifest, ManifestRef]:
        """Store the manifest that `make` returns, and end the hold. A failure deletes the files."""
        written = None
        try:
            manifest = make()
            ref = self._store_manifest(manifest, hold, origin, check_structure)
            written = ref.path
            return manifest, ref
        except FileExistsError as e:
            # The existing file belongs to another write, and must not be deleted below.
            hold.own.clear()
            raise Permanent(
                f"{e}: this name was used before, so the source of nonces repeats itself"
            ) from e
        finally:
            with self._lock:
                self._holds.end(hold, written)
            if written is None:
                self._delete(hold.own)

    def _store_chunks(
        self,
        layout: Layout,
        index: Index | None,
        hold: Hold,
        origin: Origin,
        encoder: Encoder | None = None,
    ) -> tuple[Located, ...]:
        """Write the chunks that `index` lacks, and return the locations of all.

        A pack that fails is written again under a new name.
        """
        chunks = _ChunkWriter(
            self._tier,
            layout,
            index,
            encoder,
            origin=origin,
            new_pack=lambda: self._new_pack(hold, origin),
        )
        chunks.pace = hold.pace
        failures = 0
        while True:
            num_before = len(chunks.packs)
            try:
                chunks.write_missing()
                break
            except Transient:
                failures = 0 if len(chunks.packs) > num_before else failures + 1
                if failures == MAX_FAILURES or not chunks.is_repeatable:
                    raise
        # A pack whose write failed may still exist, if only the storage's answer was lost.
        self._delete(hold.own - chunks.packs)
        failpoint("store.write.after_packs")
        with self._lock:
            hold.borrowed = chunks.borrowed
        return tuple(chunks.found[number] for number in range(layout.num_chunks))

    def _store_manifest(
        self, manifest: Manifest, hold: Hold, origin: Origin, check: Callable[[Manifest, str], None]
    ) -> ManifestRef:
        path = paths.manifest(manifest.step, manifest.generation, self._name(origin), manifest.node)
        check(manifest, path)
        # Add a checksum, and compress a manifest of more than SQUEEZED_ABOVE bytes.
        raw = seal("manifest", manifest, sealed.SQUEEZED_ABOVE)
        with self._lock:
            hold.own.add(path)
        self._tier.create(path, [raw])
        failpoint("store.write.after_manifest")
        return ManifestRef(path=path, digest=digest(raw), size_bytes=len(raw))

    def _delete(self, unused: set[str]) -> None:
        for path in unused:
            # Safe: no commit names what stays, and a later collection removes it.
            with suppress(Exception):
                self._tier.delete(path)

    def _name(self, origin: Origin) -> str:
        return paths.new_name(origin.nonce, self._nonces.nonce())


class Rewriter:
    """Replaces committed checkpoints with another form of them: the base of `Compactor` and
    `Quantiser`.

    The caller must have opened `generation`. A crash leaves only unreferenced files.
    """

    def __init__(
        self,
        log: Log,
        holds: Holds,
        generation: Generation,
        *,
        writer: Writer,
        clock: Clock,
        nonces: Nonces,
    ) -> None:
        self._tier = log.tier
        self._log = log
        self._holds = holds
        self._origin = Origin(generation.number, paths.nonce_hex(generation.nonce))
        self._writer = writer
        self._clock = clock
        self._writing = ShareWriter(log.tier, nonces, holds, threading.RLock())

    def _replace(self, old: CommitEntry, new: CommitEntry, packs: Iterable[str]) -> None:
        """Log `new` in place of `old`, and leave its manifests and `packs` to garbage collection.

        That spares those which other commits need. They are named here because another lineage may
        have written them, and a listing finds only the files of this lineage's generations.
        """

        def make(state: LogState) -> CommitEntry:
            check_collector(state, self._origin.generation)
            if old not in state.commits:
                raise Fenced(f"the checkpoint of step {old.step} changed while it was rewritten")
            return new

        self._log.propose(make, writer=self._writer, clock=self._clock)
        self._holds.committed(new)
        self._holds.doomed.update(packs, (ref.path for ref in old.manifests))


class _ChunkWriter:
    """The chunks of one share, over all attempts to write them.

    An attempt hashes the state again, so no pack is kept in memory.

    Attributes:
        found: The durable chunks by number.
        packs: The completed packs.
        borrowed: The commits whose chunks are reused, or are bases of deltas.
        is_repeatable: False if the encoder must see each chunk once and in order.
        pace: Called before each chunk is written. It may wait, or raise to end the write.
    """

    def __init__(
        self,
        tier: Tier,
        layout: Layout,
        index: Index | None,
        encoder: Encoder | None,
        *,
        origin: Origin,
        new_pack: Callable[[], str],
    ) -> None:
        self.found: dict[int, Located] = {}
        self.packs: set[str] = set()
        self.borrowed: set[Key] = set()
        self.is_repeatable = encoder is None or encoder.is_parallel
        self._tier = tier
        self._layout = layout
        self._index = index
        self._encoder = encoder
        self._origin = origin
        self._new_pack = new_pack
        self.pace: Callable[[], None] | None = None
        self._bases: dict[int, Located | None] = {}

    def write_missing(self) -> None:
        """Write the chunks that are not durable yet."""
        is_large = self._layout.size_bytes >= PARALLEL_BYTES
        threads = cpu_threads() if is_large and self.is_repeatable else 1
        with (
            closing(self._layout.chunks(threads)) as every,
            closing(
                side_by_side(
                    filter(self._is_missing, every),
                    self._encode,
                    1 if self._encoder is None else threads,
                )
            ) as chunks,
        ):
            if is_large:
                write_in_parallel(chunks, self._new_pack, self._write_pack, self._layout.size_bytes)
                return
            for group in in_packs(chunks):
                self._write_pack(self._new_pack(), group)

    def _is_missing(self, chunk: Chunk) -> bool:
        """Return True if the chunk must be written. If `index` has it, record that location."""
        earlier = self.found.get(chunk.number)
        if earlier is not None and earlier.ref.id == chunk.id:
            return False
        known = None if self._index is None else self._index.get(chunk.id)
        if known is not None:
            self.found[chunk.number] = known.chunk
            self.borrowed.add(known.key)
        return known is None

    def _encode(self, chunk: Chunk) -> Chunk:
        if self._encoder is None:
            return chunk
        encoded, self._bases[chunk.number] = self._encoder(chunk)
        if self._bases[chunk.number] is not None:
            self.borrowed.add(self._encoder.key)
        return encoded

    def _paced(self, chunk: Chunk) -> Chunk:
        if self.pace is not None:
            self.pace()
        return chunk

    def _write_pack(self, path: str, chunks: Iterator[Chunk]) -> None:
        for number, ref in write_pack(
            self._tier, path, map(self._paced, chunks), self._origin
        ).items():
            self.found[number] = Located(ref, self._bases.get(number))
        self.packs.add(path)


def _manifest(
    whose: Share,
    ranks: tuple[int, ...],
    chunks: tuple[ChunkRef, ...],
    pieces: Sequence[StoredPiece],
    partial: bool = False,
) -> Manifest:
    state_root, rank_roots = roots(pieces, ranks)
    return Manifest(
        step=whose.step,
        generation=whose.generation,
        nonce=whose.nonce,
        node=whose.node,
        world_size=whose.world_size,
        ranks=ranks,
        state_root=state_root,
        rank_roots=rank_roots,
        chunks=chunks,
        pieces=tuple(pieces),
        partial=True if partial else UNSET,
    )


def _moved(stored: StoredPiece, by: int) -> StoredPiece:
    """Return the piece with its chunk indices shifted by `by`."""
    if not by:
        return stored
    return msgspec.structs.replace(
        stored, extents=tuple(Extent(e.chunk + by, e.offset, e.length) for e in stored.extents)
    )
