"""Format sizes and counts for people."""

from __future__ import annotations


def size(num_bytes: float) -> str:
    """Format a size for display."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if num_bytes < 1024:
            return f"{num_bytes:.0f} {unit}" if unit == "B" else f"{num_bytes:.1f} {unit}"
        num_bytes /= 1024
    return f"{num_bytes:.1f} TiB"


def counted(number: float, noun: str) -> str:
    """Return a number with a noun in the right form."""
    return f"{number:,.15g} {noun}{'s' * (number != 1)}"
