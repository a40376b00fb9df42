"""Measure the memory and disk space available to a run, at its start and for `unbroken doctor`."""

from __future__ import annotations

import os

from msgspec import Struct

from unbroken.core.host.os import available_memory_bytes
from unbroken.health.doctor.findings import Finding
from unbroken.health.doctor.requirements import Needs, judge_disk, judge_memory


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
        stored_bytes=_stored_bytes(directory),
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


def _stored_bytes(directory: str) -> int:
    total = 0
    for folder, _, names in os.walk(os.path.join(directory, "packs")):
        for name in names:
            try:
                total += os.lstat(os.path.join(folder, name)).st_size
            except FileNotFoundError:  # pruned meanwhile
                continue
    return total
