"""Encode a step's loss for the journal."""

from __future__ import annotations

import math
import struct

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


def bits(value: float) -> str:
    """Return the 64 bits of a float as 16 hex digits, most significant first."""
    return struct.pack(">d", value).hex()


def from_bits(text: str) -> float:
    """Invert `bits`."""
    return float(struct.unpack(">d", bytes.fromhex(text))[0])
