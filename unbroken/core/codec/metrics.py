"""Validate metrics and encode them for the journal.

JSON has no NaN or infinity, so those are wrapped.

{"lr":0.001,"seen":12,"is_warm":true,"phase":"warm-up","grad_norm":{"float":"inf"}}
"""

from __future__ import annotations

import math
import posixpath
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from unbroken.core.limits import MAX_METRIC_NAME_CHARS, MAX_METRIC_TEXT_CHARS, MAX_METRICS_BYTES

Value = float | int | bool | str

NUMBERS = ("loss", "samples")
"""Metrics that every row has.

They stay numeric even if the loop logs another type under these names.
"""

_NAME = re.compile(r"[^_./ ](.*[^./ ])?")
_INT64 = range(-(1 << 63), 1 << 63)
_WORDS = {"nan": math.nan, "inf": math.inf, "-inf": -math.inf}


@lru_cache(maxsize=4096)
def check_name(name: str) -> None:
    """Raise ValueError for a name that is reserved, unprintable, or unsafe in trackers that use it
    as a path.
    """
    if name == "step":
        raise ValueError(
            "metric 'step': this name is reserved for the step number, choose another one"
        )
    if (
        len(name) > MAX_METRIC_NAME_CHARS
        or not name.isprintable()
        or not _NAME.fullmatch(name)
        or posixpath.normpath(name) != name
    ):
        raise ValueError(
            f"metric {name[:80]!r}: a name has 1 to {MAX_METRIC_NAME_CHARS} printable characters. "
            "It cannot start with '_', start or end with '.', '/' or a space, or contain '//', "
            "'/./' or '/../'"
        )


def with_valid_names(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out what `check_name` refuses. A trainer's log was not written for the journal."""
    return {name: value for name, value in metrics.items() if _is_valid_name(name)}


@lru_cache(maxsize=4096)
def _is_valid_name(name: str) -> bool:
    try:
        check_name(name)
    except ValueError:
        return False
    return True


def check_value(name: str, value: Any) -> Value:
    """Return the value if it is a float, a bool, a 64-bit int or a short string.

    Raises TypeError otherwise.
    """
    if isinstance(value, float) or (isinstance(value, int) and value in _INT64):
        return value
    if isinstance(value, int):
        raise TypeError(
            f"metric {name!r}: an integer of {value.bit_length()} bits does not fit int64: log it "
            "as a float"
        )
    if isinstance(value, str) and name not in NUMBERS:
        if len(value) > MAX_METRIC_TEXT_CHARS or not value.isprintable():
            raise TypeError(
                f"metric {name!r}: a text has at most {MAX_METRIC_TEXT_CHARS} printable "
                f"characters, this one has {len(value)}"
            )
        return value
    raise TypeError(
        f"metric {name!r}: got a {type(value).__name__}; log a number, a bool, a 0-dim tensor or "
        "a short text"
    )


def checked(values: Mapping[str, Any]) -> dict[str, Value]:
    """Validate a user's metrics and convert 0-dim arrays and tensors.

    Raises ValueError or TypeError for the first bad one.
    """
    for name in values:
        if not isinstance(name, str):
            raise TypeError(f"metric {name!r}: its name must be a string")
        check_name(name)
    found = {
        name: check_value(name, value.item() if getattr(value, "ndim", None) == 0 else value)
        for name, value in values.items()
    }
    if (size := sum(num_bytes(name, value) for name, value in found.items())) > MAX_METRICS_BYTES:
        raise ValueError(
            f"{len(found)} metrics of one step take {size} bytes in the journal, at most "
            f"{MAX_METRICS_BYTES}: give fewer"
        )
    return found


def num_bytes(name: str, value: Value) -> int:
    """Return an upper bound on a metric's size in the journal."""
    return 2 * len(name.encode()) + (2 * len(value.encode()) if isinstance(value, str) else 28)


def encode(values: Mapping[str, Value]) -> dict[str, Any]:
    """Encode metrics as JSON values."""
    return {
        name: {"float": str(v)} if isinstance(v, float) and not math.isfinite(v) else v
        for name, v in values.items()
    }


def decode(facts: Mapping[str, Any]) -> dict[str, Value]:
    """Decode metrics, ignoring value types added by later versions."""
    values: dict[str, Value] = {}
    for name, fact in facts.items():
        value = _WORDS.get(str(fact.get("float"))) if isinstance(fact, dict) else fact
        if isinstance(value, float | int | str):
            values[name] = value
    return values
