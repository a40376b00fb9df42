"""Decide which rank computes which units of a step, before and after ranks are lost.

Such an assignment is a *deal*, as of cards. `Run` makes a new one when, for example, a rank dies
under the async policy and the others share its units.

The functions are pure. All ranks evaluate them on the same arguments, so they agree without a
message. A deal is valid only in the process group for which it was made, and ranks are numbered
within that group.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from msgspec import Struct

from unbroken.core.order.units import blocks, part

NO_STATE = -1
"""The step of a replacement that has not received the training state yet."""


@dataclass(frozen=True)
class Deal:
    """The assignment of one attempt at a step.

    Attributes:
        units: The units that each rank contributes to the sum, ascending. Every unit of the step
            appears once (I8).
        kept: The ranks whose finished gradients of the failed attempt count. They compute only the
            rest of their units.
        dropped: The units that enter the sum with weight 0, without being computed.
        mirrored: By rank, units of another rank that it also computes, without contributing them.
    """

    units: tuple[Sequence[int], ...]
    kept: frozenset[int] = frozenset()
    dropped: tuple[int, ...] = ()
    mirrored: Mapping[int, Sequence[int]] = field(default_factory=dict)


class Report(Struct, frozen=True, array_like=True):
    """What a rank brings to a new process group.

    Attributes:
        step: The last step that it has applied, or NO_STATE.
        assigned: The units of the next step that it was to compute.
        finished: The units of the next step whose gradients it still holds. They are partly summed,
            so they count together or not at all.
    """

    step: int
    assigned: tuple[int, ...] = ()
    finished: tuple[int, ...] = ()


class View(NamedTuple):
    """Who takes part in training, as of a launcher attempt.

    `lost` holds ranks. Together with the generation and the step, `str(view)` is the fencing token.
    """

    attempt: int
    lost: frozenset[int] = frozenset()

    def __str__(self) -> str:
        return f"{self.attempt}-{len(self.lost)}"

    def after(self, attempt: int, lost: Collection[int]) -> View:
        """Return the view after a notice of the launcher, which may be late or a duplicate.

        A notice names every rank without state. An attempt is over once its replacements have
        joined.
        """
        if attempt > self.attempt:
            return View(attempt, frozenset(lost))
        return (
            View(attempt, self.lost.union(lost)) if attempt == self.attempt and self.lost else self
        )


def survivors(world_size: int, lost: Collection[int], replica_size: int = 1) -> list[int]:
    """Return the ranks that continue: those of the replicas that have lost no rank."""
    broken = {rank // replica_size for rank in lost}
    return [rank for rank in range(world_size) if rank // replica_size not in broken]


@lru_cache(4)
def regular_deal(num_units: int, world_size: int, interleave: int = 1) -> Deal:
    """Divide the units among all ranks. See `blocks`."""
    return Deal(tuple(blocks(num_units, world_size, interleave)))


def shadow_deal(
    step: int, num_units: int, world_size: int, primaries: int, replica_size: int = 1
) -> Deal:
    """Divide the units among the first `primaries` ranks.

    Each other replica is a *shadow*: it computes the same units as one primary replica, and moves
    on to another in the next step.
    """
    shadows = max(0, world_size - primaries)
    units = regular_deal(num_units, world_size - shadows, replica_size).units
    # The ranks of the replicas that have units.
    busy = min(len(units), -(-num_units // replica_size) * replica_size)
    mirrored = {
        len(units) + number: own
        for number in range(shadows)
        if (own := units[(step * shadows + number) % busy])
    }
    return Deal(units + (range(0),) * shadows, mirrored=mirrored)


def donors(reports: Sequence[Report], replica_size: int = 1) -> dict[int, int]:
    """Return, for each rank that lacks the newest applied step, the rank that sends it the state.

    A collective can complete on some ranks and fail on others. If any survivor has applied a step,
    it counts as applied, and is never computed again.

    Raises:
        ValueError: No rank has a shard of the newest step.
    """
    newest = max(report.step for report in reports)
    found: dict[int, int] = {}
    for shard in range(replica_size):
        holders = range(shard, len(reports), replica_size)
        current = [rank for rank in holders if reports[rank].step == newest != NO_STATE]
        if not current:
            raise ValueError(f"no surviving rank has shard {shard} of step {newest}")
        behind = [rank for rank in holders if reports[rank].step != newest]
        found |= {rank: current[number % len(current)] for number, rank in enumerate(behind)}
    return found


def recovery_deal(reports: Sequence[Report], num_units: int, *, replay: bool = True) -> Deal:
    """Deal the first step of a new process group.

    Finished gradients are kept, and the other units are divided among the ranks that have the
    newest state. The rest are busy receiving it. Without `replay`, the units that only lost ranks
    were to compute are dropped.
    """
    newest = max(report.step for report in reports)
    current = [rank for rank, report in enumerate(reports) if report.step == newest]
    units: list[list[int]] = [[] for _ in reports]
    missing = set(range(num_units))
    for rank in current:
        # A shadow may have finished the same units as its primary, and they must count only once.
        if missing.issuperset(reports[rank].finished):
            units[rank] += reports[rank].finished
            missing.difference_update(units[rank])
    kept = frozenset(rank for rank in current if units[rank])
    dropped = set() if replay else _droppable(reports, missing, num_units)
    to_compute = sorted(missing - dropped)
    # The first ranks get fewer, because they send the state and keep the journal.
    for number, rank in enumerate(reversed(current)):
        units[rank] += (to_compute[index] for index in part(len(to_compute), len(current), number))
    units[current[0]] += dropped
    return Deal(tuple(tuple(sorted(own)) for own in units), kept, tuple(sorted(dropped)))


def approximate_deal(reports: Sequence[Report], num_units: int, replica_size: int) -> Deal | None:
    """Deal the first step of a new group of sharded replicas, without the lost ranks' units.

    Returns None if none can be dropped.

    Sharded gradients are never kept, and every rank takes part in every backward pass, so all ranks
    share the remaining units.
    """
    if not (dropped := _droppable(reports, set(range(num_units)), num_units)):
        return None
    rest = [unit for unit in range(num_units) if unit not in dropped]
    first, *others = (
        tuple(rest[index] for index in block)
        for block in blocks(len(rest), len(reports), replica_size)
    )
    return Deal((tuple(sorted((*first, *dropped))), *others), dropped=tuple(sorted(dropped)))


def _droppable(reports: Sequence[Report], missing: set[int], num_units: int) -> set[int]:
    """Return the missing units that only lost ranks were to compute.

    The result is empty if no unit would remain, or if the ranks with state are at different steps.
    Some of those have applied the failed step, so it counts as done (see `donors`).
    """
    if len({report.step for report in reports} - {NO_STATE}) > 1:
        return set()
    dropped = missing.difference(*(report.assigned for report in reports))
    return dropped if len(dropped) < num_units else set()
