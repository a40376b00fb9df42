"""The three messages of a save. None of them carries tensor data.

each node  -- Holdings -->  Committer.plan  -- Ticket -->  NodeWriter.write  -- Receipt -->
    Committer.commit
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.journal.records import Generation, ManifestRef, StoredPiece
from unbroken.core.tensors.boxes import Box
from unbroken.store.packs.deltas import Encoding


class Holdings(Struct, frozen=True):
    """The logical state that a node holds.

    Attributes:
        catalog: A compressed list of its pieces, each with a position in `boxes`. It is usually the
            same on all nodes.
        boxes: The boxes that the node holds, once for all tensors that are sharded alike.
    """

    catalog: bytes
    boxes: tuple[tuple[Box, ...], ...]


class Ticket(Struct, frozen=True, kw_only=True):
    """The instructions for one save. All nodes get the same ticket.

    Attributes:
        log_head: The log entry that a node must have read before it writes.
        placement: A compressed `Placement`, or empty if one node writes the whole state into one
            manifest.
        encoding: How to compress chunks, or None to store them raw.
        tiled: Split shards by columns and into small chunks, so that a rank of any mesh reads
            little more than its share.
        early: See `CommitEntry`.
    """

    log_head: int
    generation: Generation
    step: int
    milestone: bool
    placement: bytes
    encoding: Encoding | None
    tiled: bool
    early: bool = False


class Receipt(Struct, frozen=True, kw_only=True):
    """A summary of the durable manifest of one node.

    Attributes:
        state_root: The root of this manifest alone.
        packs: The packs that it needs, each with its minimum size.
        pieces: The unsharded logical pieces in it, without their extents.
        leaves: For sharded tensors: the position in the placement, a first leaf, and the digests of
            the leaves from there.
    """

    manifest: ManifestRef
    ranks: tuple[int, ...]
    rank_roots: tuple[str, ...]
    state_root: str
    size_bytes: int
    has_deltas: bool
    packs: dict[str, int]
    pieces: tuple[StoredPiece, ...]
    leaves: tuple[tuple[int, int, bytes], ...] = ()
