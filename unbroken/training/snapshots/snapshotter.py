"""Take one rank's snapshots, and keep track of what has become of them.

A *stall* is the time for which training waits at the boundary. To *settle* a copy in the background
is to collect its outcome. A copy is made in one of three ways:

    blocking      at the boundary
    overlapped    begun there, while a thread copies an accelerator's weights and optimizer state
    trailing      wholly behind the next step, from the step record (`trailing.py`)
"""

from __future__ import annotations

import concurrent.futures
import threading
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec import structs

from unbroken.agent.client import AgentClient
from unbroken.compat.python import finished
from unbroken.core.errors import SaveWarning, UnbrokenError
from unbroken.core.interpreter.meter import METER
from unbroken.core.journal.events import CAPTURED, Captured
from unbroken.core.journal.records import EventRecord, Piece
from unbroken.core.limits import PERSIST_TIMEOUT_S, TRAILING_WAIT_S
from unbroken.core.ports import Clock, failpoint
from unbroken.snapshot.capture.copying import Replicas, SlotLayout, fingerprints
from unbroken.snapshot.capture.device_copy import BackgroundCopy, DeviceOutOfMemory
from unbroken.snapshot.capture.frozen_checks import FrozenChanged, FrozenChecks
from unbroken.snapshot.capture.frozen_watch import FrozenWatch
from unbroken.snapshot.capture.slot_writer import SlotWriter
from unbroken.snapshot.slots import Hashes
from unbroken.state.tree import Item
from unbroken.training.snapshots.slot_planning import SlotPlan
from unbroken.training.snapshots.slot_pool import SlotPool
from unbroken.training.snapshots.trailing import Recorded, TrailingSnapshot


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

    def event(self) -> EventRecord:
        """Return the journal event of this snapshot."""
        facts: Captured = {
            "capture_s": self.capture_s,
            "stall_s": self.stall_s,
            "size_bytes": self.size_bytes,
        }
        return CAPTURED.record(self.step, facts)


class HiddenCost(NamedTuple):
    """What snapshots have cost beyond their stalls: later delays of training, and CPU time in other
    threads and in the agent.
    """

    delay_s: float = 0.0
    cpu_s: float = 0.0


class Pending(NamedTuple):
    """A snapshot whose checkpoint is expected."""

    step: int
    milestone: bool


