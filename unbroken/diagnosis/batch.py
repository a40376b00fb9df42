"""The batch that this process is working on, for the report of an error.

The loop drivers keep `current` up to date.
"""

from __future__ import annotations

import traceback
from dataclasses import dataclass
from types import TracebackType


@dataclass
class Batch:
    """`index` counts within `epoch`, and `unit` among this rank's micro-batches of the step.

    All count from 0, and None is unknown.
    """

    epoch: int | None = None
    index: int | None = None
    unit: int | None = None

    def clear(self) -> None:
        """Note that the step has ended."""
        self.epoch = self.index = self.unit = None

    def __str__(self) -> str:
        if self.index is not None:
            return f"batch {self.index} of epoch {self.epoch}"
        return "" if self.unit is None else f"micro-batch {self.unit}"


current = Batch()


def describe_batch(trace: TracebackType | None) -> str:
    """Name the current batch, and the sample if a DataLoader without workers was reading one."""
    names = [str(current)]
    for frame, _ in traceback.walk_tb(trace):
        index = (
            frame.f_locals.get("idx")
            if frame.f_code.co_filename.endswith("/torch/utils/data/_utils/fetch.py")
            else None
        )
        if isinstance(index, int):
            names[1:] = [f"sample {index}"]
    return ", ".join(filter(None, names))
