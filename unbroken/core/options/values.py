"""Normalise option values as people pass them.

Anything unrecognised is returned unchanged, for the caller's own check to refuse.
"""

from __future__ import annotations

from numbers import Integral
from typing import Any

_BOOLEANS = dict.fromkeys(("1", "true", "t", "yes", "y", "on"), True) | dict.fromkeys(
    ("0", "false", "f", "no", "n", "off"), False
)


def as_int(value: Any) -> Any:
    """Convert a NumPy integer to `int`, which cannot overflow and can be stored as JSON.

    A bool stays a bool.
    """
    return int(value) if not isinstance(value, bool) and isinstance(value, Integral) else value


def as_choice(value: Any) -> Any:
    """Convert a string to lower case without surrounding space."""
    return value.strip().lower() if isinstance(value, str) else value


def as_bool(value: Any) -> Any:
    """Convert 1/0, true/false, yes/no and on/off, in any letter case, and NumPy booleans
    to `bool`.
    """
    return _BOOLEANS.get(as_choice(str(value)), value)
