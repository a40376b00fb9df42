"""Measure whether the run's checkpoints leave enough disk space for the job's own files (I23).

If space is short, `RunFolder.make_room` deletes older checkpoints, and `WriteGate` ends a write
that competes with the script's own save.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Mapping

from unbroken.core.readable.wear import Wear

RESERVED_CHECKPOINTS = 2
"""Room for the script's next checkpoint and for ours."""

MAX_MARGIN_BYTES = 64 << 20
MARGIN_SHARE = 0.01
"""No checkpoint is written into the last part of a disk, which the job needs for its logs."""

_EXT4_OWN_BLOCKS = 4096

BALLAST_BYTES = 64 << 10
"""The size of an unnamed file that reserves space. Deleting a checkpoint begins with a log entry,
so on a full disk this file is released first.
"""

WEAR_PERIOD_S = 120.0


def usable_bytes(directory: str) -> float:
    """Return the free space beyond the margin.

    It is infinite in a bucket, and on a file system that reports no size.
    """
    try:
        disk = os.statvfs(directory)
    except OSError:
        return float("inf")
    if not disk.f_blocks:
        return float("inf")
    free_blocks = disk.f_bavail
    # Root may use the reserved blocks, except those that ext4 keeps for itself.
    if not os.geteuid():
        free_blocks = max(free_blocks, disk.f_bfree - _EXT4_OWN_BLOCKS)
    return free_blocks * disk.f_frsize - min(
        MAX_MARGIN_BYTES, MARGIN_SHARE * disk.f_blocks * disk.f_frsize
    )


class DiskSpace:
    """The free space of a run folder's disk, and how much a checkpoint takes of it.

    Attributes:
        is_over_quota: A write has hit a quota, which the free space does not show.
        has_quota: A write has hit a quota at some time.
        wear: The rate of writes to the disk, over the last period of at least `WEAR_PERIOD_S`.
    """

    def __init__(self, directory: str) -> None:
        self.is_over_quota = False
        self.has_quota = False
        self.wear: Wear | None = None
        self._period_began_s: float | None = None
        self._period_bytes = 0
        self._directory = directory
        self._packs: Mapping[str, int] = {}
        self._written_bytes: deque[int] = deque([0], maxlen=8)
        self._ballast: int | None = None

    def committed(self, step: int, packs: Mapping[str, int], now_s: float = 0.0) -> None:
        """Record the size of a new checkpoint.

        `packs` has the size of each of its packs that this generation has written. Those that the
        previous checkpoint used too are not counted again.
        """
        if step:  # step 0 also has the frozen weights, which are written once
            self._written_bytes.append(
                sum(size for path, size in packs.items() if path not in self._packs)
            )
        self._measure_wear(now_s)
        self._packs = packs
        self._take_ballast()

    def is_short(self) -> bool:
        """Return True if the next checkpoints may not fit."""
        return self.is_over_quota or usable_bytes(self._directory) < RESERVED_CHECKPOINTS * max(
            self._written_bytes
        )

    def has_room_for_history(self) -> bool:
        """Return True if the older checkpoints of `store/commits/history.py` may be kept.

        They may not while the disk is short, nor ever after a quota, which they would hit again.
        """
        return not (self.has_quota or self.is_short())

    def is_full(self) -> bool:
        """Return True if only the margin is left."""
        return usable_bytes(self._directory) < 0

    def drop_ballast(self) -> None:
        """Release the reserved space, so that a log entry fits on a full disk."""
        ballast = self._ballast
        self._ballast = None
        if ballast is not None:
            os.close(ballast)

    def _measure_wear(self, now_s: float) -> None:
        if self._period_began_s is None:
            self._period_began_s = now_s
            return
        self._period_bytes += self._written_bytes[-1]
        if now_s - self._period_began_s >= WEAR_PERIOD_S:
            self.wear = Wear.of(self._directory, self._period_bytes, now_s - self._period_began_s)
            self._period_began_s = now_s
            self._period_bytes = 0

    def _take_ballast(self) -> None:
        if self._ballast is None:
            # NFS and buckets have no files without a name.
            with contextlib.suppress(OSError, AttributeError):
                self._ballast = os.open(
                    self._directory, os.O_TMPFILE | os.O_WRONLY | os.O_CLOEXEC, 0o600
                )
                os.posix_fallocate(self._ballast, 0, BALLAST_BYTES)
