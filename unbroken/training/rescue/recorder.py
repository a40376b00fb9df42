"""Make a rank's step records, within a share of the training time.

A record assumes that the large tensors do not change between a boundary and the next update. Now
and then, an *audit* tests that by hashing them at both moments.
"""

from __future__ import annotations

import math

from unbroken.agent.rescue.record_file import MAX_RECORD_BYTES
from unbroken.core.interpreter.garbage import without_collections
from unbroken.core.ports import Clock
from unbroken.snapshot.slots import Hashes
from unbroken.state import walks
from unbroken.state.flatten import Item
from unbroken.training.live_state import LiveState
from unbroken.training.progress import Counters
from unbroken.training.rescue import data_writes
from unbroken.training.rescue.boundary import Boundary, Division, InDoubt, hash_items
from unbroken.training.rescue.budget import Budget
from unbroken.training.snapshots.outline import Outline

AUDIT_SHARE = 0.0005
"""The largest share of the training time that audits take."""


class Recorder:
    """Makes the `Boundary` for a step record, at each boundary that can afford one.

    Lives for one generation. It has no lock, so the caller must keep the threads apart.

    Attributes:
        boundary: The last boundary, until the state is changed.
        pause: Why `mark` has found the records paused, or "".
        unpaid_s: What the last record during a pause has cost.
    """

    def __init__(self, live: LiveState, clock: Clock, budget: Budget) -> None:
        self.boundary: Boundary | None = None
        self.pause = ""
        self.unpaid_s = 0.0
        self.live = live
        self._clock = clock
        self._budget = budget
        self._division: Division | None = None
        self._rewritten: frozenset[str] = frozenset()  # tensors that change before the update
        self._objection = ""  # why the last audit has ruled out records, until the next one
        self._audited: dict[str, Hashes] = {}
        self._is_auditing = False
        self._audit_s = 0.0
        self._audit_due_s = -math.inf

    def mark(
        self, counters: Counters, *, may_audit: bool = True, for_snapshot: bool = False
    ) -> Boundary:
        """Remember this boundary, and begin an audit if one is due and `may_audit`.

        A record `for_snapshot` is made during a pause too, and the trailing snapshot that needs it
        pays for it. With many tensors, both together cost training far less than a copy at the
        boundary.

        Raises InDoubt if the boundary cannot be rescued, and whatever reading the state raises.
        """
        self.forget()
        if self._is_auditing:  # no optimizer has run, so this audit is repeated
            self._is_auditing = False
            self._budget.spend(self._audit_s)
        self.pause = ""
        if not self._budget.allows():
            self.pause = (
                f"step records are paused, because they took more than {self._budget.share:.1%} "
                "of the training time"
            )
            if not for_snapshot:
                raise InDoubt(self.pause)
        began_s = self._clock.monotonic()
        is_audit_due = may_audit and began_s >= self._audit_due_s
        if self._objection and not is_audit_due:
            raise InDoubt(self._objection)

        is_first = self._division is None
        try:
            with without_collections():
                boundary = self._read(counters)
        finally:
            marked_s = self._clock.monotonic()
            if self.pause:
                self.unpaid_s = marked_s - began_s
            elif not (is_first and self._division):  # the first walk of the state is not charged
                self._budget.spend(marked_s - began_s)
        if is_audit_due:
            with without_collections():
                self._audited = hash_items(list(boundary.audited().values()))
            self._is_auditing = True
            self._audit_s = self._clock.monotonic() - marked_s
        boundary.audit = self._audited
        boundary.is_audited = self._is_auditing
        self.boundary = boundary
        return boundary

    def forget(self) -> None:
        """Note that the live state may no longer be that of the last boundary."""
        self.boundary = None
        data_writes.end()

    def update_begins(self) -> None:
        """Forget the boundary, and complete its audit."""
        boundary = self.boundary
        self.forget()
        if boundary is None or not self._is_auditing:
            return
        began_s = self._clock.monotonic()
        with without_collections():
            live = boundary.audited()
            hashes = hash_items(list(live.values()))
        changed = {
            pointer
            for pointer in hashes.keys() | self._audited.keys()
            if hashes.get(pointer) != self._audited.get(pointer)
        }
        # Count a write that has changed no value too. Embedding(max_norm=...) writes its weight in
        # each step, but may change nothing until much later.
        changed |= boundary.written_weights()
        self._objection = self._judge(changed, live)
        if not self._objection and not changed <= self._rewritten:
            self._rewritten |= changed
        self._is_auditing, now_s = False, self._clock.monotonic()
        self._audit_due_s = now_s + (self._audit_s + now_s - began_s) / AUDIT_SHARE

    def _read(self, counters: Counters) -> Boundary:
        """Make the `Boundary`. The division into copied and watched tensors is reused until the
        model's structure or `_rewritten` changes.
        """
        division = self._division
        if division is None or not division.outline.is_current(
            values := division.outline.optimizer_values()
        ):
            with walks.unchanging():
                division = Division(Outline(self.live), self._rewritten)
            values = division.outline.optimizer_values()
        elif division.rewritten is not self._rewritten:
            division = Division(division.outline, self._rewritten)
        self._division = division
        return Boundary(division, counters, values)

    def _judge(self, changed: set[str], live: dict[str, Item]) -> str:
        """Return why the pieces that an audit has found changed cannot be recorded by value,
        or "".
        """
        for pointer in sorted(changed):
            if pointer not in live or live[pointer].piece.kind in ("optimizer_state", "container"):
                return f"the script changes {pointer} before optimizer.step()"
        size_bytes = sum(
            live[pointer].nbytes for pointer in changed | self._rewritten if pointer in live
        )
        if size_bytes > MAX_RECORD_BYTES // 2:
            return (
                f"the script writes {size_bytes} bytes of its state before optimizer.step(), such "
                f"as {min(changed | self._rewritten)}"
            )
        return ""