class Snapshotter:
    """Copies one rank's state into a slot, one snapshot at a time. Uses no collectives.

    Attributes:
        replicas: The ranks that hold the same tensors, and copy a share each. By default this rank
            copies everything.
        frozen_checks: Chooses which frozen weights a memory snapshot reads. Each boundary must call
            its `conclude`.
        saved_step: The step of the newest snapshot that is to be persisted, or -1.
        pending: The newest snapshot whose checkpoint is still expected.
        error: Why the last `take` failed, or "" if it succeeded or only found no free slot.
        milestone_step: The step of the newest milestone that was taken.
        fingerprints: The step and the fingerprints of the newest snapshot at a boundary.
    """

    def __init__(self, slots: SlotPool, clock: Clock, world_size: int) -> None:
        self.slots = slots
        self.replicas = Replicas((slots.rank,), (slots.rank,))
        self.frozen_checks = FrozenChecks()
        self.saved_step = -1
        self.pending: Pending | None = None
        self.milestone_step = -1
        self.error = ""
        self.fingerprints: tuple[int, dict[Piece, bytes]] = (-1, {})
        self._clock = clock
        self._world_size = world_size
        self._frozen_watch = FrozenWatch()
        # By `memory_only`, because the two kinds list their pieces in different orders.
        self._layouts: dict[bool, SlotLayout] = {}
        self._overlapped: BackgroundCopy | None = None
        self._trailing: TrailingSnapshot | None = None
        self._may_overlap = True
        self._hidden = HiddenCost()

    def reserve(self, plan: SlotPlan, items: Sequence[Item]) -> None:
        """Get the slots for a state like `items` ahead of its first snapshot."""
        self.replicas = plan.replicas
        self.frozen_checks = FrozenChecks()
        self._frozen_watch.reset()
        self.slots.follow_plan(plan.memory, plan.slot_bytes)
        self.slots.find_device(items)

    # Taking snapshots

    def has_spare_slot(self) -> bool:
        """Return True if a memory-only snapshot could start now, without waiting."""
        is_copying = self._overlapped is not None and not self._overlapped.result.done()
        is_copying |= self._trailing is not None and not self._trailing.work.result.done()
        return not is_copying and self.slots.has_spare()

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
            early: The step's evaluation or save is still to come. See `core.journal.step_point`.

        Returns:
            The timings, or None if there is no snapshot.
        """
        began_s = self._clock.monotonic()
        self.settle()
        self.error = ""
        failpoint("capture.begin")
        slots = self.slots
        try:
            # A memory snapshot of this step becomes the checkpoint, without a second copy.
            if not milestone and slots.promote(step):
                self.expect(step)
                return Taken(step, 0.0, 0.0, 0)
            layout = self._layout_for(items, memory_only=memory_only)
            staged, of_others = self._read_frozen(
                items, layout, memory_only=memory_only, early=early
            )
            index, size_bytes = layout.place(items, staged.keys())
            index = structs.replace(
                index, generation=slots.generation, step=step, milestone=milestone, early=early
            )

            planned_s = self._clock.monotonic()
            slots.reserve(size_bytes, shrink=step > 0)
            slots.find_device(items)
            slot = slots.claim(wait_s, memory_only=memory_only)
            if slot is None:
                if not memory_only:
                    _warn(f"no snapshot at step {step}: the one before is still being written")
                return None
            claimed_s = self._clock.monotonic()
            slots.pages[slot].prepare(0 if step else size_bytes)
            setup_s = self._clock.monotonic() - planned_s

            writer = SlotWriter(slot, index, slots.frozen.id)
            overlap = overlap and self._may_overlap
            known = staged | of_others
            self._fill(writer, items, layout, known, overlap=overlap, memory_only=memory_only)
            capture_s = self._clock.monotonic() - claimed_s
        except FrozenChanged:  # the next snapshot has the new value
            return None
        except (UnbrokenError, OSError, DeviceOutOfMemory) as error:
            self.error = str(error)
            _warn(f"no snapshot at step {step}, training continues: {error}")
            return None
        if not memory_only:
            slots.keep_for_storage(slot)
            self.expect(step, milestone=milestone)
        failpoint("capture.ready")
        return Taken(step, capture_s, self._clock.monotonic() - began_s, size_bytes, setup_s)

    def trail(
        self,
        recorded: Recorded,
        digest: Callable[[Mapping[Piece, bytes]], None],
        *,
        is_polite: bool,
        early: bool = False,
    ) -> bool:
        """Begin a memory-only snapshot that is copied behind the next step.

        Returns False if no slot is free. `take_trailed` has the outcome.

        Args:
            recorded: The step record of this boundary.
            digest: Gets the snapshot's fingerprints, in the thread that copies it.
            is_polite: That thread uses only CPU time that nothing else wants.

        Raises:
            UnbrokenError: The agent is lost.
        """
        self.settle()
        failpoint("capture.begin")
        slot = self.slots.claim_for_thread()
        if slot is None:
            return False
        self._settle_before_link_closes()
        self._frozen_watch.check()
        self._trailing = TrailingSnapshot(
            recorded,
            slot,
            self.slots,
            self.frozen_checks,
            self._frozen_watch,
            early=early,
            is_polite=is_polite,
            layout_for=partial(self._layout_for, memory_only=True),
            publish=partial(self._publish, memory_only=True),
            digest=digest,
        )
        return True

    # Copies in the background

    def before_update(self) -> None:
        """Return once a trailing snapshot no longer needs the live tensors."""
        if self._trailing is not None:
            self._trailing.work.catch_up()

    def take_trailed(self) -> TrailingSnapshot | None:
        """Return a trailing snapshot once, after it has succeeded or failed."""
        self.before_update()  # a step may have run no optimizer
        trailing = self._trailing
        if trailing is None or not trailing.work.result.done():
            return None
        self._trailing = None
        return trailing

    def stop_trailing(self) -> bool:
        """Let a trailing snapshot finish, or else cancel it.

        The rescue thread calls this. Returns False if the copy is blocked.
        """
        trailing = self._trailing
        if trailing is None:
            return True
        concurrent.futures.wait([trailing.work.result], TRAILING_WAIT_S)
        return trailing.work.cancel(TRAILING_WAIT_S / 2)

    def settle(self, *, wait: bool = True) -> bool:
        """Collect the outcome of an overlapped copy. With `wait`, a trailing one is completed too.

        If it has failed, warn, forget its snapshot, stop overlapping copies, and return False.
        """
        if wait and self._trailing is not None:
            self._trailing.work.catch_up(to_the_end=True)
        copy = self._overlapped
        if copy is None or not (wait or copy.result.done()):
            return True
        error = finished(copy.result, PERSIST_TIMEOUT_S).exception()
        self._overlapped = None
        hidden = self._hidden
        delay_s = copy.device_s + copy.delay_s
        self._hidden = HiddenCost(hidden.delay_s + delay_s, hidden.cpu_s + copy.cpu_s)
        METER.add(copy.device_s)
        if error is None:
            return True
        self._may_overlap = False
        _warn(
            f"no snapshot at step {copy.step}: {error}. From now on, training waits while a "
            "snapshot is copied"
        )
        self.count_as_saved(-1)
        self.stop_expecting()
        return False

    def take_hidden_cost(self) -> HiddenCost:
        """Return the costs that have become known since the last call."""
        hidden = self._hidden
        self._hidden = HiddenCost()
        return HiddenCost(hidden.delay_s, hidden.cpu_s + self.slots.take_agent_cpu_s())

    # The expected checkpoint

    def expect(self, step: int, *, milestone: bool = False) -> None:
        """Note that the agent has a snapshot of this step, and will persist it."""
        self.saved_step = step
        self.pending = Pending(step, milestone)
        if milestone:
            self.milestone_step = step

    def stop_expecting(self) -> None:
        """Note that no outcome will come, so that nothing waits for one."""
        self.pending = None

    def count_as_saved(self, step: int) -> None:
        """Note that the newest snapshot which counts is of this step, or with -1 that none does."""
        self.saved_step = step

    # Giving up the slots, which no copy may be writing then

    def give_back_memory(self) -> None:
        """Move the slots to disk if the job is about to run out of host memory (I23)."""
        if not self.slots.must_give_back(is_copying=self._overlapped is not None):
            return
        self.settle()
        try:
            self.slots.move_to_disk()
        except (UnbrokenError, OSError) as error:  # the next snapshot tries again, and reports it
            self.error = str(error)

    def move(self, link: AgentClient, generation: int) -> None:
        """Switch to a new agent, which supplies new slots at the next `take`."""
        self.close()
        self.slots.use_agent(link, generation)

    def close(self) -> None:
        """Unmap the slots. Their content stays with the agent."""
        self.settle()
        self._frozen_watch.reset()
        self.slots.close()

    def _read_frozen(
        self, items: Sequence[Item], layout: SlotLayout, *, memory_only: bool, early: bool
    ) -> tuple[dict[Piece, Hashes], dict[Piece, Hashes]]:
        """Put this rank's share of the frozen tensors into their slot, unless they are there.

        Returns the hashes of the tensors in that slot, and of those in other ranks' shares that the
        snapshot need not read again. For a checkpoint the second is empty, so it reads them all.
        """
        own = [items[number] for number in layout.frozen]
        is_sliced = memory_only and layout.replicated
        due = self.frozen_checks.due(items, layout) if is_sliced else []
        watch = self._frozen_watch
        watch.check()
        watch.begin([*own, *due])
        found = watch.known([*own, *due]) if memory_only else {}
        of_others = {}
        if is_sliced:
            found |= fingerprints([item for item in due if item.piece not in found])
            of_others = self.frozen_checks.judge(found, layout, early=early)
        staged = {}
        if own or self.slots.frozen.id:
            staged = self.slots.frozen.stage(own, found)
        watch.learn([*own, *due], found | {piece: one.fingerprint for piece, one in staged.items()})
        return staged, {piece: Hashes(b"", one) for piece, one in of_others.items()}

    def _layout_for(self, items: Sequence[Item], *, memory_only: bool) -> SlotLayout:
        layout = self._layouts.get(memory_only)
        if layout is None or not layout.fits(items, self.replicas):
            layout = self._layouts[memory_only] = SlotLayout(
                items, self.slots.rank, self._world_size, self.replicas
            )
        return layout

    def _fill(
        self,
        writer: SlotWriter,
        items: Sequence[Item],
        layout: SlotLayout,
        known: Mapping[Piece, Hashes],
        *,
        overlap: bool,
        memory_only: bool,
    ) -> None:
        copied = threading.Event()
        capture = writer.capture(
            writer.copy_small(items),
            known,
            unique=layout.unique,
            overlap=overlap,
            copied=copied.set,
        )

        def finish() -> None:
            checksums, found = capture.listed()
            hashes = {piece: (checksums[piece], one) for piece, one in found.items()}
            writer.finish({**hashes, **known})
            found |= {piece: one.fingerprint for piece, one in known.items()}
            self._publish(writer, writer.small_fingerprints() | found, memory_only=memory_only)

        if overlap and self.slots.device is not None:
            self._overlapped = BackgroundCopy(writer.index.step, self.slots.device, finish, copied)
            self._settle_before_link_closes()
        else:
            finish()

    def _settle_before_link_closes(self) -> None:
        """A slot must not become READY after a rollback has discarded its step."""
        self.slots.link.before_close = self.settle

    def _publish(self, writer: SlotWriter, found: dict[Piece, bytes], *, memory_only: bool) -> None:
        if not writer.index.early:  # the ranks compare one snapshot of each step
            self.fingerprints = writer.index.step, found
        self.slots.publish(writer.slot, writer.index, memory_only=memory_only)


def _warn(text: str) -> None:
    warnings.warn(text, SaveWarning, stacklevel=4)
