"""Take snapshots in a worker: pick a slot, copy the state into it, and notify the agent."""

from __future__ import annotations

import threading
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from msgspec import structs

from unbroken.agent.client import AgentClient, Patience
from unbroken.compat.python import finished
from unbroken.core.errors import SaveWarning, UnbrokenError
from unbroken.core.limits import DRAIN_TIMEOUT_S, MILESTONE_WAIT_S, NUM_SLOTS
from unbroken.core.log import logger
from unbroken.core.messages import NeedSlots, Ready, Slots
from unbroken.core.os import available_memory_bytes
from unbroken.core.ports import Clock, failpoint
from unbroken.core.records import Piece, SlotIndex
from unbroken.snapshot.capture.copying import Capture, Replicas, SlotLayout, begin_slot, seal_slot
from unbroken.snapshot.capture.device_copy import BackgroundCopy, DeviceOutOfMemory
from unbroken.snapshot.capture.frozen import FrozenSlot
from unbroken.snapshot.capture.pinning import SlotPages, allocate_in_background, pin_in_background
from unbroken.snapshot.slots import Hashes, Slot, pick, writable
from unbroken.state.tree import Item
from unbroken.training.snapshots.memory_plan import MemoryPlan, must_give_back, spare_bytes
from unbroken.training.snapshots.memory_plan import on_disk as plan_on_disk
from unbroken.training.snapshots.trailing import Recorded, TrailingSnapshot

if TYPE_CHECKING:
    import torch

_MAX_UNUSED_BYTES = 1 << 20
_MEMORY_CHECK_S = 2.0


@dataclass(frozen=True)
class Taken:
    """A snapshot's copy time, and the total time that training stalled.

    `setup_s` of that went into getting a slot ready.
    """

    step: int
    capture_s: float
    stall_s: float
    size_bytes: int
    setup_s: float = 0.0


class HiddenCost(NamedTuple):
    """What snapshots have cost beyond their stalls: later delays of training, and CPU time in other
    threads and in the agent.
    """

    delay_s: float = 0.0
    cpu_s: float = 0.0


