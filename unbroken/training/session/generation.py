"""What a recovery leaves the training loop to continue from.

A *generation* is the stretch of training from one recovery to the next, and has its own journal. A
job that fails in step 13 and resumes from step 10 continues in generation 1, whose `plan.step` is
10. If the ranks regroup and keep their live state instead, a `Handover` carries the old group's
unsaved work into the new one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from msgspec import Struct, structs

from unbroken.core.journal.inexact import Finding
from unbroken.core.journal.records import EventRecord, StepRecord
from unbroken.core.protocol.messages import Plan
from unbroken.data.split import SplitChange
from unbroken.snapshot.slots import Hashes
from unbroken.training.progress import Counters
from unbroken.training.rewind import RestoreSource


class Owed(Struct, frozen=True, array_like=True):
    """The checkpoints that the loss of a rank may have prevented: a periodic one, taken at the next
    boundary, and a milestone of the current step.
    """

    periodic: bool = False
    milestone: bool = False


class Handover(Struct, frozen=True, array_like=True):
    """What a checkpointer passes to its successor when the ranks regroup.

    `backlog` has the journal records that no checkpoint covers. `saved_step` and `saved_s` are the
    step and the time of the newest snapshot for storage.

    Times are on the monotonic clock of the host `boot_id`, read at `now_s`.
    """

    backlog: list[StepRecord | EventRecord]
    saved_step: int
    saved_s: float
    now_s: float
    boot_id: str

    def backlog_shifted(self, shift_s: float) -> list[StepRecord | EventRecord]:
        """Return the backlog with its times on another host's clock."""
        return [_shifted(record, shift_s) for record in self.backlog] if shift_s else self.backlog


@dataclass(frozen=True)
class Generation:
    """Where training continues. Each recovery replaces it whole.

    Attributes:
        plan: The generation's number, and the stored step that it descends from.
        counters: The progress of the live state, such as its step. The loop driver advances it.
        root: The state root when the state was last loaded or created.
        hashes: The hashes of the state's pieces at that time.
        origin: Describes the run's `start_from`, if it was loaded.
        loader_state: This rank's saved data position.
        split_change: How an external loop's batch split differs from the saved one.
        differences: What has changed since the state was saved, and may change the bits.
        upgrade: What has changed because the stored step is of an old format, if so.
        notes: What else the banner tells about the restore.
        source: Reads the loaded step again.
        handover: After a regrouping, the work that the next checkpointer continues.
    """

    plan: Plan
    counters: Counters = field(default_factory=Counters)
    root: str = ""
    hashes: dict[str, Hashes] = field(default_factory=dict)
    origin: dict[str, Any] = field(default_factory=dict)
    loader_state: dict[str, Any] = field(default_factory=dict)
    split_change: SplitChange | None = None
    differences: tuple[str, ...] = ()
    upgrade: Finding | None = None
    notes: tuple[str, ...] = ()
    source: RestoreSource | None = None
    handover: Handover | None = None

    def current_source(self) -> RestoreSource | None:
        """Return `source`, or None after the first step, when newer snapshots may have
        replaced it.
        """
        return self.source if self.counters.step == self.plan.step else None


def _shifted(record: StepRecord | EventRecord, shift_s: float) -> StepRecord | EventRecord:
    if isinstance(record, StepRecord):
        return structs.replace(record, time_s=record.time_s + shift_s)
    return structs.replace(record, at={name: at_s + shift_s for name, at_s in record.at.items()})
