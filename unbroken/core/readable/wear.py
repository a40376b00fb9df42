"""Estimate how much checkpoints write in a day, so that they do not wear out an SSD.

Most SSDs are rated for daily writes of about their own capacity.
"""

from __future__ import annotations

import contextlib
import shutil

from msgspec import Struct

from unbroken.core.readable.amounts import size

DAY_S = 86400

DAILY_SHARE = 0.5
"""The default interval writes at most this share of the disk in a day, and leaves the rest of its
rating to the job.
"""


class Wear(Struct, frozen=True):
    """How many bytes a run writes to its disk in a day.

    `disk_bytes` is the size of the run folder's file system, or 0 if it has none.
    """

    daily_bytes: int
    disk_bytes: int

    @classmethod
    def of(cls, directory: str, written_bytes: int, seconds: float) -> Wear:
        disk_bytes = 0
        with contextlib.suppress(OSError):
            disk_bytes = shutil.disk_usage(directory).total
        return cls(int(written_bytes * DAY_S / seconds), disk_bytes)

    def gentle_interval_s(self, seconds: float) -> float:
        """Return the interval that keeps to `DAILY_SHARE`, if this is the wear at `seconds`."""
        return (
            seconds * self.daily_bytes / (DAILY_SHARE * self.disk_bytes) if self.disk_bytes else 0
        )

    def __str__(self) -> str:
        text = f"{size(self.daily_bytes)} a day"
        if 0 < self.disk_bytes < self.daily_bytes:
            text += (
                f". That is more than the disk's size of {size(self.disk_bytes)}, and may wear out "
                "an SSD. To write less, set a longer interval, as in UNBROKEN_LOSE_AT_MOST=1h"
            )
        return text
