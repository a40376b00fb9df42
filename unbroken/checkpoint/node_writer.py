"""Write one node's share of a checkpoint. `Store`, DCP and the agent all save through `NodeWriter`.

A `Ticket` from the committer says which boxes of which tensors this node writes: its *placement*.
The node writes those as packs and one manifest, its *share*, and answers with a `Receipt`.

If writing a pack fails, the retry hashes the state again, because keeping the open packs would take
up to 2 GiB when chunks are encoded. Completed packs are not written again.

A node reuses only the chunks of its own earlier checkpoints. To find those of others, every node
would read every manifest, which grows with the square of the job.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from unbroken.checkpoint.leaves import Fetch, hash_leaves, split_at_leaf
from unbroken.checkpoint.node_state import NodeState
from unbroken.checkpoint.placement import Placement, size_of
from unbroken.checkpoint.protocol import Receipt, Ticket
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import CheckFailed, NoCheckpoint, Refused
from unbroken.core.journal.records import MAIN_LINEAGE, ManifestRef, Piece
from unbroken.core.limits import REPLY_TIMEOUT_S
from unbroken.core.ports import Clock, Nonces, SystemClock, Tier
from unbroken.core.tensors.boxes import Box, misfit, whole
from unbroken.core.tensors.ownership import shard_piece
from unbroken.store.packs.deltas import Remembered
from unbroken.store.packs.index import pack_ends
from unbroken.store.packs.layout import Look
from unbroken.store.packs.parts import LEAVES, AnyPart, LatePart, Part
from unbroken.store.packs.shards import shard_pointer
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import name_of

TILES = 8
"""The most parts into which a tiled save splits a shard along its second dimension.

Tensor parallelism of 2, 4 or 8 then reads nothing extra, and others at most an eighth.
"""

_MIN_TILE_BYTES = 256 << 10
_POLL_S = 0.05


class NodeWriter:
    """Writes a node's packs and manifests, one checkpoint at a time.

    It needs no lease, because only the committer changes the log.

    Keep it between saves: it caches the node's chunk table and the base for the next delta.

    Attributes:
        altered: The step and pointers of an in-memory delta base that failed verification in the
            last write, or None.
    """

    def __init__(
        self,
        tier: Tier,
        lineage: str = MAIN_LINEAGE,
        *,
        clock: Clock | None = None,
        nonces: Nonces | None = None,
    ) -> None:
        self.altered: tuple[int, list[str]] | None = None
        self._tier = tier
        self._lineage = lineage
        self._clock = clock or SystemClock()
        self._nonces = nonces
        self._own: Repository | None = None
        self._followed: Repository | None = None
        self._remembered: Remembered | None = None

    @classmethod
    def of(cls, repository: Repository) -> NodeWriter:
        """Return the writer for the committer's own process."""
        writer = cls(repository.tier, repository.lineage)
        writer._own = repository
        return writer

    def write(
        self,
        ticket: Ticket,
        node: int,
        state: NodeState,
        *,
        fetch: Fetch | None = None,
        look: Look | None = None,
        is_intact: Callable[[], bool] | None = None,
        announce: Callable[[ManifestRef], None] | None = None,
        pace: Callable[[], None] | None = None,
    ) -> Receipt:
        """Write this node's share durably. It becomes visible only through `Committer.commit`.

        Args:
            ticket: The result of `Committer.plan`.
            node: This node's position in the holdings that were planned.
            state: The node's pieces.
            fetch: Reads from other nodes, to hash leaves that span nodes. Without it, the committer
                reads those from storage.
            look: Inspects the logical bytes while they are hashed.
            is_intact: Reports whether `state` is still unchanged in memory. While it is, it is the
                base of the next delta.
            announce: Called when the manifest is durable, before anything is fetched.
            pace: Called before each chunk is written. It may wait, or raise to end the write.

        Raises:
            CheckFailed: The state does not match the plan, or lacks shards.
            Unsound: `look` found a fault.
            Refused: This node does not see the committer's storage.
            StoreError: Writing failed.
        """
        repository = self._own or self._follow(ticket, node)
        placement = Placement.decode(ticket.placement) if ticket.placement else None
        share = list(_share(state, placement or Placement((), ()), node, ticket.tiled))
        base, generation = self._remembered, ticket.generation
        manifest, ref = repository.write(
            step=ticket.step,
            generation=generation.number,
            nonce=generation.nonce,
            node=node,
            world_size=generation.world_size,
            logical=[part for part, _ in share],
            per_rank=state.per_rank,
            look=look,
            encoding=ticket.encoding,
            remembered=base,
            partial=placement is not None,
            fine=ticket.tiled,
            pace=pace,
        )
        self.altered = (
            (base.key[0], sorted(base.altered)) if base is not None and base.altered else None
        )
        self._remembered = None
        if ticket.encoding is not None and is_intact is not None:
            views: dict[tuple[int | None, str], memoryview] = {
                (None, part.piece.pointer): view for part, view in share if view is not None
            }
            views |= {
                (rank, p.piece.pointer): p.data
                for rank, parts in state.per_rank.items()
                for p in parts
                if isinstance(p, Part)
            }
            self._remembered = Remembered((ticket.step, generation.number), views, is_intact)
        if announce is not None:
            announce(ref)
        return Receipt(
            manifest=ref,
            ranks=manifest.ranks,
            rank_roots=manifest.rank_roots,
            state_root=manifest.state_root,
            size_bytes=sum(stored.size_bytes for stored in manifest.pieces),
            has_deltas=any(chunk.base is not UNSET for chunk in manifest.chunks),
            packs=pack_ends([manifest]),
            pieces=tuple(
                replace(s, extents=())
                for s in manifest.pieces
                if s.rank is None and s.piece.offsets is UNSET
            ),
            leaves=() if placement is None else hash_leaves(placement, manifest, state, fetch),
        )

    def _follow(self, ticket: Ticket, node: int) -> Repository:
        """Read the log up to the ticket's entry. A shared file system may show it late."""
        known = self._followed
        if (
            known is not None
            and ticket.generation not in known.log.state.generations
            and not known.is_there()
        ):
            # The folder was replaced or rolled back, which always starts a new generation.
            self._followed = None
        end = self._clock.monotonic() + REPLY_TIMEOUT_S
        while True:
            with suppress(NoCheckpoint):
                if self._followed is None:
                    self._followed = Repository.open(self._tier, self._lineage, self._nonces)
                else:
                    self._followed.refresh()
                if (
                    ticket.generation in self._followed.log.state.generations
                    and self._followed.log.head >= ticket.log_head
                ):
                    return self._followed
            if self._clock.monotonic() > end:
                raise Refused(
                    f"node {node} does not see the coordinator's files in {name_of(self._tier)}: "
                    "all ranks need the same folder"
                )
            self._followed = None
            self._clock.sleep(_POLL_S)


