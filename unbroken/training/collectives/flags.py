"""The flags that travel with each step, and how those of all ranks are combined.

For example, a rank that has been asked to stop sets `stop`, and all ranks see it after the meeting.
The flags are all that a boundary knows about the other ranks, so it needs no collective of its own.

`Run` gathers the flags of all ranks, and calls `combine_rows`. Other loops add them up in one
all-reduce (`as_summands`, `from_sums`). *Steering* is the option `steer`, which adapts the
protection to the risk of failures.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Any

from msgspec import Struct, structs
from numpy.typing import NDArray


class Flags(Struct, frozen=True, array_like=True):
    """The control flags that each rank sends with a step.

    Attributes:
        stop: The rank has a stop request.
        snapshot_next: Take a snapshot at the boundary after next. Set by rank 0.
        agent_lost: The rank has lost its agent.
        poisoned: A step whose state was non-finite, or 0.
        bad_norm: The previous step's clip norm was non-finite.
        snapshot_sum, replica_sum: Terms whose sums over the ranks are 0 if all ranks have the same
            newest snapshot, and if its replicas agree. `integrity/checksums.py` computes them.
        verify_ppm: The verification budget that steering asks for, in parts per million, or 0. Set
            by rank 0.
        distrusted: Steering asks for a rollback to before this step, or 0. Set by rank 0.
        regroup: Replacements are ready to join before the next step.
        shadow_sum: A term whose sum is 0 if shadow ranks agree with the ranks that they mirror.
        memory_deferred: The rank cannot afford an automatic memory snapshot at the coming boundary,
            or has no slot for it.
        storage_slow: Checkpoints follow the default interval only, not the trainer's own saves. Set
            by rank 0.
        memory_missing: The rank has no part of the newest memory snapshot, so the others need not
            keep theirs.
        early_deferred: Like `memory_deferred`, for a snapshot before the step's evaluation or save.
        steps_short: The rank's steps cannot pay for work on each parameter, so all ranks leave out
            step records and their own pass for the gradient norm.
        quiet_steps: So many steps after this one need no meeting, if the steps are short. Set by
            rank 0.
        checks_deferred: The rank's budget does not pay for the next step's optional checks.
        has_own_save: The script has saved its weights on this rank since the last checkpoint.
        milestone: A person has asked for a milestone. Set by rank 0.
    """

    stop: bool = False
    snapshot_next: bool = False
    agent_lost: bool = False
    poisoned: int = 0
    bad_norm: bool = False
    snapshot_sum: int = 0
    replica_sum: int = 0
    verify_ppm: int = 0
    distrusted: int = 0
    regroup: bool = False
    shadow_sum: int = 0
    memory_deferred: bool = False
    storage_slow: bool = False
    memory_missing: bool = False
    early_deferred: bool = False
    steps_short: bool = False
    quiet_steps: int = 0
    checks_deferred: bool = False
    has_own_save: bool = False
    milestone: bool = False


_ADDED = ("snapshot_sum", "replica_sum", "shadow_sum")
_ONLY_IN_RUN = ("bad_norm", "regroup", "shadow_sum")
_SUMMANDS = {
    field.name: bool if field.name == "poisoned" else field.type
    for field in structs.fields(Flags)
    if field.name not in _ONLY_IN_RUN
}
_read = attrgetter(*_SUMMANDS)


def combine_rows(rows: NDArray[Any]) -> Flags:
    """Combine a record array with the flags of each rank. By default, the largest value counts."""
    values = {name: rows[name].max().item() for name in Flags.__struct_fields__}
    values |= {name: int(rows[name].sum()) for name in _ADDED}
    values["snapshot_next"] = bool(rows["snapshot_next"][0])
    if values["poisoned"]:
        values["poisoned"] = int(rows["poisoned"][rows["poisoned"] > 0].min())
    return Flags(**values)


def as_summands(flags: Flags) -> list[int]:
    """Return the flags of a script's or framework's loop as integers that an all-reduce can add.

    A sum cannot carry the earliest `poisoned` step, so it only tells whether there is one.
    """
    return [kind(value) for kind, value in zip(_SUMMANDS.values(), _read(flags), strict=True)]


def from_sums(sums: Sequence[int]) -> Flags:
    """Return the combined flags, given the sums of all ranks' `as_summands`."""
    named = zip(_SUMMANDS.items(), sums, strict=True)
    return Flags(**{name: kind(total) for (name, kind), total in named})
