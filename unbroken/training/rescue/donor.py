"""Write the snapshot of a boundary into a slot, for this rank or for an absent replica.

If rank 1 of a DDP job is killed, the agent still has its step record, and rank 0 has the same
weights and optimizer state. Rank 0's rescue thread joins the two into rank 1's snapshot.
"""

from __future__ import annotations

import contextlib
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec import structs

from unbroken.agent.client import AgentClient
from unbroken.agent.rescue.record_file import Record
from unbroken.core.journal.records import Piece
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.ports import failpoint
from unbroken.core.protocol.messages import Slots
from unbroken.core.protocol.rescue_messages import Borrow
from unbroken.snapshot.capture.copying import (
    Replicas,
    is_frozen,
    left_to_others,
    plan_slot,
)
from unbroken.snapshot.capture.frozen import FrozenSlot
from unbroken.snapshot.capture.slot_writer import SlotWriter
from unbroken.snapshot.slots import Hashes, Slot, map_slots, slot_bytes
from unbroken.state.flatten import Item
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.differences.comparison import Differences
from unbroken.training.rescue.boundary import InDoubt, items_of
from unbroken.training.snapshots.outline import Outline


@dataclass(frozen=True)
class Donor:
    """A live rank whose large state is verified to be that of the last boundary.

    Attributes:
        point: That boundary.
        replicas: The ranks of this node that divide the copying of equal tensors.
        live, hashes: The large pieces, and their hashes by pointer, from `Boundary.verify`.
    """

    exchange: Exchange
    differences: Differences
    link: AgentClient
    point: StepPoint
    outline: Outline
    replicas: Replicas
    live: Sequence[Item]
    hashes: Mapping[str, Hashes]

    def give(self, rank: int, record: Record, elsewhere: Container[int]) -> None:
        """Write the slot that `rank` would have written.

        `elsewhere` has the ranks of this node whose slots another node writes. Raises InDoubt, and
        leaves the slot incomplete, unless it is exact (I18).
        """
        part = record.step_part()
        world_size = self.exchange.world_size
        items = self.differences.as_stored_by(
            rank, items_of(record, self.live), self.outline.classify
        )
        if rank != self.exchange.rank:
            self._require_replicated(rank, items)

        replicas = self.replicas.without(elsewhere)
        others = left_to_others(items, rank, replicas)
        frozen = [item for item in items if is_frozen(item) and item.piece not in others]
        with contextlib.ExitStack() as stack:
            frozen_slot = stack.enter_context(
                contextlib.closing(FrozenSlot(rank, partial(self._borrow, rank, frozen=True)))
            )
            known: dict[Piece, Hashes] = frozen_slot.stage(frozen) if frozen else {}
            index = plan_slot(
                items,
                generation=part.generation,
                step=part.step,
                rank=rank,
                world_size=world_size,
                milestone=part.milestone,
                # Other ranks may have ordinary snapshots of this step, which list other pieces.
                # With a `stage` of its own, this slot need not list the same ones as theirs.
                stage=world_size + rank,
                elsewhere=others | known.keys(),
            )
            index = structs.replace(index, early=part.early)
            known |= {
                piece: self.hashes[piece.pointer]
                for piece in others
                if piece.pointer in self.hashes
            }
            (slot,) = self._borrow(rank, slot_bytes(index), 1)
            stack.callback(slot.close)
            slot.populate()
            writer = SlotWriter(slot, index, frozen_slot.id)
            capture = writer.capture(items, known, unique=replicas.unique(items), is_audited=True)
            found = {piece: one.fingerprint for piece, one in known.items()} | capture.wait()
            failpoint("rescue.copied")
            for piece, fingerprint in found.items():
                verified = self.hashes.get(piece.pointer)
                if verified is not None and fingerprint != verified.fingerprint:
                    raise InDoubt(f"{piece.pointer} was written while it was being copied")
            writer.finish(known | capture.finish())

    def _require_replicated(self, rank: int, items: Sequence[Item]) -> None:
        for item in items:
            if item.piece.pointer in self.hashes and (
                item.piece.scope == "rank" or item.is_partial
            ):
                raise InDoubt(
                    f"it cannot stand in for rank {rank}, which had its own {item.piece.pointer}"
                )

    def _borrow(self, rank: int, size_bytes: int, num: int, *, frozen: bool = False) -> list[Slot]:
        request = Borrow(rank=rank, size_bytes=size_bytes, num=num, frozen=frozen)
        slots = map_slots(*self.link.ask(request, Slots))
        for slot in slots:
            slot.allocate()
        return slots
