"""Plan the memory that a run adds on one node: how many slots each rank gets, and where.

The plan is the first of these that fits the host's memory:

1. Three slots for each rank, and the copies of another node's snapshots (`with_third_slot`).
2. Two slots, and the copies.
3. Two slots, without the copies unless they are small.
4. The same with the frozen tensors on disk, and then with one or both slots on disk too.

The last two slots move to disk instead of being dropped. With one slot, a kill during the copy
would leave no snapshot.

`slot_planning.py` is the caller. The functions are pure, and accept tensors on the meta device.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

import torch
from msgspec import Struct, structs
from torch.nn.parameter import is_lazy

from unbroken.core.journal.records import Piece
from unbroken.core.limits import MAX_SLOTS, NUM_SLOTS
from unbroken.snapshot.capture.copying import Replicas, is_frozen, left_to_others, plan_slot
from unbroken.snapshot.capture.reserve import RESERVE_BYTES
from unbroken.snapshot.capture.row_sums import work_bytes
from unbroken.snapshot.slots import HEADROOM, slot_bytes
from unbroken.state import sharded, tensors
from unbroken.state.engine import Engine
from unbroken.state.flatten import Item

AGENT_BYTES = 256 << 20
"""Kept free for the agent's write buffers."""

_INDEX_BYTES_PER_MOMENT = 768
_SMALL_COPY_BYTES = 16 << 20
"""Copies up to this size, such as the random states of replicas, are kept even if memory
is short.
"""


class RankMemory(Struct, frozen=True, kw_only=True):
    """One rank's needs in bytes.

    Attributes:
        slot_bytes: Each of its snapshot slots, without spare room.
        frozen_bytes: Its slot for frozen tensors.
        buffer_bytes: Gradient buffers in host memory.
        device_bytes: Gradient buffers, temporaries and the reserve for a rescue on its accelerator.
        growth_bytes: Host memory that training itself will still allocate for gradients and
            optimizer state.
        copy_bytes: The memory that another node needs for its copies of this rank's snapshots.
    """

    slot_bytes: int = 0
    frozen_bytes: int = 0
    buffer_bytes: int = 0
    device_bytes: int = 0
    growth_bytes: int = 0
    copy_bytes: int = 0


class MemoryPlan(Struct, frozen=True, kw_only=True):
    """How much memory a node's snapshots take, and which of their slots are on disk.

    A slot on disk is a mapped file, whose pages the kernel writes out when memory is short.

    `peer_bytes` is what the copies of another node's snapshots need. They are made only if
    `keeps_copies` is set.
    """

    ranks: tuple[RankMemory, ...]
    available_bytes: int
    slots_on_disk: int = 0
    frozen_on_disk: bool = False
    peer_bytes: int = 0
    keeps_copies: bool = True
    num_slots: int = NUM_SLOTS

    @property
    def state_bytes(self) -> int:
        """The size of one snapshot of the node."""
        return sum(rank.slot_bytes + rank.frozen_bytes for rank in self.ranks)

    @property
    def changing_bytes(self) -> int:
        """The part of `state_bytes` that each checkpoint may have to write."""
        return sum(rank.slot_bytes for rank in self.ranks)

    @property
    def snapshot_bytes(self) -> int:
        """The host memory of the slots."""
        return self._size(self.num_slots - self.slots_on_disk, frozen=not self.frozen_on_disk)

    @property
    def disk_bytes(self) -> int:
        """The disk space of the slots that do not fit in memory."""
        return self._size(self.slots_on_disk, frozen=self.frozen_on_disk)

    @property
    def host_bytes(self) -> int:
        """The host memory of slots, peer copies and gradient buffers."""
        return self.snapshot_bytes + self.keeps_copies * self.peer_bytes + self.buffer_bytes

    @property
    def buffer_bytes(self) -> int:
        """The host memory of gradient buffers."""
        return sum(rank.buffer_bytes for rank in self.ranks)

    @property
    def device_bytes(self) -> int:
        """The most memory added on one accelerator."""
        return max(rank.device_bytes for rank in self.ranks)

    @property
    def fits(self) -> bool:
        """True if enough memory remains for the agent, for the rest of training, and for what
        cannot be predicted.
        """
        return self.host_bytes <= self.available_bytes * (1 - HEADROOM) - AGENT_BYTES - sum(
            rank.growth_bytes for rank in self.ranks
        )

    def _size(self, slots: int, *, frozen: bool) -> int:
        return sum(
            slots * (rank.slot_bytes + spare_bytes(rank.slot_bytes)) + frozen * rank.frozen_bytes
            for rank in self.ranks
        )


def spare_bytes(size_bytes: int) -> int:
    """Return the room that a new slot gets for a state that grows a little."""
    return size_bytes // 128 + (64 << 10)


def plan_memory(
    ranks: Sequence[RankMemory], available_bytes: int, peer_bytes: int = 0
) -> MemoryPlan:
    """Keep as much in memory as fits, with two slots for each rank.

    Frozen tensors are the first to move to disk, because they are written only once.

    Args:
        ranks: The needs of each rank of the node.
        available_bytes: Free host memory within the cgroup's limit, plus that of slots and copies
            which already exist.
        peer_bytes: The sum of `copy_bytes` over the ranks of the node that this one copies.
    """
    best = MemoryPlan(ranks=tuple(ranks), available_bytes=available_bytes, peer_bytes=peer_bytes)
    without_copies = structs.replace(best, keeps_copies=peer_bytes <= _SMALL_COPY_BYTES)
    plans = [
        best,
        without_copies,
        *(
            structs.replace(without_copies, frozen_on_disk=True, slots_on_disk=num)
            for num in range(NUM_SLOTS + 1)
        ),
    ]
    return next((plan for plan in plans if plan.fits), plans[-1])


