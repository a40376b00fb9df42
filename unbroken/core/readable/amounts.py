"""Format sizes, counts and lists for people."""

from __future__ import annotations

from collections.abc import Sequence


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


def abbreviate(names: Sequence[object], limit: int = 4, separator: str = ", ") -> str:
    """Return the first `limit` names and a count of the rest, as in "a, b and 3 more"."""
    rest = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return separator.join(map(str, names[:limit])) + rest
