"""Decide what happens at a step's boundary.

All ranks must choose alike, because an action may contain collectives, and a snapshot is of no use
unless every rank has taken its part. So nothing here reads a clock, a slot or a socket. What one
rank knows reaches the decision only through the combined `Flags` of the step.

For example, rank 0 finds during step 7 that a checkpoint is due, and sets `snapshot_next`. At that
step's boundary, `decide` returns `is_next_due` on all ranks, and at step 8's it returns PERIODIC.
"""

from __future__ import annotations

import enum
from typing import Literal, NamedTuple

from unbroken.training.collectives.flags import Flags


class SaveRequest(NamedTuple):
    """A request for a checkpoint of the current step.

    Attributes:
        milestone: Retention never removes it.
        wait: Return only when it is durable, or raise SaveFailed.
        explicit: The script has asked, and gets the TypeError for a value that cannot be stored.
    """

    milestone: bool = False
    wait: bool = False
    explicit: bool = True

    def merged(self, other: SaveRequest | None) -> SaveRequest:
        """Return one request that serves both."""
        if other is None:
            return self
        return SaveRequest(
            milestone=self.milestone or other.milestone,
            wait=self.wait or other.wait,
            explicit=self.explicit or other.explicit,
        )


AFTER_TRAINERS_SAVE = SaveRequest(explicit=False)
"""The request for a checkpoint of ours after a trainer or a script has saved one of its own.

A trainer's integration asks for it on all ranks. Any other save arrives as `Flags.has_own_save`.
"""


class BoundaryState(NamedTuple):
    """The inputs of `decide` besides the flags and the request. They are equal on all ranks.

    Attributes:
        is_checkpoint_due: The previous boundary's `is_next_due`, or a snapshot must be retaken.
        snapshot_every: The option. With None, a memory snapshot is due when all can afford one.
        is_put_off: No restart could resume here, so periodic snapshots wait for the next boundary.
        has_flags: False before the first step of this process.
        first_step: The step of the run's initial state.
    """

    step: int
    is_checkpoint_due: bool = False
    snapshot_every: int | Literal["off"] | None = None
    is_milestone: bool = False
    is_last: bool = False
    is_put_off: bool = False
    has_flags: bool = True
    first_step: int = 0


class Snapshot(enum.Enum):
    """The kinds of snapshot, ordered by how long training may wait for one."""

    NONE = "no snapshot"
    MEMORY = "it stays in memory, and is left out if no slot is free"
    PERIODIC = "it is persisted, and is left out if no slot becomes free soon"
    REQUIRED = "it is persisted, and waits for a slot as long as a write may take"


class Action(NamedTuple):
    """What a boundary does, in this order.

    Attributes:
        compares_replicas: Compare the ranks' state before saving it. Set if they wait here anyway.
        replaces_agent: Start a new agent. A lost one is replaced only if there is work for it.
        request: The terms of a REQUIRED snapshot.
        checks_agent: Check that the agent is alive, because no later step would reveal its death.
        is_next_due: A checkpoint is due at the next boundary.
    """

    compares_replicas: bool
    replaces_agent: bool
    snapshot: Snapshot
    request: SaveRequest
    checks_agent: bool
    is_next_due: bool
    stops: bool


def decide(state: BoundaryState, flags: Flags, request: SaveRequest | None) -> Action:
    """Choose the action, given the step's combined flags and the script's request, if any."""
    if flags.has_own_save:
        request = AFTER_TRAINERS_SAVE.merged(request)
    # The trainer has just used the slow storage, and has a checkpoint of this step.
    if request == AFTER_TRAINERS_SAVE and flags.storage_slow:
        request = None
    is_final = flags.stop or state.is_last
    is_milestone = state.is_milestone or (flags.milestone and not state.is_put_off)
    is_required = is_final or is_milestone or request is not None
    request = SaveRequest(milestone=is_milestone, explicit=False).merged(request)

    is_next_due = state.is_checkpoint_due
    if state.has_flags:
        is_next_due = flags.snapshot_next or (state.is_checkpoint_due and state.is_put_off)

    return Action(
        compares_replicas=is_final or request.wait,
        replaces_agent=flags.agent_lost and (is_required or state.is_checkpoint_due),
        snapshot=Snapshot.REQUIRED if is_required else _scheduled(state, flags),
        request=request,
        checks_agent=is_final and not flags.agent_lost,
        is_next_due=is_next_due,
        stops=flags.stop,
    )


def _scheduled(state: BoundaryState, flags: Flags) -> Snapshot:
    """Choose the snapshot of a boundary at which none is required."""
    if state.step == state.first_step:
        return Snapshot.PERIODIC
    if state.is_put_off:
        return Snapshot.NONE
    if state.is_checkpoint_due:
        return Snapshot.PERIODIC
    if flags.agent_lost or state.snapshot_every == "off":
        return Snapshot.NONE
    if state.snapshot_every is None:
        return Snapshot.NONE if flags.memory_deferred else Snapshot.MEMORY
    return Snapshot.NONE if state.step % state.snapshot_every else Snapshot.MEMORY


def takes_early_snapshot(flags: Flags) -> bool:
    """Return True to take a memory snapshot before the step's evaluation or save."""
    return not (flags.early_deferred or flags.agent_lost)


def num_quiet_steps(flags: Flags) -> int:
    """Return how many steps an external loop makes before its ranks meet again.

    The step after a snapshot is always a meeting, because its flags compare the replicas.
    """
    takes_snapshot = not flags.memory_deferred or (flags.has_own_save and not flags.storage_slow)
    takes_snapshot |= flags.milestone
    return flags.quiet_steps if flags.steps_short and not takes_snapshot else 0


def quiet_flags(last: Flags) -> Flags:
    """Return the flags of a quiet step, with which a boundary serves only the script's request."""
    return Flags(
        memory_deferred=True,
        early_deferred=True,
        steps_short=True,
        storage_slow=last.storage_slow,
        agent_lost=last.agent_lost,
    )
