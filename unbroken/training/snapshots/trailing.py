"""Copy a boundary's memory snapshot in a thread, while the next step computes.

Weights and optimizer state normally change only in the update, which waits for the copy. The step
record has a copy of the small state, and *evidence*, such as version counters, that would show an
earlier write to the large state (`rescue/boundary.py`). The training thread therefore only claims a
slot. A thread lays it out, copies the large tensors, and marks it READY if the evidence still holds
(I18).

Checkpoints are not taken in this way. They are rare, and a copy at the boundary needs no such
evidence.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

from msgspec import structs

from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import Piece
from unbroken.core.ports import COST_CLOCK, failpoint
from unbroken.snapshot.capture.copying import SlotLayout, is_frozen
from unbroken.snapshot.capture.device_copy import differs_in_spots
from unbroken.snapshot.capture.frozen_checks import FrozenChecks
from unbroken.snapshot.capture.frozen_watch import FrozenWatch
from unbroken.snapshot.capture.slot_writer import SlotWriter
from unbroken.snapshot.capture.streams import beside_training, follow_training
from unbroken.snapshot.capture.trailing import Reading, TrailingThread, Work
from unbroken.snapshot.slots import Hashes, Slot
from unbroken.state.flatten import Item
from unbroken.training.snapshots.outline import Outline
from unbroken.training.snapshots.slot_pool import SlotPool


class Recorded(Protocol):
    """What a trailing snapshot needs of a step record.

    `rescue.boundary.Boundary` implements it, and describes the members. The *watched* tensors are
    the large ones, which the record does not copy. An *audit* is an occasional hashing of all of
    them.
    """

    step: int
    watched: list[Item]
    audit: Mapping[str, Hashes]
    is_audited: bool

    def keep(self) -> Callable[[], list[Item]]: ...

    def touched(self) -> set[str]: ...

    def require_unchanged(self, touched: set[str], fingerprints: Mapping[str, bytes]) -> None: ...


class BoundaryRecord(NamedTuple):
    """What the step record of a boundary offers to its snapshot.

    Attributes:
        outline: Lists the pieces without a traversal, for as long as it is current.
        recorded: The record, if a snapshot may trail it.
        refusal: Why the steps cannot be rescued although records are on, or "".
        cost_s: What records have taken from the snapshots' budget since the last one.
        is_short: This rank's steps are too short to pay for their records.
        is_left_out: There is no record, but a snapshot would have got one.
        unpaid_s: The cost of a record that was made only for the snapshot.
    """

    outline: Outline | None = None
    recorded: Recorded | None = None
    refusal: str = ""
    cost_s: float = 0.0
    is_short: bool = False
    is_left_out: bool = False
    unpaid_s: float = 0.0


NO_RECORD = BoundaryRecord()


class Discarded(UnbrokenError):
    """The snapshot cannot be completed in the background."""


class NeedsSlots(Discarded):
    """The state no longer fits its slots. Only the training thread can get others."""


class TrailingSnapshot:
    """One snapshot in progress. Make it in the training thread, at the boundary.

    Args:
        recorded: The boundary.
        slot: A slot that has been claimed from `slots`.
        checks: Chooses the frozen weights to read.
        watch: Knows which of them were unwritten at the boundary.
        layout_for: Returns the layout for the items.
        publish: Tells the agent of the READY slot, given its fingerprints.
        digest: Gets the fingerprints after that, to spare the training thread a pass over them.

    Attributes:
        python_s: The CPU time of the work per piece, most of which holds the GIL.
        capture_s: The time from the boundary until the slot was READY.
    """

    def __init__(
        self,
        recorded: Recorded,
        slot: Slot,
        slots: SlotPool,
        checks: FrozenChecks,
        watch: FrozenWatch,
        *,
        early: bool,
        is_polite: bool,
        layout_for: Callable[[Sequence[Item]], SlotLayout],
        publish: Callable[[SlotWriter, dict[Piece, bytes]], None],
        digest: Callable[[Mapping[Piece, bytes]], None],
    ) -> None:
        self.step = recorded.step
        self.early = early
        self.python_s = self.capture_s = 0.0
        self.size_bytes = 0
        self._recorded = recorded
        self._slot = slot
        self._pages = slots.pages[slot]
        self._frozen = slots.frozen
        self._checks = checks
        self._watch = watch
        self._generation = slots.generation
        self._device = slots.device
        self._layout_for = layout_for
        self._publish = publish
        self._digest = digest
        self._began_s = COST_CLOCK.monotonic()
        list_items = recorded.keep()
        follow_training(slots.device)  # after `keep`, which queues copies
        self.work = TrailingThread(self._take(list_items), slots.device, is_polite=is_polite)

    def _take(self, list_items: Callable[[], list[Item]]) -> Work:
        """Do the snapshot's work: check the frozen tensors, copy the rest, confirm that it is still
        the state of the boundary, and publish the slot.

        Raises NeedsSlots if the frozen tensors or the snapshot no longer fit their slots.
        """
        failpoint("trail.begin")
        began_s = COST_CLOCK.thread_time()
        items = list_items()
        layout = self._layout_for(items)
        self.python_s += COST_CLOCK.thread_time() - began_s

        # The frozen tensors in this rank's frozen slot, and those that other ranks stage.
        staged: dict[Piece, Hashes] | None = {}
        of_others: dict[Piece, bytes] = {}
        if layout.frozen or layout.replicated or self._frozen.id:
            own = [items[number] for number in layout.frozen]
            due = {item.piece: item for item in (*own, *self._checks.due(items, layout))}
            known = self._watch.known(due.values())
            reading = Reading([due[one] for one in due if one not in known], None, self._device)
            yield from self._read(reading)
            known |= reading.fingerprints
            of_others = self._checks.judge(known, layout, early=self.early)
            if own or self._frozen.id:
                staged = self._frozen.unchanged(known)
        if staged is None:
            raise NeedsSlots("the frozen tensors have changed")
        index, self.size_bytes = layout.place(items, staged.keys())
        if self.size_bytes > self._slot.size_bytes:
            raise NeedsSlots("the state has grown")
        index = structs.replace(
            index, generation=self._generation, step=self.step, milestone=False, early=self.early
        )
        self._pages.prepare()

        began_s = COST_CLOCK.thread_time()
        writer = SlotWriter(self._slot, index, self._frozen.id)
        items = writer.copy_small(items)
        all_fingerprints = writer.small_fingerprints()
        self.python_s += COST_CLOCK.thread_time() - began_s
        reading = Reading(
            [item for item in items if item.piece not in staged and item.piece not in of_others],
            writer,
            self._device,
            unique=layout.unique,
            is_audited=self._recorded.is_audited,
        )
        yield from self._read(reading)
        failpoint("trail.copied")
        all_fingerprints |= reading.fingerprints | of_others
        recorded = self._recorded
        # An audited boundary has hashes of the optimizer's state too. Any other has evidence only
        # about the watched tensors.
        evidenced = (
            all_fingerprints if recorded.is_audited else [item.piece for item in recorded.watched]
        )
        fingerprints = {
            piece.pointer: all_fingerprints[piece]
            for piece in evidenced
            if piece in all_fingerprints
        }
        constant = {piece.pointer: one.fingerprint for piece, one in staged.items()}
        # A frozen weight that a replica stores needs no second reading while it has the value of
        # the audit.
        for item in filter(is_frozen, items):
            pointer = item.piece.pointer
            audited = self._recorded.audit.get(pointer)
            if (
                audited
                and writer.memory(item.piece) is None
                and fingerprints.get(pointer) == audited.fingerprint
            ):
                constant[pointer] = fingerprints.pop(pointer)
        yield from self._confirm(reading, fingerprints, constant)
        if self._device is not None:
            yield True  # the update need not wait while the slot is completed

        checksums, listed = reading.listed()
        checksums |= dict.fromkeys(of_others, b"")
        checksums |= {piece: one.checksum for piece, one in staged.items()}
        listed |= of_others | {piece: one.fingerprint for piece, one in staged.items()}
        # The garbage collector stops tracking a plain tuple of bytes, but not a named one.
        writer.finish({piece: (checksums[piece], found) for piece, found in listed.items()})
        all_fingerprints |= listed
        self._publish(writer, all_fingerprints)
        self.capture_s = COST_CLOCK.monotonic() - self._began_s
        if not self.early:  # the ranks compare one snapshot of each step
            self._digest(all_fingerprints)
        if self._device is None:
            self._pages.enlarge()

    def _confirm(
        self, first: Reading, copied: Mapping[str, bytes], constant: Mapping[str, bytes]
    ) -> Work:
        """Raise unless these fingerprints are those of the boundary.

        A script may swap other weights in through `.data`, and swap them out again before the
        evidence is read. The weights are therefore read a second time, between two looks at the
        evidence. Of those without a fingerprint, one byte in 16 KiB is read.

        Args:
            first: The reading that has made the copy.
            copied: Its fingerprints by pointer, which the second reading must repeat.
            constant: The fingerprints of frozen tensors, which are not read again.
        """
        touched = self._touched()
        watched = [item for item in self._recorded.watched if item.piece.pointer in copied]
        unchecked = first.unchecked
        again = Reading([one for one in watched if one.piece not in unchecked], None, self._device)
        yield from self._read(again)
        with beside_training(self._device):
            changed = differs_in_spots(
                {one.piece: unchecked[one.piece] for one in watched if one.piece in unchecked}
            )
        touched |= self._touched()
        for piece, found in again.fingerprints.items():
            if found != copied[piece.pointer]:
                changed = piece
        if changed is not None:
            raise Discarded(f"{changed.pointer} was written while it was being copied")
        self._recorded.require_unchanged(touched, {**copied, **constant})

    def _touched(self) -> set[str]:
        began_s = COST_CLOCK.thread_time()
        with beside_training(self._device):
            touched = self._recorded.touched()
        self.python_s += COST_CLOCK.thread_time() - began_s
        return touched

    def _read(self, reading: Reading) -> Work:
        yield from reading.read()
        self.python_s += reading.python_s
