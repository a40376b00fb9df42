"""Validate the metrics that a training loop logs, and encode them for the journal.

JSON has no NaN or infinity, so those are wrapped.

{"lr":0.001,"seen":12,"is_warm":true,"phase":"warm-up","grad_norm":{"float":"inf"}}
"""

from __future__ import annotations

import math
import posixpath
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from unbroken.core.limits import MAX_METRIC_NAME_CHARS, MAX_METRIC_TEXT_CHARS, MAX_METRICS_BYTES
from unbroken.core.log import logger

Value = float | int | bool | str

NUMBERS = ("loss", "samples")
"""Metrics that every row has.

They stay numeric even if the loop logs another type under these names.
"""

_NAME = re.compile(r"[^_./ ](.*[^./ ])?")
_INT64 = range(-(1 << 63), 1 << 63)
_WORDS = {"nan": math.nan, "inf": math.inf, "-inf": -math.inf}
_MAX_WARNINGS = 10


@lru_cache(maxsize=4096)
def check_name(name: object) -> None:
    """Raise ValueError for a name that is reserved, unprintable, or unsafe in trackers that use it
    as a path.

    Raises TypeError if it is no string.
    """
    if not isinstance(name, str):
        raise TypeError(f"metric {name!r}: its name must be a string")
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
    """Silently drop the names that `check_name` refuses, for the logs of a trainer."""
    return {name: value for name, value in metrics.items() if _is_valid_name(name)}


@lru_cache(maxsize=4096)
def _is_valid_name(name: str) -> bool:
    try:
        check_name(name)
    except (TypeError, ValueError):
        return False
    return True


def check_value(name: str, value: Any) -> Value:
    """Return the value if it is a float, a bool, a 64-bit int or a short string.

    Raises TypeError otherwise.
    """
    # The journal's encoder takes no subclass, and `in` would search the whole range for one.
    if isinstance(value, float):
        return float(value)
    if isinstance(value, int) and int(value) in _INT64:
        return value if isinstance(value, bool) else int(value)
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
        return str.__str__(value)
    raise TypeError(
        f"metric {name!r}: got a {type(value).__name__}; log a number, a bool, a 0-dim tensor or "
        "a short text"
    )


def as_python(value: Any, *, any_shape: bool = False) -> Any:
    """Return a 0-dim array or tensor as a number, and with `any_shape` a larger one as a list.

    This is the only conversion of logged values. It returns all others unchanged, and never
    raises: a script may log any object, and the plain command would not have read it.
    """
    with suppress(Exception):
        ndim = getattr(value, "ndim", None)
        if ndim == 0 or (any_shape and ndim):
            return value.item() if math.prod(value.shape) == 1 else value.tolist()
    return value


def as_value(name: str, value: Any) -> Value:
    """Like `check_value`, but also takes a 0-dim array or tensor."""
    return check_value(name, as_python(value))


class MetricFilter:
    """Leaves out the logged metrics that the journal cannot hold, so that no log ends a training.

    Args:
        convert: Returns the value to keep, or raises TypeError.
        warns: Say once for a name why it is left out.
    """

    def __init__(
        self, convert: Callable[[str, Any], Any] = as_value, *, warns: bool = True
    ) -> None:
        self._convert = convert
        self._warns = warns
        self._named: set[str] = set()

    def merge(self, kept: dict[str, Any], metrics: Mapping[str, Any]) -> None:
        """Add metrics to those of a step. A later value replaces an earlier one."""
        room = MAX_METRICS_BYTES - sum(map(num_bytes, kept, kept.values()))
        for name, given in metrics.items():
            try:
                check_name(name)
                value = self._convert(name, given)
            except (TypeError, ValueError) as error:
                self._warn(name, str(error))
                continue
            growth = num_bytes(name, value) - (num_bytes(name, kept[name]) if name in kept else 0)
            if growth <= room:
                kept[name] = value
                room -= growth
            else:
                limit = f"the metrics of a step take at most {MAX_METRICS_BYTES} bytes"
                self._warn("", f"metric {name!r}: {limit}; log fewer, or under shorter names")

    def _warn(self, name: str, reason: str) -> None:
        # The warnings are limited, because a script may put the step into its names.
        if self._warns and name not in self._named and len(self._named) < _MAX_WARNINGS:
            self._named.add(name)
            logger.warning(f"the journal leaves out {reason}.")


def checked(values: Mapping[str, Any]) -> dict[str, Value]:
    """Validate a user's metrics and convert 0-dim arrays and tensors.

    Raises ValueError or TypeError for the first bad one.
    """
    for name in values:
        check_name(name)
    found = {name: as_value(name, value) for name, value in values.items()}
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
