"""Compare a run's memory and disk needs with the host's capacity. Used at start-up and by `unbroken doctor`."""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.limits import NUM_SLOTS
from unbroken.health.doctor.findings import Finding, judged, size


class Needs(Struct, frozen=True, kw_only=True):
    """The resources of a run with checkpoints of `state_bytes`. The disk holds the newest `keep` and the one being written."""

    state_bytes: int
    keep: int

    @property
    def memory_bytes(self) -> int:
        """The memory of the snapshot slots, if one node holds the whole state."""
        return NUM_SLOTS * self.state_bytes

    @property
    def disk_bytes(self) -> int:
        """Without milestones."""
        return (self.keep + 1) * self.state_bytes


def judge_memory(needs: Needs, available_bytes: int, held_bytes: int = 0) -> Finding:
    """Does it fit? `held_bytes` of the slots exist already and are not in `available_bytes` any more."""
    room = available_bytes + held_bytes
    seen = f"{size(needs.memory_bytes)} of memory for snapshots, {size(room)} are available"
    fits = needs.memory_bytes <= room
    return judged("memory of the run", seen, warning="" if fits else "this does not fit: snapshots will be staged on disk, which is slower")


def judge_disk(needs: Needs, free_bytes: int, stored_bytes: int = 0) -> Finding:
    """Does it fit? `stored_bytes` lie in the folder already; at most what is needed of them makes room."""
    room = free_bytes + min(stored_bytes, needs.disk_bytes)
    seen = f"up to {size(needs.disk_bytes)} on disk for {needs.keep + 1} checkpoints (milestones come on top), {size(room)} are free"
    remedy = (
        "this does not fit: free space, or keep fewer checkpoints (keep=); a save that finds no room is reported and training continues"
    )
    return judged("disk of the run", seen, warning="" if needs.disk_bytes <= room else remedy)
