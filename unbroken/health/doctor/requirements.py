"""Compare a run's memory and disk needs with the host's capacity.

Used at start-up and by `unbroken doctor`.
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.limits import NUM_SLOTS
from unbroken.core.readable.amounts import size
from unbroken.health.doctor.findings import Finding, judged


class Needs(Struct, frozen=True, kw_only=True):
    """The resources of a run with checkpoints of `state_bytes`.

    The disk holds the newest `keep` and the one being written.
    """

    state_bytes: int
    keep: int

    @property
    def memory_bytes(self) -> int:
        """The memory of the snapshot slots, if one node holds the whole state."""
        return NUM_SLOTS * self.state_bytes

    @property
    def disk_bytes(self) -> int:
        """The disk space needed, without milestones."""
        return (self.keep + 1) * self.state_bytes


def judge_memory(needs: Needs, available_bytes: int, held_bytes: int = 0) -> Finding:
    """Check that the slots fit in memory.

    `held_bytes` are already allocated, and excluded from `available_bytes`.
    """
    room = available_bytes + held_bytes
    seen = f"{size(needs.memory_bytes)} of memory for snapshots, {size(room)} are available"
    fits = needs.memory_bytes <= room
    return judged(
        "memory of the run",
        seen,
        warning=""
        if fits
        else "this does not fit: snapshots will be staged on disk, which is slower",
    )


def judge_disk(needs: Needs, free_bytes: int, stored_bytes: int = 0) -> Finding:
    """Check that the checkpoints fit on disk.

    `stored_bytes` already in the folder count as free, up to the amount needed.
    """
    room = free_bytes + min(stored_bytes, needs.disk_bytes)
    seen = (
        f"up to {size(needs.disk_bytes)} on disk for {needs.keep + 1} checkpoints (plus "
        f"milestones), {size(room)} are free"
    )
    remedy = (
        "this does not fit: free space, or keep fewer checkpoints (keep=); a save that finds no "
        "room is reported and training continues"
    )
    return judged("disk of the run", seen, warning="" if needs.disk_bytes <= room else remedy)