class Snapshots:
    """This rank's slots.

    Uses no collectives. `directory` takes the slots that do not fit in memory.

    Attributes:
        replicas: The ranks that share the staging with this one. By default it stages everything.
        memory: Where the slots go. By default they are in memory if the agent finds room.
        persists_all: No snapshot that was meant for storage may be superseded, as `keep_best`
            requires.
        error: Why the last `take` failed, or "" if it succeeded or only found no free slot.
        unwritten_step: The step that the run has resumed from if the agent has yet to persist it,
            else -1.
        incomplete_step: A step of whose memory snapshot some rank has no part.
        fingerprints: The step and the fingerprints of the newest snapshot at a boundary.
    """

    def __init__(
        self,
        link: AgentClient,
        clock: Clock,
        rank: int,
        world_size: int,
        generation: int,
        *,
        directory: str = "",
    ) -> None:
        self.replicas = Replicas((rank,), (rank,))
        self.memory = MemoryPlan(ranks=(), available_bytes=0)
        self.persists_all = False
        self.error = ""
        self.unwritten_step = -1
        self.fingerprints: tuple[int, dict[Piece, bytes]] = (-1, {})
        self._directory = directory
        self._link = link
        self._clock = clock
        self._rank = rank
        self._world_size = world_size
        self._generation = generation
        self._slots: list[Slot] = []
        # For the slots whose snapshot is meant for storage.
        self._awaited_until: dict[Slot, float] = {}
        self._agent_cpu_ms = 0
        self._hidden = HiddenCost()
        self._pages: dict[Slot, SlotPages] = {}
        self._device: torch.device | None = None
        self._frozen = FrozenSlot(rank, self._request_frozen)
        # By `memory_only`, because the two kinds list their pieces in different orders.
        self._layouts: dict[bool, SlotLayout] = {}
        self._background: BackgroundCopy | None = None
        self._trailing: TrailingSnapshot | None = None
        self._may_overlap = True
        self._has_opened_frozen = False
        self._newest: Ready | None = None
        self.incomplete_step = -1
        self.slot_bytes = 0
        self._memory_check_s = 0.0

    @property
    def generation(self) -> int:
        """The generation that the snapshots belong to."""
        return self._generation

    def move(self, link: AgentClient, generation: int) -> None:
        """Switch to a new agent, which supplies new slots at the next `take`."""
        self.close()
        self._link = link
        self._generation = generation
        self._has_opened_frozen = False

    def pin_for(self, items: Sequence[Item]) -> None:
        """Pin the slots, now and when they are replaced, if any of these items is on an
        accelerator.
        """
        if self._device is not None:
            return
        live = (item.data for item in items if not isinstance(item.data, bytes))
        self._device = next((tensor.device for tensor in live if not tensor.is_cpu), None)
        if self._device is not None:
            self._prepare_pages()

    def reserve(self, size_bytes: int, *, shrink: bool = False, wait: bool = True) -> None:
        """Get slots of at least this size, reusing those of an earlier process.

        Args:
            size_bytes: The size of a snapshot.
            shrink: Replace slots that are much larger.
            wait: If False, allocate the pages of new slots in the background. A snapshot then waits
                only for its own slot.
        """
        most_bytes = size_bytes + size_bytes // 25 + _MAX_UNUSED_BYTES if shrink else None
        if self._slots and size_bytes <= self.slot_bytes <= (most_bytes or self.slot_bytes):
            return
        is_growing = 0 < self.slot_bytes < size_bytes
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
        self.slot_bytes = min(slot.size_bytes for slot in self._slots)
        self._prepare_pages()

    def give_back_memory(self) -> None:
        """Move the slots to disk if the job is about to run out of host memory (I23).

        The newest snapshot stays until the next one.
        """
        now_s = self._clock.monotonic()
        if now_s < self._memory_check_s or not self._slots:
            return
        self._memory_check_s = now_s + _MEMORY_CHECK_S
        if not must_give_back(self.memory, available_memory_bytes()):
            return
        if self._background is not None or any(map(self._is_outstanding, self._slots)):
            self._memory_check_s = now_s
            return
        self.settle()
        logger.warning(
            f"rank {self._rank}: host memory is running out, so snapshots are now staged on disk, "
            "which is slower"
        )
        self.memory = plan_on_disk(self.memory)
        self._close_slots()
        try:
            self.reserve(self.slot_bytes)
        except (UnbrokenError, OSError) as error:  # the next snapshot tries again, and reports it
            self.error = str(error)

    def has_room(self) -> bool:
        """Return True if a snapshot could start now, without claiming a slot."""
        return not self._is_storage_full() and self._has_slot(self._is_awaited)

    def has_spare_slot(self) -> bool:
        """Return True if a memory-only snapshot could start now, without waiting."""
        is_copying = self._background is not None and not self._background.result.done()
        is_copying |= self._trailing is not None and not self._trailing.work.result.done()
        return not (is_copying or self._is_newest_on_its_way()) and self._has_slot(self._is_needed)

    def is_pinning(self) -> bool:
        """Return True if a memory-only snapshot would wait for its slot to be pinned."""
        if not any(pages.is_queued for pages in self._pages.values()):
            return False
        return any(
            self._pages[slot].is_queued for slot in writable(self._slots, self._is_needed)[:1]
        )

    def is_writing(self) -> bool:
        """Return True while the agent persists one of this rank's snapshots, or is about to."""
        return any(map(self._is_being_written, self._slots))

    def take_hidden_cost(self) -> HiddenCost:
        """Return the costs that have become known since the last call."""
        hidden = self._hidden
        self._hidden = HiddenCost()
        before_ms = self._agent_cpu_ms
        if self._slots:
            self._agent_cpu_ms = self._slots[0].agent_cpu_ms
        agent_s = (self._agent_cpu_ms - before_ms) % (1 << 32) / 1000
        return HiddenCost(hidden.delay_s, hidden.cpu_s + agent_s)

    def take(
        self,
        items: list[Item],
        step: int,
        *,
        milestone: bool,
        wait_s: float,
        overlap: bool = False,
        memory_only: bool = False,
        early: bool = False,
    ) -> Taken | None:
        """Take a snapshot. A failure is a warning and never ends training (I9).

        Args:
            items: This rank's state.
            step: The step that it belongs to.
            milestone: Keep its checkpoint forever.
            wait_s: How long to wait for a free slot.
            overlap: Return while an accelerator's tensors are still being copied. `settle` reports
                the outcome.
            memory_only: Do not have it persisted. Taking the same step again without this flag
                needs no second copy.
            early: The step's evaluation or save is still to come. See `core.step_point`.

        Returns:
            The timings, or None if there is no snapshot.
        """
        began = self._clock.monotonic()
        self.settle()
        self.error = ""
        failpoint("capture.begin")
        try:
            newest = self._newest
            if (
                newest is not None
                and newest.memory_only
                and newest.step == step
                and not (newest.early or milestone)
            ):
                return self._persist_newest(newest)
            layout = self._layout_for(items, memory_only=memory_only)
            frozen = [items[number] for number in layout.frozen]
            staged = self._frozen.stage(frozen) if frozen or self._frozen.id else {}
            index, size = layout.place(items, staged.keys())
            index = structs.replace(
                index, generation=self._generation, step=step, milestone=milestone, early=early
            )
            planned = self._clock.monotonic()
            self.reserve(size, shrink=step > 0)
            self.pin_for(items)
            slot = self._wait_for_slot(wait_s, memory_only=memory_only)
            if slot is None:
                if not memory_only:
                    warnings.warn(
                        f"no snapshot at step {step}: the one before is still being written",
                        SaveWarning,
                        stacklevel=3,
                    )
                return None
            copying = self._clock.monotonic()
            is_pinned = self._pages[slot].prepare(0 if step else size)
            overlap = is_pinned and overlap and self._may_overlap
            prepared = self._clock.monotonic()
            self._fill(slot, index, items, staged, overlap=overlap, memory_only=memory_only)
            copied = self._clock.monotonic()
            if not memory_only:
                self._awaited_until[slot] = copied + MILESTONE_WAIT_S
        except (UnbrokenError, OSError, DeviceOutOfMemory) as error:
            self.error = str(error)
            warnings.warn(
                f"no snapshot at step {step}, training continues: {error}",
                SaveWarning,
                stacklevel=3,
            )
            return None
        failpoint("capture.ready")
        return Taken(
            step,
            copied - copying,
            self._clock.monotonic() - began,
            size,
            setup_s=prepared - planned,
        )

    def trail(
        self,
        recorded: Recorded,
        digest: Callable[[Mapping[Piece, bytes]], None],
        *,
        is_polite: bool,
        early: bool = False,
    ) -> TrailingSnapshot | None:
        """Begin a memory-only snapshot that is copied behind the next step.

        Returns None if no slot is free.

        Raises:
            UnbrokenError: The agent is lost.
        """
        self.settle()
        failpoint("capture.begin")
        if not self._has_opened_frozen:
            self._frozen.open()
            self._has_opened_frozen = True
        slot = pick(self._slots, self._is_needed)
        if slot is None:
            return None
        self._forget(slot)
        # A slot must not become READY after a rollback has discarded its step.
        self._link.before_close = self.settle
        self._trailing = TrailingSnapshot(
            recorded,
            slot,
            self._pages[slot],
            self._frozen,
            generation=self._generation,
            early=early,
            device=self._device,
            is_polite=is_polite,
            layout_for=partial(self._layout_for, memory_only=True),
            publish=partial(self._publish, slot, memory_only=True),
            digest=digest,
        )
        return self._trailing

    def settle(self, *, wait: bool = True) -> bool:
        """Collect the outcome of a background copy.

        If it failed, warn, stop overlapping copies, and return False.

        With `wait`, a trailing snapshot is completed too. Its owner reads the outcome.
        """
        if wait and self._trailing is not None:
            self._trailing.work.catch_up(to_the_end=True)
            self._trailing = None
        background = self._background
        if background is None or not (wait or background.result.done()):
            return True
        error = finished(background.result, DRAIN_TIMEOUT_S).exception()
        self._background = None
        self._hidden = HiddenCost(
            self._hidden.delay_s + background.delay_s, self._hidden.cpu_s + background.cpu_s
        )
        if error is not None:
            self._may_overlap = False
            text = (
                f"no snapshot at step {background.step}: {error}. From now on, training waits "
                "while a snapshot is copied"
            )
            warnings.warn(text, SaveWarning, stacklevel=3)
        return error is None

    def close(self) -> None:
        """Unmap the slots. Their content stays with the agent."""
        self.settle()
        self._close_slots()
        self._frozen.close()

    def _persist_newest(self, newest: Ready) -> Taken:
        self._newest = structs.replace(newest, memory_only=False)
        self._link.send(self._newest)
        self._awaited_until[self._slots[newest.slot]] = self._clock.monotonic() + MILESTONE_WAIT_S
        return Taken(newest.step, 0.0, 0.0, 0)

    def _fill(
        self,
        slot: Slot,
        index: SlotIndex,
        items: Sequence[Item],
        staged: Mapping[Piece, Hashes],
        *,
        overlap: bool,
        memory_only: bool,
    ) -> None:
        self._forget(slot)
        copied, targets = threading.Event(), begin_slot(slot, index, self._frozen.id)
        capture = Capture(
            [item for item in items if item.piece not in staged],
            targets,
            overlap=overlap,
            copied=copied.set,
        )

        def finish() -> None:
            hashes = {**staged, **capture.finish()}
            checksums = {piece: one.checksum for piece, one in hashes.items()}
            fingerprints = {piece: one.fingerprint for piece, one in hashes.items()}
            self._publish(slot, index, checksums, fingerprints, memory_only=memory_only)

        if overlap and self._device is not None:
            self._background = BackgroundCopy(index.step, self._device, finish, copied)
            # A slot must not become READY after a rollback has discarded its step.
            self._link.before_close = self.settle
        else:
            finish()

    def _layout_for(self, items: Sequence[Item], *, memory_only: bool) -> SlotLayout:
        layout = self._layouts.get(memory_only)
        if layout is None or not layout.fits(items, self.replicas):
            layout = self._layouts[memory_only] = SlotLayout(
                items, self._rank, self._world_size, self.replicas
            )
        return layout

    def _forget(self, slot: Slot) -> None:
        """Call before a slot is overwritten."""
        self._awaited_until.pop(slot, None)
        if self._newest is not None and self._slots[self._newest.slot] is slot:
            self._newest = None

    def _publish(
        self,
        slot: Slot,
        index: SlotIndex,
        checksums: Mapping[Piece, bytes],
        fingerprints: dict[Piece, bytes],
        *,
        memory_only: bool,
    ) -> None:
        seal_slot(slot, index, checksums, fingerprints)
        if not index.early:  # the ranks compare one snapshot of each step
            self.fingerprints = index.step, fingerprints
        ready = Ready(
            generation=index.generation,
            step=index.step,
            rank=index.rank,
            slot=self._slots.index(slot),
            milestone=index.milestone,
            memory_only=memory_only,
            early=index.early,
        )
        self._link.send(ready)
        self._newest = ready

    def _prepare_pages(self) -> None:
        self._pages = {slot: SlotPages(slot, self._device) for slot in self._slots}
        if self._device is not None and self._slots:
            # The order in which snapshots will use them.
            free_first = sorted(self._slots, key=lambda slot: (slot.is_ready, slot.held))
            pin_in_background([self._pages[slot] for slot in free_first], self._device)

    def _close_slots(self) -> None:
        for slot in self._slots:
            self._pages.pop(slot).close()
            slot.close()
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
        answer, fds = self._link.ask(
            structs.replace(
                request, directory=self._directory, keeps_copies=self.memory.keeps_copies
            ),
            Slots,
        )
        slots = [Slot(fd, size) for fd, size in zip(fds, answer.sizes, strict=True)]
        if sum(slot.is_on_disk for slot in slots) > request.on_disk:
            logger.warning(
                f"rank {self._rank}: host memory is short, so snapshots are staged on disk, which "
                "is slower"
            )
        if not wait:
            allocate_in_background(slots)
            return slots
        try:
            for slot in slots:
                slot.allocate()
        except (UnbrokenError, OSError):
            for slot in slots:
                slot.close()
            raise
        return slots

    def _has_slot(self, is_kept: Callable[[Slot], bool]) -> bool:
        """Return True if `pick` would find a slot, or if there are none yet."""
        num_ready = sum(slot.is_ready for slot in self._slots)
        unheld = [slot for slot in self._slots if not slot.held]
        return not self._slots or any(
            not slot.is_ready or (num_ready > 1 and not is_kept(slot)) for slot in unheld
        )

    def _is_outstanding(self, slot: Slot) -> bool:
        """Return True for a snapshot that is meant for storage and has no outcome yet.

        The agent may not have held it.

        This times out: if another rank lacks the snapshot, no outcome arrives until a newer one,
        which needs this slot.
        """
        is_recent = self._clock.monotonic() < self._awaited_until.get(slot, 0.0)
        return is_recent and not self._link.knows_outcome(slot.step, slot.milestone)

    def _is_awaited(self, slot: Slot) -> bool:
        """Return True for a snapshot that not even the next checkpoint may replace."""
        return (slot.milestone or self.persists_all) and self._is_outstanding(slot)

    def _is_needed(self, slot: Slot) -> bool:
        """Return True for a snapshot that a memory-only one must not replace.

        The newest must get the time to be held and copied to a peer.
        """
        if self._is_outstanding(slot):
            return True
        is_newest = self._newest is not None and self._slots[self._newest.slot] is slot
        return is_newest and not self._newest_gives_way()

    def _newest_gives_way(self) -> bool:
        """Return True for a memory-only snapshot that is incomplete, or that the agent does not
        hold because it is in the last slot.
        """
        if self._newest is None or not self._newest.memory_only:
            return False
        is_in_last_slot = sum(map(self._is_being_written, self._slots)) >= len(self._slots) - 1
        return is_in_last_slot or self._newest.step == self.incomplete_step

    def _is_newest_on_its_way(self) -> bool:
        """Return True until all nodes have the newest memory snapshot and its copies.

        If others overtook it, no copy might ever end.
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
        step = slot.point.last_boundary
        is_base = step == self.unwritten_step and slot.stamp[0] < self._generation
        is_for_storage = slot in self._awaited_until or is_base
        return slot.held and is_for_storage and not self._link.knows_outcome(step, slot.milestone)

    def _wait_for_slot(self, wait_s: float, *, memory_only: bool) -> Slot | None:
        is_kept = self._is_needed if memory_only else self._is_awaited
        end = self._clock.monotonic() + wait_s
        patience = Patience(
            self._link, self._clock, "for memory: earlier snapshots are still being written", wait_s
        )
        while (self._is_storage_full() and not memory_only) or (
            slot := pick(self._slots, is_kept)
        ) is None:
            if self._clock.monotonic() >= end or self._link.lost is not None:
                return None
            self._link.poll()
            patience.look()
            self._clock.sleep(0.002)
        return slot
