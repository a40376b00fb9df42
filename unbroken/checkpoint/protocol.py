"""The three messages of a save. None of them carries tensor data.

Holdings   from each node to `Committer.plan`
Ticket     from `Committer.plan` to each node's `NodeWriter.write`
Receipt    from each `NodeWriter.write` to `Committer.commit`
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.journal.records import Generation, ManifestRef, StoredPiece
from unbroken.core.tensors.boxes import Box
from unbroken.store.packs.deltas import Encoding


class Holdings(Struct, frozen=True):
    """What a node holds of the *logical* state, which the ranks share, such as the weights.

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
        early: The snapshot is from before the step's evaluation or save.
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
        leaves: Runs of hashed leaves (1 MiB blocks) of sharded tensors. Each has the tensor's
            position in the placement, the number of its first leaf, and the leaves' digests.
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
