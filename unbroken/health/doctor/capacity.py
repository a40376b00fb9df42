"""Compare a run's memory and disk needs with the host's room, at its start and for `doctor`."""

from __future__ import annotations

import contextlib
import os

from msgspec import Struct

from unbroken.core.host.os import available_memory_bytes
from unbroken.core.limits import NUM_SLOTS
from unbroken.core.readable.amounts import size
from unbroken.health.doctor.findings import Finding, judged


class Capacity(Struct, frozen=True, kw_only=True):
    """The available memory of this host, and the free disk space at a run folder.

    `held_bytes` is the memory of snapshot slots that exist already, and `stored_bytes` the size of
    the folder's pack files. The run can use both again.
    """

    available_bytes: int
    held_bytes: int
    free_bytes: int
    stored_bytes: int

    def judge(self, needs: Needs) -> list[Finding]:
        """Check that memory and disk space suffice."""
        return [
            judge_memory(needs, self.available_bytes, self.held_bytes),
            judge_disk(needs, self.free_bytes, self.stored_bytes),
        ]


def look_around(directory: str, held_bytes: int) -> Capacity:
    """Measure the free memory and disk space. Costs one stat per pack file."""
    free_bytes, _, _ = space(existing(directory))
    return Capacity(
        available_bytes=available_memory_bytes(),
        held_bytes=held_bytes,
        free_bytes=free_bytes,
        stored_bytes=folder_bytes(os.path.join(directory, "packs")) or 0,
    )


def existing(path: str) -> str:
    """The folder itself, or the nearest one above it that exists."""
    path = os.path.abspath(path)
    while not os.path.isdir(path):
        path = os.path.dirname(path)
    return path


def space(path: str) -> tuple[int, int, int | None]:
    """(free bytes, all bytes, free inodes or None if they are not counted)."""
    found = os.statvfs(path)
    return (
        found.f_bavail * found.f_frsize,
        found.f_blocks * found.f_frsize,
        found.f_favail if found.f_files else None,
    )


def folder_bytes(directory: str) -> int | None:
    """Add up a folder's files, with hard links once. None if it is no folder, as for a bucket."""
    if not os.path.isdir(directory):
        return None
    sizes = {}
    for folder, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(OSError):  # the agent may still be removing old checkpoints
                status = os.lstat(os.path.join(folder, name))
                sizes[status.st_ino or (folder, name)] = status.st_size
    return sum(sizes.values())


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