def on_disk(plan: MemoryPlan) -> MemoryPlan:
    """Return the plan that leaves all host memory to the job."""
    return structs.replace(
        plan,
        slots_on_disk=plan.num_slots,
        frozen_on_disk=True,
        keeps_copies=plan.peer_bytes <= _SMALL_COPY_BYTES,
    )


def must_give_back(plan: MemoryPlan, available_bytes: int) -> bool:
    """Return True if the slots should move to disk: less than half of the planned headroom is free,
    and the slots hold more memory than is free.
    """
    return available_bytes < min(plan.snapshot_bytes, plan.available_bytes * HEADROOM / 2)


def with_third_slot(plan: MemoryPlan) -> MemoryPlan | None:
    """Return the plan with `MAX_SLOTS`, or None unless everything then fits in memory."""
    larger = structs.replace(plan, num_slots=MAX_SLOTS)
    return larger if larger.fits and plan.keeps_copies and not plan.disk_bytes else None


def rank_memory(
    items: Sequence[Item],
    future: Sequence[Item],
    *,
    rank: int,
    replicas: Replicas,
    gradient_bytes: int,
    remote: Replicas | None = None,
) -> RankMemory:
    """Compute one rank's needs with the same layout code that takes snapshots.

    Meta tensors count as being on an accelerator.

    Args:
        items: Its state. `tensor_item` describes a meta tensor.
        future: State that does not exist yet, from `future_moments`.
        rank: Its global rank.
        replicas: The ranks of its node that hold the same tensors.
        gradient_bytes: The size of its gradient buffers.
        remote: The ranks of other nodes that hold the same tensors, or None if no peer copies are
            made.
    """
    state = [*items, *future]
    others = left_to_others(state, rank, replicas)
    frozen = [item for item in items if is_frozen(item) and item.piece not in others]
    index = plan_slot(state, elsewhere=others | {item.piece for item in frozen})
    uses_device = not all(map(_is_on_host, items))
    on_device = [item.nbytes for item in state if not _is_on_host(item)]
    trained = [item for item in items if item.piece.kind == "parameter"]
    copied = (
        []
        if remote is None
        else [item for item in state if item.piece not in others and not _has_replica(item, remote)]
    )
    return RankMemory(
        slot_bytes=slot_bytes(index) + len(future) * _INDEX_BYTES_PER_MOMENT,
        frozen_bytes=slot_bytes(plan_slot(frozen)) if frozen else 0,
        buffer_bytes=0 if uses_device else gradient_bytes,
        device_bytes=gradient_bytes + RESERVE_BYTES + work_bytes(on_device) if uses_device else 0,
        growth_bytes=sum(item.nbytes for item in (*future, *trained) if _is_on_host(item)),
        copy_bytes=sum(item.nbytes * (1 if is_frozen(item) else NUM_SLOTS) for item in copied),
    )


def remote_replicas(
    rank: int, layouts: Sequence[tuple[str, str]], node_ranks: Sequence[int]
) -> Replicas:
    """Return a rank's replicas on other nodes, given `layout_of` for every rank."""
    return Replicas.among(rank, dict(enumerate(layouts))).without(node_ranks)


def future_moments(
    optimizers: Iterable[torch.optim.Optimizer], engines: Collection[Engine] = ()
) -> list[Item]:
    """Predict the state of optimizers that have not stepped yet.

    Slots are resized later if the prediction is wrong.
    """
    found: list[Item] = []
    for optimizer in optimizers:
        if getattr(optimizer, "state", None):
            continue
        for number, group in enumerate(optimizer.param_groups):
            # SGD keeps one tensor per parameter if it has momentum. Others are assumed to be like
            # Adam, which keeps two, or three with amsgrad.
            num = (
                int(bool(group["momentum"]))
                if isinstance(optimizer, torch.optim.SGD)
                else 2 + bool(group.get("amsgrad"))
            )
            masters = [master for engine in engines for master in engine.masters(optimizer, number)]
            for parameter in (
                masters or [p for p in group["params"] if p.requires_grad and not is_lazy(p)]
            ) * num:
                item = tensor_item(f"/optimizer/state/{len(found)}", parameter, "optimizer_state")
                if masters:  # a shard, which the other ranks of the node cannot stage
                    item.piece = structs.replace(
                        item.piece,
                        offsets=(0,) * parameter.dim(),
                        global_shape=tuple(parameter.shape),
                    )
                found.append(item)
    return found


def tensor_item(pointer: str, tensor: torch.Tensor, kind: str) -> Item:
    """Describe a tensor, or this rank's shard of a DTensor, for planning.

    `kind` is "parameter", "frozen" or "optimizer_state".
    """
    local, box = sharded.local(tensor), sharded.box_of(tensor)
    piece = Piece(
        pointer=pointer, dtype=tensors.name_of(local.dtype), shape=tuple(local.shape), kind=kind
    )
    return Item(
        piece
        if box is None
        else structs.replace(piece, offsets=box.offsets, global_shape=tuple(tensor.shape)),
        local,
    )


def _has_replica(item: Item, remote: Replicas) -> bool:
    return (
        item.piece.scope == "logical"
        and not item.is_partial
        and bool(remote.shards if item.piece.offsets else remote.whole)
    )


def _is_on_host(item: Item) -> bool:
    return isinstance(item.data, bytes) or item.data.is_cpu
