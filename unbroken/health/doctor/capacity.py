"""Measure the memory and disk space available to a run, at its start and for `unbroken doctor`."""

from __future__ import annotations

import contextlib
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
