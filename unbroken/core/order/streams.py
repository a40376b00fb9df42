"""Derive seeds that do not depend on which rank computes a unit or how often it is retried (I7).

One rule: BLAKE3 over a tag, the integers as 16 bytes little-endian, and the stream's name.
"""

from __future__ import annotations

from blake3 import blake3

from unbroken.core.options.values import as_int

_INT_BYTES = 16
MAX_SEED = 2**64 - 1


def check_seed(seed: int) -> int:
    """Return the seed if it is an integer in [0, 2**64). Raises ValueError otherwise."""
    seed = as_int(seed)
    if isinstance(seed, bool) or not isinstance(seed, int) or not 0 <= seed <= MAX_SEED:
        raise ValueError(f"seed must be an integer from 0 to 2**64 - 1, not {seed!r}")
    return seed


def key_bytes(purpose: str, *numbers: int, name: str = "", length: int = 8) -> bytes:
    """Derive `length` bytes from all arguments, in about 2 us. Integers must be in [0, 2**127)."""
    packed = b"".join(number.to_bytes(_INT_BYTES, "little") for number in numbers)
    return blake3(b"unbroken.order.1/" + purpose.encode() + b"\0" + packed + name.encode()).digest(
        length=length
    )


def _seed(purpose: str, *numbers: int, name: str = "") -> int:
    return int.from_bytes(key_bytes(purpose, *numbers, name=name), "little")


def stream_seed(seed: int, step: int, unit: int, stream: str) -> int:
    """64-bit seed of one random stream ("python", "numpy", "torch", ...) while unit (step, unit) is
    computed.
    """
    return _seed("unit", seed, step, unit, name=stream)


def sample_seed(seed: int, epoch: int, position: int) -> int:
    """Return the 64-bit seed for loading the sample at `position` of the order of `epoch`."""
    return _seed("sample", seed, epoch, position)


def rank_seed(seed: int, generation: int, rank: int, stream: str) -> int:
    """64-bit seed for a new rank's own stream, used outside units; distinct per generation, rank
    and stream.
    """
    return _seed("rank", seed, generation, rank, name=stream)


def part_seed(seed: int, name: str) -> int:
    """Return the 64-bit shuffle seed of one dataset in a mixture, so that datasets of equal size
    get different orders.
    """
    return _seed("part", seed, name=name)
