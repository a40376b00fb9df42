"""Change hyper-parameters in a stored state by name, for `Archive.branch(set={"lr": 1e-4})`.

These are pure functions from pieces to changed pieces. A value keeps its type, except that a float
may replace an integer such as torch's default `weight_decay=0`. The names are:

    lr                      in every parameter group of every optimizer
    0.lr                    in group 0
    disc.lr, disc.0.lr      in every group, or in group 0, of the optimizer "disc"
    /scheduler/base_lrs/0   exactly this piece, beneath /optimizer/groups or /scheduler

A group's *top* is its pointer, such as `/optimizer/groups/0`.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from msgspec import structs

from unbroken.core.journal.records import Change, Piece
from unbroken.core.ports import Buffer
from unbroken.state.scalars import decode, encode, is_array, is_scalar

Pieces = Mapping[str, tuple[Piece, Buffer]]

GROUPS, SCHEDULER = "/optimizer/groups", "/scheduler"
WHERE = (GROUPS, SCHEDULER)

_LISTS = ("py:list", "py:tuple")
_FLOATS = {"float16": "<e", "float32": "<f", "float64": "<d"}
_WANTED = {bool: "true or false", int: "a whole number", str: "a text", type(None): "None"}
_OWN_RATES = ("max_lr", "max_lrs", "min_lr", "min_lrs", "_schedulers", "_milestones", "total_steps")
"""Scheduler state keys that hold their own learning rates or nested schedulers."""


@dataclass(frozen=True, slots=True)
class Changed:
    """The replacement pieces with their bytes, and a readable list of the changes."""

    pieces: dict[str, tuple[Piece, bytes]]
    told: tuple[Change, ...]


def is_setting(pointer: str) -> bool:
    """Return whether this piece may be changed."""
    return any(pointer == top or pointer.startswith(top + "/") for top in WHERE)


def change_settings(pieces: Pieces, wanted: Mapping[str, Any]) -> Changed:
    """Apply the `wanted` settings, given as command-line text or Python values.

    Raise ValueError for an unknown name or unsuitable value.
    """
    settings = _Settings(pieces)
    new: dict[str, Any] = {}
    for name, value in wanted.items():
        for pointer in settings.pointers(name):
            new |= settings.fitted(pointer, value, name)
    new |= _following(settings, new, wanted)
    changes = []
    for pointer in sorted(new):
        before = settings.value(pointer)
        if not _same(before, new[pointer]):
            changes.append(
                Change(pointer=pointer, before=_shown(before), after=_shown(new[pointer]))
            )
    return Changed(
        {
            change.pointer: settings.piece_of(change.pointer, new[change.pointer])
            for change in changes
        },
        tuple(changes),
    )


class _Settings:
    """The stored pieces that may be changed. `groups` has the pointer of each parameter group."""

    def __init__(self, pieces: Pieces) -> None:
        self._pieces = {pointer: found for pointer, found in pieces.items() if is_setting(pointer)}
        self.groups = sorted(_group_tops(self._pieces))

    def has(self, pointer: str) -> bool:
        return pointer in self._pieces

    def below(self, top: str) -> list[str]:
        return [pointer for pointer in self._pieces if pointer.startswith(f"{top}/")]

    def pointers(self, name: str) -> list[str]:
        """Return the pointers of the pieces that a name refers to."""
        if name.startswith("/"):
            if name not in self._pieces or _last(name) == "params" or "/params/" in name:
                raise ValueError(
                    f"{name}: no such setting in the checkpoint; there are "
                    f"{', '.join(self._listed())}"
                )
            return [name]
        *chosen, option = name.split(".")
        tops = [top for top in self.groups if _is_meant(top, chosen)]
        found = [
            f"{top}/{option}"
            for top in tops
            if f"{top}/{option}" in self._pieces and option != "params"
        ]
        if not found:
            options = sorted(
                {
                    _last(p)
                    for p in self._pieces
                    for top in self.groups
                    if p.rpartition("/")[0] == top
                }
                - {"params"}
            )
            groups = (
                ", ".join(top.removeprefix(GROUPS + "/").replace("/", ".") for top in self.groups)
                or "none"
            )
            raise ValueError(
                f"{name!r}: no such setting in the checkpoint; options are "
                f"{', '.join(options) or 'none'}, groups {groups} (as in 0.lr), or give the "
                "pointer of a value beneath /optimizer/groups or /scheduler"
            )
        return found

    def value(self, pointer: str) -> Any:
        """Return the current value. Raise ValueError unless it is a plain scalar."""
        piece, data = self._pieces[pointer]
        view = memoryview(data).cast("B")
        if piece.dtype in _FLOATS and not piece.shape:
            return struct.unpack(_FLOATS[piece.dtype], view)[0]
        if not is_scalar(piece.dtype) or is_array(piece.dtype):
            raise ValueError(f"{pointer}: a value of type {piece.dtype}, which cannot be changed")
        return decode(piece.dtype, piece.shape, view)

    def fitted(self, pointer: str, value: Any, name: str) -> dict[str, Any]:
        """Return the new value of each piece at or under `pointer`, converted to its
        current type.
        """
        piece, data = self._pieces[pointer]
        if piece.dtype in _LISTS:
            num = msgspec.json.decode(bytes(data), type=int)
            values = _items(value)
            if len(values) != num:
                raise ValueError(
                    f"{name}={value}: expected {num} values, such as "
                    f"{name}={self._spelled(pointer, num)}"
                )
            out: dict[str, Any] = {}
            for i, one in enumerate(values):
                out |= self.fitted(f"{pointer}/{i}", one, name)
            return out
        before = self.value(pointer)
        return {
            pointer: _option(before, value, name)
            if pointer.startswith(GROUPS + "/")
            else _cast(before, value, name)
        }

    def piece_of(self, pointer: str, value: Any) -> tuple[Piece, bytes]:
        """Encode a new value for the piece at `pointer`."""
        piece, _ = self._pieces[pointer]
        if piece.dtype in _FLOATS:
            return piece, struct.pack(_FLOATS[piece.dtype], value)
        leaf = encode(value)
        assert leaf is not None
        return structs.replace(piece, dtype=leaf[0]), leaf[2]

    def _spelled(self, pointer: str, num: int) -> str:
        return ",".join(_shown(self.value(f"{pointer}/{i}")) for i in range(num))

    def _listed(self) -> list[str]:
        return sorted(
            p
            for p, (piece, _) in self._pieces.items()
            if is_scalar(piece.dtype) and "/params" not in p
        )


def _following(found: _Settings, new: Mapping[str, Any], wanted: Iterable[str]) -> dict[str, Any]:
    """Return the values that must follow a new learning rate, so the schedule keeps its shape.

    If `lr` is halved, so are `initial_lr` and the scheduler's `base_lrs` and `_last_lr`. `new` has
    the user's values by pointer, and `wanted` the names that the user gave.

    Raises ValueError for a scheduler that stores rates elsewhere, because only the user knows which
    of them to change.
    """
    out: dict[str, Any] = {}
    # A user who names a rate by its pointer sets the schedule by hand, so `lr` scales nothing.
    has_pointers = any(
        name.startswith("/") and any(word in name for word in ("lr", *_OWN_RATES))
        for name in wanted
    )
    sets_initial_rate = any(name.rpartition(".")[2] == "initial_lr" for name in wanted)
    for top in found.groups:
        rate = f"{top}/lr"
        if sets_initial_rate and f"{top}/initial_lr" in new and rate not in new:
            out |= _with_initial_rate(found, top, new[f"{top}/initial_lr"])
        if has_pointers or rate not in new or not found.has(f"{top}/initial_lr"):
            continue
        schedule, index = _schedule_of(found, top)
        own = [
            key
            for key in _OWN_RATES
            if found.has(f"{top}/{key}") or (schedule and found.has(f"{schedule}/{key}"))
        ]
        bases = [f"{schedule}/base_lrs/{index}", f"{schedule}/_last_lr/{index}"] if schedule else []
        if own or not schedule or not all(map(found.has, bases)):
            why = (
                f"keeps rates of its own ({', '.join(own)})"
                if own
                else "cannot be told apart from the others"
            )
            raise ValueError(
                f"lr: is controlled by a scheduler that {why}: name each value by its pointer, "
                f"such as {top}/lr and /scheduler/..."
            )
        before = found.value(rate)
        scale = _scaling(before, new[rate])
        out |= {
            place: scale(found.value(place))
            for place in (f"{top}/initial_lr", *bases)
            if place not in new
        }
    return {place: value for place, value in out.items() if place not in new}


def _with_initial_rate(found: _Settings, top: str, rate: Any) -> dict[str, Any]:
    """Scale a group's current learning rate and its schedulers' rates to a new `initial_lr`."""
    key, _, index = top.removeprefix(GROUPS + "/").rpartition("/")
    schedule = f"{SCHEDULER}/{key}".rstrip("/")
    ends = f"/base_lrs/{index}", f"/_last_lr/{index}"
    places = [one for one in found.below(schedule) if one.endswith(ends)]
    scale = _scaling(found.value(f"{top}/initial_lr"), rate)
    return {place: scale(found.value(place)) for place in (f"{top}/lr", *places)}


def _scaling(before: Any, after: Any) -> Callable[[Any], float]:
    if before == 0:
        raise ValueError(
            "lr: it is 0 at this step, so the schedule cannot be scaled to it: branch from "
            "another step, or set base_lrs"
        )
    return lambda value: (
        float(after) if value == before else float(value) * (float(after) / float(before))
    )


def _schedule_of(found: _Settings, top: str) -> tuple[str, str]:
    """Return the scheduler that controls a group's learning rate, judged by names, and the group's
    index.
    """
    key, _, index = top.removeprefix(GROUPS + "/").rpartition("/")
    schedule = f"{SCHEDULER}/{key}" if key else SCHEDULER
    return (schedule if found.has(f"{schedule}/base_lrs") else ""), index


def _group_tops(pieces: Pieces) -> set[str]:
    return {
        pointer.rpartition("/")[0]
        for pointer in pieces
        if pointer.startswith(GROUPS + "/") and pointer.endswith("/params")
    }


def _is_meant(top: str, chosen: list[str]) -> bool:
    """Return True if a name's prefix, such as ["disc", "0"] of `disc.0.lr`, selects this group."""
    names = top.removeprefix(GROUPS + "/").split("/")
    if not chosen:
        return True
    if len(chosen) == len(names):
        return chosen == names
    return len(names) == 2 and len(chosen) == 1 and chosen[0] == names[0]


