"""Describe a loop's live variables, and what has changed in the objects that existed before it.

`restoring` reads the result.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.utils.data import Dataset

from unbroken.integrations.loops.cursors import Cursor
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.state.discovery.encoder import Encoder, state_of
from unbroken.state.discovery.entries import are_identical, is_same
from unbroken.state.discovery.graph import ABSENT, Holder
from unbroken.state.packing import SCALARS

MAX_CURSORS = 256
"""A list is searched for cursors only among its first items."""


@dataclass
class Capture:
    """The variables of the loop's frames at one moment.

    Attributes:
        data: "frames", "changes" and "states".
        tensors, cursors: What the data refers to by number.
        unsaved: By path, the objects that the data only names.
        referenced: The paths of the known objects that the data refers to.
    """

    data: dict[str, Any] = field(default_factory=dict)
    tensors: list[torch.Tensor] = field(default_factory=list)
    cursors: list[Cursor] = field(default_factory=list)
    unsaved: dict[str, Any] = field(default_factory=dict)
    referenced: set[str] = field(default_factory=set)
    tensor_paths: list[str] = field(default_factory=list)
    cursor_paths: list[str] = field(default_factory=list)


def capture(known: LoopGraph, frames: list[dict[str, Any]]) -> Capture:
    """Describe the variables of each frame, from the outermost.

    Tensors are referenced, not copied.
    """
    encoder = _LoopEncoder(known)
    data = {
        "frames": [
            encoder.variables(variables, {} if depth else known.variables)
            for depth, variables in enumerate(frames)
        ],
        "changes": {
            path: change
            for path in known.written()
            if (change := encoder.changes(path, known.holders[path]))
        },
        "states": {path: encoder.state(path, value) for path, value in known.with_state.items()},
    }
    known.large.report(zip(encoder.tensor_paths, encoder.tensors, strict=True))
    return Capture(
        data,
        encoder.tensors,
        encoder.cursors,
        encoder.unsaved,
        encoder.referenced,
        encoder.tensor_paths,
        encoder.cursor_paths,
    )


def lost_of(found: Capture, remade: Container[int]) -> list[str]:
    """Return the paths of the unsaved objects that a restart does not make again.

    `remade` has the ids of those that it does.
    """
    return [path for path, value in found.unsaved.items() if id(value) not in remade]


class _LoopEncoder(Encoder):
    """Adds frames and cursors."""

    def __init__(self, known: LoopGraph) -> None:
        super().__init__(known)
        self.cursors: list[Cursor] = []
        self.cursor_paths: list[str] = []

    def variables(self, variables: Mapping[str, Any], before: Mapping[str, Any]) -> dict[str, Any]:
        found = {}
        for name, value in variables.items():
            if _is_unchanged(value, before.get(name, ABSENT)):
                found[name] = ["same"]
                self.referenced.add(self.graph.path_of(value) or "")
            else:
                found[name] = self.variable(name, value)
        return found

    def changes(self, path: str, holder: Holder) -> list[Any] | None:
        """Describe how an object differs from what it was."""
        value, before = holder
        if isinstance(before, list):
            return self._new_items(path, value, before)
        now = self.graph.entries_of(value) or {}
        kept = [key for key in before if key in now]
        is_in_order = not isinstance(value, dict) or list(now)[: len(kept)] == kept
        changed = {
            key: child
            for key, child in now.items()
            if not (is_in_order and _is_unchanged(child, before.get(key, ABSENT)))
        }
        if issubclass(type(value), Dataset) and any(
            type(now[key]) not in SCALARS and before.get(key) is None for key in changed
        ):
            # It has opened a file or filled a cache, which its other attributes may describe.
            return None
        dropped = [self.value(path, key) for key in before if key not in now or not is_in_order]
        pairs = self.pairs(path, changed, is_dict=isinstance(value, dict))
        return ["entries", pairs, dropped] if pairs or dropped else None

    def state(self, path: str, value: Any) -> bytes | None:
        try:
            return state_of(value)
        except OSError:
            self.unsaved[path] = value
            return None

    def value(self, path: str, value: Any, depth: int = 0) -> Any:
        if type(value) is not Cursor:
            return super().value(path, value, depth)
        known = self.graph.path_of(value)
        origin = None if value.origin is None else self.graph.path_of(value.origin)
        if known is None and origin is None:
            self.unsaved[path] = value
        self.cursors.append(value)
        self.cursor_paths.append(path)
        return ["cursor", len(self.cursors) - 1, value.count, known, origin]

    def _new_items(self, path: str, value: Any, before: list[Any]) -> list[Any] | None:
        if len(value) == len(before):
            is_equal = (
                value == set(before) if isinstance(value, set) else are_identical(value, before)
            )
            if is_equal and Cursor not in map(type, before[:MAX_CURSORS]):
                return None
            places = (
                {}
                if is_equal or SCALARS.issuperset(map(type, before))
                else {id(item): place for place, item in enumerate(before)}
            )
            if places and all(id(item) in places for item in value):  # shuffled data
                return ["order", [places[id(item)] for item in value]]
        return ["items", self.items(path, value)]


def _is_unchanged(value: Any, before: Any) -> bool:
    return is_same(value, before) and type(value) is not Cursor
