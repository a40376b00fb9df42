"""Encode a step's loss for the journal."""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence

NO_LOSS = "7ff8000000000000"
"""The loss in a journal line when the loop did not report one."""

_NAN = "7ff8000000000001"


def loss_bits(loss: float | None) -> str:
    """Return a loss as 16 hex digits.

    A reported NaN has machine-independent bits that differ from those for None.
    """
    if loss is None:
        return NO_LOSS
    return _NAN if math.isnan(loss) else struct.pack(">d", loss).hex()


def all_loss_bits(losses: Sequence[float | None]) -> list[str]:
    """Return the `loss_bits` of many steps, without a call for each ordinary loss."""
    numbers = [math.nan if loss is None else loss for loss in losses]
    packed = struct.pack(f">{len(numbers)}d", *numbers).hex(" ", 8).split()
    return [
        text if number == number else loss_bits(loss)  # noqa: PLR0124
        for text, number, loss in zip(packed, numbers, losses, strict=True)
    ]


def bits(value: float) -> str:
    """Return the 64 bits of a float as 16 hex digits, most significant first."""
    return struct.pack(">d", value).hex()


def from_bits(text: str) -> float:
    """Invert `bits`. Raises ValueError for any other text."""
    try:
        return float(struct.unpack(">d", bytes.fromhex(text))[0])
    except struct.error as error:
        raise ValueError(str(error)) from None
