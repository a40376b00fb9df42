"""The batch that this process is working on, for the report of an error.

The training loops keep `current` up to date, and `worker/error_report.py` calls `describe_batch`.
"""

from __future__ import annotations

from dataclasses import dataclass
from types import TracebackType

from unbroken.core.interpreter.bad_sample import describe_sample


@dataclass
class Batch:
    """A position in the data, such as batch 12 of epoch 0.

    `index` counts within `epoch`, and `unit` among this rank's micro-batches of the step. All count
    from 0, and None means unknown.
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
    """Name the current batch, and the sample if the error has come from a DataLoader."""
    return ", ".join(filter(None, (str(current), describe_sample(trace))))
