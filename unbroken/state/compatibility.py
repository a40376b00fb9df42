"""Check that a checkpoint fits the live objects before any of them is changed.

If the user has edited the model between two starts, `TrainingState.restore` raises one error that
lists every difference.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import Any

from msgspec import UNSET

from unbroken.core.errors import LayoutMismatch
from unbroken.core.journal.records import Piece
from unbroken.state import unportable
from unbroken.state.flatten import Item
from unbroken.state.rebuild import Pieces, rebuild
from unbroken.state.restore import differences

RANK_WEIGHTS = "/rank_weights"
_FIXED_SHARDS = (RANK_WEIGHTS, unportable.POINTER)


class Fit:
    """The differences between a checkpoint and the live objects.

    Call a comparing method for each part of the state, and then `require`. `place` is that part's
    pointer, such as "/scheduler". Live objects are given by key, a single one under "".

    `unedited` holds the pointers of objects that the script builds as it did when the run was
    created. Their layout may differ from the checkpoint's, because training has changed it.
    """

    def __init__(self, pieces: Pieces, unedited: Set[str] = frozenset()) -> None:
        self._pieces = pieces
        self._unedited = unedited
        self._missing: list[str] = []
        self._unexpected: list[str] = []
        self._wrong: list[str] = []

    def tensors(self, items: Iterable[Item], lazy: Set[str] = frozenset()) -> None:
        """Compare the names, shapes and dtypes of parameters and buffers, except those that are
        re-created (`lazy`).
        """
        kinds = ("parameter", "frozen", "buffer", "nan_buffer")
        live = {
            i.piece.pointer: i.piece
            for i in items
            if i.piece.kind in kinds and i.piece.pointer not in lazy
        }
        stored = {
            p: piece
            for p, (piece, _) in self._pieces.items()
            if piece.kind in kinds and p not in lazy
        }
        self._missing += sorted(live.keys() - stored.keys())
        self._unexpected += sorted(stored.keys() - live.keys())
        self._wrong += [
            f"{p}: stored {_form(stored[p])}, live {_form(live[p])}"
            for p in sorted(live.keys() & stored.keys())
            if not _fits(stored[p], live[p])
        ]

    def fillable(self, place: str, live: Any) -> None:
        """Find live tensors that are not writable, or are tied although two values are stored.

        It does nothing once another difference is known.
        """
        if not (self._missing or self._unexpected or self._wrong):
            self._wrong += [
                f"{place[1:]}.{text}"
                for text in differences(self._pieces, live, pointer=place).mismatched
            ]

    def optimizers(self, live: Mapping[str, list[dict[str, Any]]], *, may_add_groups: bool) -> None:
        """Compare the parameter groups' members, by name, and their options.

        With `may_add_groups`, the checkpoint may have further groups after the live ones. That is
        for an old run, which has not recorded what its script built and so has no `unedited`.
        """
        place = "/optimizer/groups"
        stored = rebuild(self._pieces, place) if place in self._pieces else {}
        table = stored if isinstance(stored, dict) else {"": stored}
        for key in self._common(place, table, live):
            self._missing += [
                p for p in (f"/optimizer/state{_tail(key)}",) if p not in self._pieces
            ]
            if place + _tail(key) not in self._unedited:
                first = table[key][: len(live[key])]
                has_grown = may_add_groups and [g["params"] for g in first] == [
                    g["params"] for g in live[key]
                ]
                self._groups(place + _tail(key), first if has_grown else table[key], live[key])

    def objects(self, place: str, live: Mapping[str, Any]) -> None:
        """Compare which objects with a state_dict exist, and the keys of their states."""
        stored = rebuild(self._pieces, place) if place in self._pieces else {}
        alone = "" in live or not (live and isinstance(stored, dict))
        table = ({"": stored} if place in self._pieces else {}) if alone else stored
        for key in self._common(place, table, live):
            before, now = table[key], live[key].state_dict()
            if (
                place + _tail(key) not in self._unedited
                and isinstance(before, dict)
                and isinstance(now, dict)
            ):
                self._missing += [
                    f"{place}{_tail(key)}/{name}" for name in now if name not in before
                ]
                # A third-party object's state may grow during training.
                if type(live[key]).__module__.startswith("torch."):
                    self._unexpected += [
                        f"{place}{_tail(key)}/{name}" for name in before if name not in now
                    ]

    def names(self, place: str, live: Mapping[str, Any]) -> None:
        """Compare only which objects have state, not its contents."""
        stored = rebuild(self._pieces, place) if place in self._pieces else {}
        self._common(place, stored, live)

    def values(self, place: str, live: Any) -> None:
        """Compare arbitrary nested state. {} means none."""
        if bool(live) == (place in self._pieces):
            found = (
                differences(self._pieces, live, pointer=place, resizable=self._unedited)
                if live
                else None
            )
            for mine, theirs in (
                (self._missing, "missing"),
                (self._unexpected, "unexpected"),
                (self._wrong, "mismatched"),
            ):
                mine += [f"{place[1:]}.{text}" for text in getattr(found, theirs, ())]
        elif live or place not in self._unedited:
            there = live if live else rebuild(self._pieces, place)
            (self._missing if live else self._unexpected).extend(
                f"{place[1:]}.{name}" for name in there
            )

    def differs(self, text: str) -> None:
        """Record a difference, unless `text` is empty."""
        if text:
            self._wrong.append(text)

    def require(self) -> None:
        """Raise LayoutMismatch if any difference was found."""
        if not (self._missing or self._unexpected or self._wrong):
            return
        lines = [f"missing in the checkpoint: {p}" for p in self._missing]
        lines += [f"not in the live state: {p}" for p in self._unexpected]
        lines += self._wrong
        if any(top in line for line in lines for top in _FIXED_SHARDS):
            lines.append(
                "Such shards are saved per rank and cannot be divided again. Resume on the mesh "
                "that saved them"
            )
        raise LayoutMismatch(
            "the checkpoint does not fit the live objects, which are untouched:\n  "
            + "\n  ".join(lines),
            tuple(self._missing),
            tuple(self._unexpected),
            tuple(self._wrong),
        )

    def _common(self, place: str, stored: Mapping[str, Any], live: Mapping[str, Any]) -> list[str]:
        """Return the keys that both sides have, and record the others as differences."""
        self._missing += [place + _tail(key) for key in live if key not in stored]
        self._unexpected += [place + _tail(key) for key in stored if key not in live]
        return [key for key in live if key in stored]

    def _groups(self, place: str, stored: Any, live: list[dict[str, Any]]) -> None:
        if not isinstance(stored, list) or len(stored) != len(live):
            self._wrong.append(f"{place}: stored {len(stored)} parameter groups, live {len(live)}")
            return
        for i, (a, b) in enumerate(zip(stored, live, strict=True)):
            for what, before, now in (("parameters", a["params"], b["params"]), ("options", a, b)):
                gone, new = sorted(set(before) - set(now)), sorted(set(now) - set(before))
                # An optimizer may add options as it runs.
                if new or (gone and what == "parameters"):
                    self._wrong.append(
                        f"{place}/{i}: stored group has {what} {gone or 'none'} more, live group "
                        f"has {new or 'none'} more"
                    )


def _tail(key: str) -> str:
    return f"/{key}" if key else ""


def _fits(stored: Piece, live: Piece) -> bool:
    if "alias" in (stored.dtype, live.dtype):
        return True
    if stored.scope == "rank":  # a per-rank shard is stored without the whole tensor's shape
        return (stored.dtype, stored.shape) == (live.dtype, live.shape)
    return _form(stored) == _form(live)


def _form(piece: Piece) -> str:
    return (
        f"{piece.dtype}{list(piece.shape if piece.global_shape is UNSET else piece.global_shape)}"
    )