def _share(
    state: NodeState, placement: Placement, node: int, tiled: bool
) -> Iterator[tuple[AnyPart, memoryview | None]]:
    """Yield the parts to write, with their bytes if those stay in memory.

    Pieces that the placement omits are written whole. With `tiled`, boxes are split by columns.
    Otherwise they are split where a 1 MiB leaf of the tensor begins (see `leaves.py`).
    """
    own = [
        [Box(shard.offsets, shard.shape) for shard in layout if shard.node == node]
        for layout in placement.layouts
    ]
    planned = {piece.pointer: (piece, own[layout]) for piece, layout in placement.pieces}
    for pointer, (_, boxes) in planned.items():
        if boxes and pointer not in state.unsharded and pointer not in state.tensors:
            raise CheckFailed(f"node {node} was planned to write {pointer}, but does not hold it")
    for pointer, part in state.unsharded.items():
        if pointer not in planned or planned[pointer][1]:
            yield part, part.data if isinstance(part, Part) else None
    for pointer, held in state.tensors.items():
        piece, boxes = planned.get(pointer, (held, [whole(held.shape)]))
        if (piece.dtype, piece.shape) != (held.dtype, held.shape):
            raise CheckFailed(
                f"node {node} holds {pointer} with another dtype or shape than planned"
            )
        if pointer not in planned and (reason := misfit(boxes[0], state.boxes(pointer))):
            raise CheckFailed(f"the ranks' shards do not make up {pointer}: {reason}")
        if tiled and pointer in planned:
            boxes = [tile for box in boxes for tile in _tiles(box, ITEM_BYTES[piece.dtype])]
        elif pointer in planned:
            boxes = [half for box in boxes for half in split_at_leaf(box, piece)]
        for box in boxes:
            shard = _shard(piece, box)
            read = partial(state.read_box, pointer, box)
            segments = state.segments(pointer, box)
            yield (
                LatePart(shard, size_of(shard), read, None if tiled else LEAVES, segments),
                segments[0].data if len(segments) == 1 else None,
            )


def _shard(piece: Piece, box: Box) -> Piece:
    if box.shape == piece.shape:
        return piece
    return replace(shard_piece(piece, box), pointer=shard_pointer(piece.pointer, box.offsets))


def _tiles(box: Box, item_bytes: int) -> list[Box]:
    """Split a box along its second dimension, unless the tiles would cost more metadata than they
    save reading.
    """
    num = min(
        TILES, box.volume * item_bytes // _MIN_TILE_BYTES, box.shape[1] if len(box.shape) > 1 else 1
    )
    if num < 2:
        return [box]
    return [
        Box(
            (box.offsets[0], box.offsets[1] + start, *box.offsets[2:]),
            (box.shape[0], end - start, *box.shape[2:]),
        )
        for start, end in itertools.pairwise(i * box.shape[1] // num for i in range(num + 1))
    ]
