"""The agent's table of the slots on its node, and of the snapshots that they hold.

The agent owns the slots, so they outlive the workers that filled them. A slot stays open while a
cut needs it, or while it is in one of these states:

- *given* to a rank, which writes its snapshots there
- *lent* to a rescue that has found no free slot
- *offered* to the next restore, after it was *adopted* from a file on the local disk

A slot of frozen tensors stays while it is its rank's newest, or a snapshot depends on it.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from unbroken.checkpoint.restore_plan import MemoryCut
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.limits import NUM_SLOTS
from unbroken.core.protocol.messages import NeedSlots, SlotSource
from unbroken.snapshot.allocator import create_slot
from unbroken.snapshot.slots import HEADER_BYTES, Slot

MAX_SLOTS_PER_RANK = 16
"""A larger request indicates a bug."""


class SnapshotId(NamedTuple):
    """Names one snapshot across ranks and nodes. Ids sort from old to new."""

    step: int
    generation: int
    milestone: bool
    world_size: int
    at_boundary: bool = True

    @classmethod
    def of(cls, cut: MemoryCut) -> SnapshotId:
        return cls(cut.step, cut.generation, cut.milestone, cut.world_size, not cut.early)

    @property
    def point(self) -> StepPoint:
        return StepPoint(self.step, self.at_boundary)

    def cut(self, slots: tuple[SlotSource, ...]) -> MemoryCut:
        """Return the cut of this snapshot, given its slots on this node."""
        return MemoryCut(
            generation=self.generation,
            step=self.step,
            world_size=self.world_size,
            milestone=self.milestone,
            early=self.point.early,
            slots=slots,
        )


@dataclass
class _Entry:
    rank: int
    slot: Slot
    is_adopted: bool = False


class SlotTable:
    """The agent's table of the slots on its node.

    `give` hands slots to a rank, `cuts` finds the complete snapshots in them, `hold` keeps one from
    being overwritten, and `sweep` closes the slots that nothing needs.

    A slot's number is unique for the life of the table; a rank's slots are those it was given last.
    """

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}
        self._given: dict[int, list[int]] = {}  # the numbers of each rank's slots
        self._frozen: dict[int, Slot] = {}  # by `frozen_id`
        self._newest_frozen: dict[int, int] = {}  # the `frozen_id` of each rank's newest
        self._ids = itertools.count(1)
        self._next = 0
        self._cpu_s = 0.0
        self._lent: set[int] = set()
        self._offered: set[int] = set()
        self.keeps_copies = True
        self.num_slots = NUM_SLOTS  # of each rank

    @property
    def total_bytes(self) -> int:
        """The memory of all slots that are not on disk."""
        return sum(slot.size_bytes for slot in self._all() if not slot.is_on_disk)

    def need(self, rank: int, size_bytes: int, num: int) -> list[Slot]:
        """Return `num` memory slots of at least `size_bytes` for a rank, as `give` does."""
        return self.give(rank, NeedSlots(size_bytes=size_bytes, num=num))

    def give(self, rank: int, request: NeedSlots) -> list[Slot]:
        """Return a rank's slots, reusing those that fit.

        The rank's other slots remain until `sweep` finds that no cut needs them.

        Raises:
            UnbrokenError: There is not enough memory or disk space.
        """
        size_bytes = request.size_bytes
        num = request.num
        self.keeps_copies = request.keeps_copies
        if request.frozen and not num:
            return [self._frozen[self._newest_frozen[rank]]] if rank in self._newest_frozen else []
        if not (0 < num <= MAX_SLOTS_PER_RANK and size_bytes >= HEADER_BYTES):
            raise ValueError(
                f"{num} slots of {size_bytes} bytes: ask for 1 to {MAX_SLOTS_PER_RANK} of at "
                f"least {HEADER_BYTES}"
            )
        if request.frozen:
            slot = self._create(rank, request, on_disk=request.on_disk > 0)
            self._frozen[slot.frozen_id] = slot
            self._newest_frozen[rank] = slot.frozen_id
            return [slot]
        # Slots that hold a snapshot are reused first.
        earlier = sorted(
            self._given.get(rank, []), key=lambda number: not self._entries[number].slot.is_ready
        )
        if request.on_disk >= num:  # the job needs the memory, so reuse only slots on disk
            earlier = [number for number in earlier if self._entries[number].slot.is_on_disk]
        given = [
            number
            for number in earlier
            if size_bytes
            <= self._entries[number].slot.size_bytes
            <= (request.most_bytes or math.inf)
        ][:num]
        while len(given) < num:
            self._entries[self._next] = _Entry(
                rank, self._create(rank, request, on_disk=len(given) >= num - request.on_disk)
            )
            given.append(self._next)
            self._next += 1
        self._given[rank] = given
        self.num_slots = num
        self.charge(0.0)  # adds nothing, but writes the present total into the new slots
        return [self._entries[number].slot for number in given]

    def take_back(self) -> None:
        """Let `sweep` close every slot that no cut needs. Call only while no rank is connected."""
        self._given.clear()
        self._newest_frozen.clear()

    def slots_of(self, rank: int) -> list[Slot]:
        """Return the slots that may hold a snapshot of this rank."""
        return [
            entry.slot
            for entry in self._entries.values()
            if entry.rank == rank and not entry.is_adopted
        ]

    def adopt(self, slots: Sequence[tuple[Slot, Slot | None]]) -> None:
        """Add slots from the local disk, each with that of its frozen tensors if it has one.

        No rank writes into them. They stay until `discard_after`, and then while a cut needs them.
        """
        for slot, frozen in slots:
            if frozen is not None and frozen not in self._frozen.values():
                frozen.adopt(frozen_id=next(self._ids))
                self._frozen[frozen.frozen_id] = frozen
            slot.adopt(depends_on=0 if frozen is None else frozen.frozen_id)
            self._entries[self._next] = _Entry(slot.stamp[2], slot, is_adopted=True)
            self._offered.add(self._next)
            self._next += 1

    def lend(self, rank: int, request: NeedSlots) -> Slot:
        """Claim a slot for a rescue of this rank's state, or create one that lasts until
        `end_loans`.

        The rank's newest snapshot is spared, because the rescue may fail. Raises UnbrokenError if
        there is not enough memory.
        """
        slots = self.slots_of(rank)
        newest = max((slot.point for slot in slots if slot.is_ready), default=None)
        for slot in slots:
            if (
                slot.size_bytes >= request.size_bytes
                and not (slot.is_ready and slot.point == newest)
                and slot.claim()
            ):
                return slot
        slot = self._create(rank, request, on_disk=False)
        self._entries[self._next] = _Entry(rank, slot)
        self._lent.add(self._next)
        self._next += 1
        return slot

    def end_loans(self) -> None:
        """Let `sweep` close the slots that `lend` has created, once no cut needs them."""
        self._lent.clear()

    def find(self, sources: Sequence[SlotSource]) -> list[Slot]:
        """Return the named slots, followed by the frozen slots that they depend on.

        Raises UnbrokenError if one no longer exists.
        """
        named = self._named(sources)
        return named + [
            self._frozen[slot.depends_on] for slot in named if slot.depends_on in self._frozen
        ]

    def _named(self, sources: Sequence[SlotSource]) -> list[Slot]:
        found = []
        for source in sources:
            entry = self._entries.get(source.slot)
            if entry is None or entry.rank != source.rank:
                raise UnbrokenError(
                    f"slot {source.slot} of rank {source.rank} does not exist: ask for a new plan"
                )
            found.append(entry.slot)
        return found

    def cuts(self) -> list[MemoryCut]:
        """Return the snapshots of which this node has a READY slot of every rank, newest first
        (I5).
        """
        return [cut for cut in self.partial_cuts() if len(cut.slots) == cut.world_size]

    def partial_cuts(self) -> list[MemoryCut]:
        """Return every snapshot of which this node has a READY slot, newest first, with the slots
        that it has.
        """
        groups: defaultdict[SnapshotId, dict[int, int]] = defaultdict(dict)
        for number, entry in self._entries.items():
            generation, step, rank, world_size = entry.slot.stamp
            if entry.slot.is_ready and rank == entry.rank < world_size:
                groups[
                    SnapshotId(
                        step,
                        generation,
                        entry.slot.milestone,
                        world_size,
                        entry.slot.point.at_boundary,
                    )
                ][rank] = number
        return [
            snapshot.cut(tuple(SlotSource(rank=rank, slot=ranks[rank]) for rank in sorted(ranks)))
            for snapshot, ranks in sorted(groups.items(), reverse=True)
        ]

    def missing(self, generation: int, step: int, world_size: int) -> list[int]:
        """Ranks without a READY slot of this step's boundary."""
        stamps = {
            entry.slot.stamp
            for entry in self._entries.values()
            if entry.slot.is_ready and entry.slot.point.at_boundary
        }
        return [
            rank for rank in range(world_size) if (generation, step, rank, world_size) not in stamps
        ]

    def hold(self, cut: MemoryCut) -> bool:
        """Pin a cut's slots. Returns False, and pins none, if a rank is overwriting one."""
        taken: list[Slot] = []
        for slot in self._named(cut.slots):
            if not slot.hold(cut.generation, cut.step):
                for other in taken:
                    other.release()
                return False
            taken.append(slot)
        return True

    def release(self, cut: MemoryCut) -> None:
        """Unpin a cut's slots."""
        for source in cut.slots:
            if source.slot in self._entries:
                self._entries[source.slot].slot.release()

    def mark_in_transit(self, cut: MemoryCut | None) -> None:
        """Tell the ranks which held cut is being copied to peers, so that they need not wait."""
        marked = () if cut is None else [source.slot for source in cut.slots]
        for number, entry in self._entries.items():
            entry.slot.is_in_transit = number in marked

    def drop(self, cut: MemoryCut) -> None:
        """Free the slots of a bad cut."""
        for slot in self._named(cut.slots):
            slot.free()

    def discard_after(self, step: int) -> None:
        """Free the snapshots newer than `step`, from which a new generation resumes."""
        self._offered.clear()
        for entry in self._entries.values():
            if entry.slot.is_ready and entry.slot.step > step:
                entry.slot.free()

    def sweep(self, needed: Collection[MemoryCut], world_size: int) -> None:
        """Close the slots that are neither assigned to a current rank nor part of a needed cut."""
        for rank in [rank for rank in self._given if rank >= world_size]:
            del self._given[rank]
            self._newest_frozen.pop(rank, None)
        keep = {number for numbers in self._given.values() for number in numbers} | self._lent
        keep |= self._offered
        keep |= {source.slot for cut in needed for source in cut.slots}
        for number in [number for number in self._entries if number not in keep]:
            self._entries.pop(number).slot.close()
        used = {
            *self._newest_frozen.values(),
            *(entry.slot.depends_on for entry in self._entries.values() if entry.slot.is_ready),
        }
        for frozen_id in self._frozen.keys() - used:
            self._frozen.pop(frozen_id).close()

    def charge(self, cpu_s: float) -> None:
        """Tell the ranks of CPU time that their snapshots have cost the agent."""
        self._cpu_s += cpu_s
        for entry in self._entries.values():
            entry.slot.report_cpu(self._cpu_s)

    def close(self) -> None:
        """Close all slots."""
        for slot in self._all():
            slot.close()
        for table in (self._entries, self._given, self._frozen, self._newest_frozen):
            table.clear()

    def _all(self) -> list[Slot]:
        return [*(entry.slot for entry in self._entries.values()), *self._frozen.values()]

    def _create(self, rank: int, request: NeedSlots, *, on_disk: bool) -> Slot:
        return create_slot(
            rank,
            request.size_bytes + request.spare_bytes,
            promised_bytes=sum(
                slot.unallocated_bytes for slot in self._all() if not slot.is_on_disk
            ),
            promised_disk_bytes=sum(
                slot.unallocated_bytes for slot in self._all() if slot.is_on_disk
            ),
            directory=request.directory,
            on_disk=on_disk,
            frozen_id=next(self._ids) if request.frozen else 0,
        )
