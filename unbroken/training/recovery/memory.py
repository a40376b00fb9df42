"""Read one rank's state from the memory snapshot of its node.

Every piece is verified against its hash from the time of capture (I3).

Large tensors are first copied into the live ones, which `check_copied` then hashes on their device.
That one hash finds both a corrupt slot and load code that changes a tensor. If the slot is corrupt,
the tensors are loaded again from another source. Everything else is verified before it is used.
"""

from __future__ import annotations

from collections.abc import MutableMapping, Sequence

from unbroken.agent.client import AgentClient
from unbroken.core.codec.finite import poison
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.core.protocol.messages import OldSlots, Plan, Slots
from unbroken.core.tensors.ownership import whole_piece
from unbroken.snapshot.capture.copying import checksums, fingerprints
from unbroken.snapshot.node_snapshot import NodeSnapshot, Staged
from unbroken.snapshot.slots import LARGE_BYTES, Hashes, map_slots
from unbroken.state.flatten import Item
from unbroken.store.packs.shards import box_of
from unbroken.store.pipeline import on_own_cores
from unbroken.training.recovery.sources import Loaded, Shares, is_loaders

COPIED_FIRST = ("parameter", "frozen", "optimizer_state")


def open_snapshot(link: AgentClient, plan: Plan) -> NodeSnapshot:
    """Map the plan's slots. Raises Damaged if they hold another step or their replicas differ."""
    slots = map_slots(*link.ask(OldSlots(slots=plan.slots), Slots))
    try:
        snapshot = NodeSnapshot(slots)
        if (snapshot.step, snapshot.generation) != (plan.step, plan.stored_generation):
            raise Damaged(
                "memory slots",
                f"hold step {snapshot.step} of generation {snapshot.generation}, not the planned "
                "snapshot",
            )
        if wrong := list(snapshot.diverged()):
            raise Damaged(
                "memory slots",
                f"{len(wrong)} pieces are not the same on all ranks, first {wrong[:3]}",
            )
    except Damaged:
        for slot in slots:
            slot.close()
        raise
    return snapshot


def from_own_slot(
    snapshot: NodeSnapshot, rank: int, shares: Shares, *, root: str, verifies_first: bool
) -> Loaded | None:
    """Return views of the pieces that this rank captured, or None if it was on another node or had
    other shards.

    Args:
        snapshot: This node's snapshot.
        rank: This rank.
        shares: Returns the box (shard) of each sharded tensor that this rank needs.
        root: The state root if the snapshot is committed.
        verifies_first: Verify the large tensors too. Otherwise they are left `unverified`, and the
            caller must call `check_copied` after loading them.

    Raises:
        Damaged: The snapshot does not verify.
    """
    if rank not in snapshot.ranks:
        return None
    staged = snapshot.of_rank(rank)
    boxes = shares(whole_piece(one.piece) for one in staged)
    if any(boxes.get(one.piece.pointer) != box_of(one.piece) for one in staged):
        return None
    for slot in {one.slot for one in staged if one.slot is not None and one.rank == rank}:
        slot.populate()
    # The agent computed the root from bytes with the same checksums.
    loaded = Loaded({}, own=True, root=root, is_as_captured=True)
    for one in staged:
        pointer = one.piece.pointer
        is_large = (
            one.piece.kind in COPIED_FIRST
            and "float" in one.piece.dtype
            and len(one.data) >= LARGE_BYTES
        )
        loaded.pieces[pointer] = one.piece, one.data
        if is_large and not verifies_first:
            loaded.unverified[pointer] = one
        if one.piece.role == "restored":
            loaded.hashes[pointer] = Hashes(one.checksum, one.fingerprint)
        loaded.bytes_from["memory"] += len(one.data)
    on_own_cores(
        (one for one in staged if one.piece.pointer not in loaded.unverified),
        Staged.verify,
        lambda one: len(one.data),
    )
    return loaded


def check_copied(loaded: Loaded, items: Sequence[Item]) -> set[str]:
    """Verify the live tensors that were loaded from `unverified` pieces, and return the pointers of
    those that match.

    Raises:
        Damaged: A slot is corrupt. A tensor that differs for another reason, such as a load hook,
            is only left out of the result.
    """
    copied = [item for item in items if item.piece.pointer in loaded.unverified]
    matching = {item.piece.pointer for item in copied} - set(mismatched(copied, loaded.hashes))
    for pointer in loaded.unverified.keys() - matching:
        loaded.unverified[pointer].verify()
    return matching


def mismatched(items: Sequence[Item], hashes: MutableMapping[str, Hashes]) -> list[str]:
    """Return the pointers of the live items that do not have the given hashes.

    A tensor on an accelerator may have no fingerprint from there, so it is copied back to compare
    its checksum. If that matches, its fingerprint is entered in `hashes`, and later comparisons
    need no copy.
    """
    live = fingerprints(items)
    unmatched = [
        item for item in items if live[item.piece] not in hashes.get(item.piece.pointer, ())
    ]
    wrong = []
    copied_back = checksums([item for item in unmatched if item.piece.pointer in hashes])
    for piece in (item.piece for item in unmatched):
        if piece in copied_back and copied_back[piece] == hashes[piece.pointer].checksum:
            hashes[piece.pointer] = Hashes(copied_back[piece], live[piece])
        else:
            wrong.append(piece.pointer)
    return wrong


def loaders_in(snapshot: NodeSnapshot) -> list[dict[str, tuple[Piece, Buffer]]]:
    """Return every rank's loader state, for a rank that may take over others' units.

    Raises Damaged if it does not verify.
    """
    return [
        {one.piece.pointer: _verified(one) for one in snapshot.own(rank) if is_loaders(one.piece)}
        for rank in snapshot.ranks
    ]


def require_sound(loaded: Loaded, plan: Plan, rank: int) -> None:
    """Raise Damaged if the model of an uncommitted snapshot has NaN or infinity.

    That saves a second restart. The agent scans all of the state before it commits it, and the run
    goes back if only the optimizer state is not finite.
    """
    if plan.state_root:
        return
    # Each replica scans its own slot.
    of_others = {pointer for pointer, one in loaded.unverified.items() if one.rank != rank}
    own = (
        stored
        for pointer, stored in loaded.pieces.items()
        if pointer not in of_others and stored[0].kind != "optimizer_state"
    )
    scans = on_own_cores(own, lambda stored: poison(*stored), lambda stored: len(stored[1]))
    if found := list(filter(None, scans)):
        raise Damaged(
            f"memory slot of rank {rank}",
            f"the state of step {plan.step} in it is poisoned: {found[0]}",
        )


def _verified(staged: Staged) -> tuple[Piece, Buffer]:
    staged.verify()
    return staged.piece, staged.data