def _items(value: Any) -> list[Any]:
    if isinstance(value, str):
        text = value.strip()
        if (text[:1], text[-1:]) in {("(", ")"), ("[", "]")}:
            text = text[1:-1]
        return [part.strip() for part in text.split(",") if part.strip()]
    return list(value) if isinstance(value, list | tuple) else [value]


def _option(before: Any, value: Any, name: str) -> Any:
    """Convert an optimizer option.

    An integer may become a float; negative values are refused, as the optimizer would.
    """
    if type(before) is int and not str(value).isdecimal():
        before = float(before)
    after = _cast(before, value, name)
    if isinstance(before, int | float | np.floating) and after < 0 <= before:
        raise ValueError(
            f"{name}={value}: expected a number of at least 0, like the current value "
            f"{_shown(before)}"
        )
    return after


def _cast(before: Any, value: Any, name: str) -> Any:
    """Convert `value` to the type of `before`. Raises ValueError with the expected type."""
    kind = type(before)
    try:
        if kind is bool:
            return _bool(value)
        if kind is float or isinstance(before, np.floating):
            number = float(value) if not isinstance(value, bool) else math.nan
            if not math.isfinite(number):
                raise ValueError
            return number if kind is float else kind(number)
        if kind is int and not isinstance(value, bool | float):
            return int(value)
        if kind is str and isinstance(value, str):
            return value
    except (ValueError, TypeError, OverflowError):
        pass
    raise ValueError(
        f"{name}={value}: expected {_WANTED.get(kind, 'a finite number')}, like the current value "
        f"{_shown(before)}"
    )


def _bool(value: Any) -> bool:
    words = {"true": True, "false": False, "1": True, "0": False}
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value.lower() in words:
        return words[value.lower()]
    raise ValueError


def _same(a: Any, b: Any) -> bool:
    return (
        type(a) is type(b)
        and (a == b)
        and (not isinstance(a, float) or math.copysign(1, a) == math.copysign(1, b))
    )


def _shown(value: Any) -> str:
    return repr(value.item() if isinstance(value, np.generic) else value)


def _last(pointer: str) -> str:
    return pointer.rpartition("/")[2]
