"""One rank's slots: getting them from the agent, and choosing the one to overwrite."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from msgspec import structs

from unbroken.agent.client import AgentClient, Patience
from unbroken.core.errors import UnbrokenError
from unbroken.core.host.os import available_memory_bytes
from unbroken.core.journal.records import SlotIndex
from unbroken.core.limits import MILESTONE_WAIT_S, NUM_SLOTS
from unbroken.core.log import logger
from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import NeedSlots, Ready, Slots
from unbroken.snapshot.capture.frozen import FrozenSlot
from unbroken.snapshot.capture.pages import SlotPages
from unbroken.snapshot.slots import Slot, map_slots, pick, writable
from unbroken.state.tree import Item
from unbroken.training.snapshots.memory_plan import MemoryPlan, must_give_back, spare_bytes
from unbroken.training.snapshots.memory_plan import on_disk as plan_on_disk

_MAX_UNUSED_BYTES = 1 << 20
_MEMORY_CHECK_S = 2.0
_POLL_S = 0.002


class SlotPool:
    """The shared-memory buffers (slots) into which one rank copies its snapshots.

    Call `claim` for a slot to overwrite, fill it, and call `publish`. A slot is not claimed while
    its snapshot must stay:

        State        Its snapshot                                    May not be replaced by
        -----------  ----------------------------------------------  ----------------------
        outstanding  is meant for storage, and has no outcome yet    a memory snapshot
        awaited      is outstanding, and is a milestone              any snapshot
        needed       is outstanding, or is the newest                a memory snapshot
        on its way   is the newest, and some node or copy lacks it   (no new one is begun)

    The agent *holds* a slot while it needs the contents. The *outcome* of a snapshot is the agent's
    report that its checkpoint was committed, has failed or was superseded.

    Uses no collectives. Only `publish` may be called outside the training thread.

    Args:
        directory: Takes the slots that do not fit in memory.
        persists_all: No snapshot that was meant for storage may be superseded, as `keep_best`
            requires.
        unwritten_step: The step that the run has resumed from if the agent has yet to persist it.

    Attributes:
        memory: Where the slots go. By default they are in memory if the agent finds room.
        device: The accelerator that the snapshots come from, if any.
        frozen: The slot of the frozen tensors.
    """

    def __init__(
        self,
        link: AgentClient,
        clock: Clock,
        rank: int,
        generation: int,
        *,
        directory: str = "",
        persists_all: bool = False,
        unwritten_step: int = -1,
    ) -> None:
        self.link = link
        self.rank = rank
        self.generation = generation
        self.memory = MemoryPlan(ranks=(), available_bytes=0)
        self.device: torch.device | None = None
        self.pages: dict[Slot, SlotPages] = {}
        self.frozen = FrozenSlot(rank, self._request_frozen)
        self._clock = clock
        self._directory = directory
        self._persists_all = persists_all
        self._slots: list[Slot] = []
        self._slot_bytes = 0
        self._has_opened_frozen = False
        self._agent_cpu_ms = 0
        self._memory_check_s = 0.0

        # What the slots hold.
        self._newest: Ready | None = None
        self._unwritten_step = unwritten_step
        self._incomplete_step = -1
        self._awaited_until: dict[Slot, float] = {}
        """For each slot whose snapshot is meant for storage, when the wait for its outcome ends."""

    # Getting and returning slots

    def follow_plan(self, memory: MemoryPlan, size_bytes: int) -> None:
        """Get the planned slots. Their pages are prepared in the background."""
        self.memory = memory
        self.reserve(size_bytes, wait=False)
        Slot.map_ahead([])  # drop the mappings that a hot standby has made in advance

    def find_device(self, items: Sequence[Item]) -> None:
        """Set `device` if any of these items is on an accelerator."""
        if self.device is not None:
            return
        live: list[Any] = [item.data for item in items if type(item.data) is not bytes]
        if on_devices := [tensor for tensor in live if not tensor.is_cpu]:
            self.device = on_devices[0].device

    def reserve(self, size_bytes: int, *, shrink: bool = False, wait: bool = True) -> None:
        """Get slots of at least this size, reusing those of an earlier process.

        Args:
            size_bytes: The size of a snapshot.
            shrink: Replace slots that are much larger.
            wait: If False, allocate the pages of new slots in the background. A snapshot then waits
                only for its own slot.
        """
        # With `shrink`, a slot may be 4 % and 1 MiB too large.
        most_bytes = size_bytes + size_bytes // 25 + _MAX_UNUSED_BYTES if shrink else None
        if self._slots and size_bytes <= self._slot_bytes <= (most_bytes or self._slot_bytes):
            return
        is_growing = 0 < self._slot_bytes < size_bytes
        self._close_slots()
        spare = spare_bytes(size_bytes) * (4 if is_growing else 1)
        on_disk = self.memory.slots_on_disk
        request = NeedSlots(
            size_bytes=size_bytes,
            num=self.memory.num_slots,
            spare_bytes=spare,
            most_bytes=most_bytes,
            on_disk=on_disk,
        )
        self._slots = self._request(request, wait=wait)
        self._agent_cpu_ms = self._slots[0].agent_cpu_ms
        self._slot_bytes = min(slot.size_bytes for slot in self._slots)
        self.pages = {slot: SlotPages(slot) for slot in self._slots}
        SlotPages.prepare_in_background(self.pages.values())

    def must_give_back(self, *, is_copying: bool) -> bool:
        """Return True if the job is about to run out of host memory, and the slots can go (I23)."""
        now_s = self._clock.monotonic()
        if now_s < self._memory_check_s or not self._slots:
            return False
        self._memory_check_s = now_s + _MEMORY_CHECK_S
        if not must_give_back(self.memory, available_memory_bytes()):
            return False
        if is_copying or any(map(self._is_outstanding, self._slots)):
            self._memory_check_s = now_s
            return False
        return True

    def move_to_disk(self) -> None:
        """Replace the slots with files. The agent keeps the newest snapshot until the next one."""
        logger.warning(
            f"rank {self.rank}: host memory is running out, so snapshots are now staged on disk, "
            "which is slower"
        )
        self.memory = plan_on_disk(self.memory)
        self._close_slots()
        self.reserve(self._slot_bytes)

    def use_agent(self, link: AgentClient, generation: int) -> None:
        """Call after `close`. The new agent supplies slots at the next `reserve`."""
        self.link = link
        self.generation = generation
        self._has_opened_frozen = False

    def close(self) -> None:
        """Unmap the slots. Their content stays with the agent."""
        self._close_slots()
        self.frozen.close()

    # Questions, which claim nothing

    def has_room(self) -> bool:
        """Return True if a snapshot for storage could start now."""
        return not self._is_storage_full() and self._has_slot(self._is_awaited)

    def has_spare(self) -> bool:
        """Return True if a memory-only snapshot could start now."""
        if self._is_newest_on_its_way() or not self._has_slot(self._is_needed):
            return False
        # A memory snapshot does not wait for a thread to map the slot that it would get.
        unmapped = [slot for slot, pages in self.pages.items() if pages.is_in_preparation]
        return not unmapped or not set(writable(self._slots, self._is_needed)[:1]) & set(unmapped)

    def is_writing(self) -> bool:
        """Return True while the agent persists one of this rank's snapshots, or is about to."""
        return any(map(self._is_being_written, self._slots))

    def take_agent_cpu_s(self) -> float:
        """Return the agent's CPU time since the last call, which it writes into the slots."""
        before_ms = self._agent_cpu_ms
        if self._slots:
            self._agent_cpu_ms = self._slots[0].agent_cpu_ms
        return (self._agent_cpu_ms - before_ms) % (1 << 32) / 1000

    # A slot's way from claimed to published

    def claim(self, wait_s: float, *, memory_only: bool) -> Slot | None:
        """Give up a slot's snapshot, and return the slot. None if all are needed for `wait_s`."""
        deadline_s = self._clock.monotonic() + wait_s
        patience = Patience(
            self.link, self._clock, "for memory: earlier snapshots are still being written", wait_s
        )
        while (slot := self._pick(memory_only=memory_only)) is None:
            if self._clock.monotonic() >= deadline_s or self.link.lost is not None:
                return None
            self.link.poll()
            patience.look()
            self._clock.sleep(_POLL_S)
        self._awaited_until.pop(slot, None)
        if self._is_newest(slot):
            self._newest = None
        return slot

    def claim_for_thread(self) -> Slot | None:
        """Like `claim`, for a trailing snapshot, whose thread cannot ask the agent for anything."""
        if not self._has_opened_frozen:
            self.frozen.open()
            self._has_opened_frozen = True
        return self.claim(0.0, memory_only=True)

    def publish(self, slot: Slot, index: SlotIndex, *, memory_only: bool) -> None:
        """Tell the agent that a slot is READY."""
        ready = Ready(
            generation=index.generation,
            step=index.step,
            rank=index.rank,
            slot=self._slots.index(slot),
            milestone=index.milestone,
            memory_only=memory_only,
            early=index.early,
        )
        self.link.send(ready)
        self._newest = ready

    def keep_for_storage(self, slot: Slot) -> None:
        """Protect a slot until the agent has reported the outcome of its checkpoint."""
        self._awaited_until[slot] = self._clock.monotonic() + MILESTONE_WAIT_S

    def promote(self, step: int) -> bool:
        """Have the memory-only snapshot of this boundary persisted. False if there is none."""
        newest = self._newest
        if newest is None or newest.step != step or newest.early or not newest.memory_only:
            return False
        self._newest = structs.replace(newest, memory_only=False)
        self.link.send(self._newest)
        self.keep_for_storage(self._slots[newest.slot])
        return True

    def mark_incomplete(self, step: int) -> None:
        """Some rank has no part of this step's memory snapshot, so ours need not be kept."""
        self._incomplete_step = step

    def _close_slots(self) -> None:
        for slot in self._slots:
            slot.close()
        self.pages = {}
        self._slots = []
        self._newest = None
        self._awaited_until = {}

    def _request_frozen(self, size_bytes: int, num: int) -> list[Slot]:
        return self._request(
            NeedSlots(
                size_bytes=size_bytes, num=num, on_disk=int(self.memory.frozen_on_disk), frozen=True
            )
        )

    def _request(self, request: NeedSlots, *, wait: bool = True) -> list[Slot]:
        request = structs.replace(
            request, directory=self._directory, keeps_copies=self.memory.keeps_copies
        )
        slots = map_slots(*self.link.ask(request, Slots))
        if sum(slot.is_on_disk for slot in slots) > request.on_disk:
            logger.warning(
                f"rank {self.rank}: host memory is short, so snapshots are staged on disk, which "
                "is slower"
            )
        if not wait:
            return slots
        try:
            for slot in slots:
                slot.allocate()
        except (UnbrokenError, OSError):
            for slot in slots:
                slot.close()
            raise
        return slots

    # Which snapshots must stay

    def _pick(self, *, memory_only: bool) -> Slot | None:
        if memory_only:
            return pick(self._slots, self._is_needed)
        return None if self._is_storage_full() else pick(self._slots, self._is_awaited)

    def _is_newest(self, slot: Slot) -> bool:
        return self._newest is not None and self._slots[self._newest.slot] is slot

    def _has_slot(self, is_kept: Callable[[Slot], bool]) -> bool:
        """Return True if `pick` would find a slot, or if there are none yet."""
        ready = [slot for slot in self._slots if slot.is_ready]
        for slot in self._slots:
            if not slot.held and (slot not in ready or (len(ready) > 1 and not is_kept(slot))):
                return True
        return not self._slots

    def _is_outstanding(self, slot: Slot) -> bool:
        """Return True for a snapshot that is meant for storage and has no outcome yet.

        The agent may not hold the slot yet. The state ends after `MILESTONE_WAIT_S`: if another
        rank lacks the snapshot, no outcome arrives until there is a newer one, which needs this
        slot.
        """
        is_recent = self._clock.monotonic() < self._awaited_until.get(slot, 0.0)
        return is_recent and not self.link.knows_outcome(slot.step, slot.milestone)

    def _is_awaited(self, slot: Slot) -> bool:
        """Return True for a snapshot that not even the next checkpoint may replace."""
        return (slot.milestone or self._persists_all) and self._is_outstanding(slot)

    def _is_needed(self, slot: Slot) -> bool:
        """Return True for a snapshot that a memory-only one must not replace.

        The newest must get the time to be held and copied to a peer.
        """
        if self._is_outstanding(slot):
            return True
        return self._is_newest(slot) and not self._newest_gives_way()

    def _newest_gives_way(self) -> bool:
        """Return True if the next memory snapshot may replace the newest one.

        That holds only for a memory-only snapshot, and in two cases:

        - Some rank lacks its part, so the snapshot is of no use.
        - It is in the last slot, which the agent does not hold. The other slots are being written
          to storage or copied to a peer.
        """
        if self._newest is None or not self._newest.memory_only:
            return False
        is_in_last_slot = sum(map(self._is_being_written, self._slots)) >= len(self._slots) - 1
        is_in_last_slot |= any(slot.is_in_transit for slot in self._slots)
        return is_in_last_slot or self._newest.step == self._incomplete_step

    def _is_newest_on_its_way(self) -> bool:
        """Return True until all nodes have the newest memory snapshot and its copies.

        If newer snapshots kept replacing it, no copy to a peer might ever finish.
        """
        if self._newest is None or not self._newest.memory_only or self._newest_gives_way():
            return False
        slot = self._slots[self._newest.slot]
        return slot.is_ready and not slot.held

    def _is_storage_full(self) -> bool:
        """Return True if one checkpoint is being written and another waits.

        A third would put more than `lose_at_most` at risk.
        """
        return sum(map(self._is_being_written, self._slots)) >= NUM_SLOTS

    def _is_being_written(self, slot: Slot) -> bool:
        if not slot.held:
            return False
        step = slot.point.last_boundary
        # The run has resumed from this snapshot of an earlier generation, which the agent persists.
        is_base = step == self._unwritten_step and slot.stamp[0] < self.generation
        is_for_storage = slot in self._awaited_until or is_base
        return is_for_storage and not self.link.knows_outcome(step, slot.milestone)
