"""Find the original results that a resumed run should reproduce.

For example, generation 3 takes a snapshot at step 90, computes step 91 and fails. A start that
restores step 90 should compute the same loss at step 91. Only generation 3 went on from that
snapshot without a restore, so its journal has the *first attempt* at step 91, however many restarts
have failed since. `RunFolder` reads it when it plans a start.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec import structs

from unbroken.checkpoint.restore_plan import Choice, MemoryCut, newest
from unbroken.core.codec.losses import NO_LOSS
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.events import CLOSED, ROLLBACK, STOPPED
from unbroken.core.journal.inexact import Halt
from unbroken.core.journal.interrupted import PartialStep, partial_steps
from unbroken.core.journal.records import EventRecord, Record, StepRecord
from unbroken.store.logs.journal import read_ends
from unbroken.store.repository import Repository

MAX_REPEATED_STEPS = 5
"""An older snapshot than this is not worth a comparison."""

REPEATING = (
    "Step {step} is in memory too, but nothing after it could be compared. The run's first resume "
    "therefore goes back, to check that it computes the same loss."
)


class FirstAttempt:
    """The losses and events at the end of one generation's journal.

    Attributes:
        halt: Set if that generation stopped on purpose, for example because state was lost.
    """

    def __init__(self, records: Sequence[Record]) -> None:
        self._records = records
        self.halt = Halt.among(records)
        self._losses = {one.step: one.loss for one in records if isinstance(one, StepRecord)}
        self._events = {one.name for one in records if isinstance(one, EventRecord)}

    @classmethod
    def read(
        cls, repository: Repository, generation: int, unjournalled: Sequence[Record] = ()
    ) -> FirstAttempt:
        """Read a generation's journal. `unjournalled` are further events, which the followers have
        kept because the coordinator was lost before it could write them.
        """
        with suppress(UnbrokenError, OSError):  # the resume is then not verified
            _, records = read_ends(repository.tier, repository.lineage, generation)
            return cls([*records, *unjournalled])
        return cls(())

    def interrupted_after(self, step: int) -> tuple[PartialStep, ...]:
        """Return the ranks' results of the next step, if that was interrupted.

        The steps that a rollback has discarded are meant to differ.
        """
        if step + 1 in self._losses or ROLLBACK.name in self._events:
            return ()
        return partial_steps(self._records, step + 1)

    def choose_comparable(
        self, choice: Choice, memory: Sequence[MemoryCut], oldest_step: int
    ) -> Choice:
        """Return the snapshot before `choice` if only that one lets a resume compare a loss.

        For example, the job failed just after its snapshot of step 90, so no loss of step 91 is
        known. A resume from step 88 can compare its loss of step 89 with the journal's.

        Args:
            memory: The snapshots that may be used.
            oldest_step: No earlier step may be chosen.
        """
        has_failed = not self._events & {CLOSED.name, STOPPED.name, ROLLBACK.name}
        has_loss = choice.step + 1 in self._losses or any(
            one.loss for one in self.interrupted_after(choice.step)
        )
        if choice.cut is None or choice.cut.milestone or has_loss or not has_failed:
            return choice
        # An early snapshot is followed by an evaluation or a save, which may take long.
        earlier = newest([cut for cut in memory if cut.point < choice.point], (), (), None)
        if earlier is None or earlier.point.early:
            return choice
        # The initial state needs no restore, so it would prove nothing.
        is_near = earlier.step >= max(1, oldest_step, choice.step - MAX_REPEATED_STEPS)
        if not is_near or self._losses.get(earlier.step + 1, NO_LOSS) == NO_LOSS:
            return choice
        return structs.replace(earlier, notes=(*choice.notes, REPEATING.format(step=choice.step)))
