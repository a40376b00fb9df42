"""List the pieces of the optimizers' per-parameter state, without flattening it again while only its values change."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from operator import attrgetter
from typing import Any

import torch

from unbroken.state import sharded, unportable
from unbroken.state.flatten import Item, flatten
from unbroken.state.model_state import folded
from unbroken.state.optimizer_state import OptimizerState

_FORM = attrgetter("__class__", "shape", "dtype", "layout")


class OptimizerPieces:
    """Remembers the position of each piece's tensor in `optimizer.state`. The parameter groups must stay the same.

    It keeps no tensor, so state that the script replaces or offloads is freed as usual.

    Args:
        optimizers: A view of each optimizer, by its key.
        extended: See `ModelState`.
    """

    def __init__(self, optimizers: Mapping[str, OptimizerState], *, extended: bool) -> None:
        self._optimizers, self._extended = optimizers, extended
        self._structure: list[Any] = []
        self._template: list[tuple[Item, int | None]] | None = None

    def items(self) -> list[Item]:
        """Return the result of `optimizer_items`."""
        return self._per_parameter() + _other_items(self._optimizers, extended=self._extended)

    def _per_parameter(self) -> list[Item]:
        states = [state for view in self._optimizers.values() for state in view.live_states()]
        entries = list(chain.from_iterable(state.values() for state in states))
        if set(map(type, entries)) != {dict}:
            return _state_items(self._optimizers)
        values = list(chain.from_iterable(map(dict.values, entries)))
        if not all(issubclass(kind, torch.Tensor) for kind in set(map(type, values))):
            return _state_items(self._optimizers)

        shards = list(map(sharded.local, values))
        structure = [list(map(id, chain(*states))), list(map(tuple, entries)), list(map(_FORM, shards)), len(set(map(id, shards)))]
        if self._template is None or structure != self._structure:
            items = _state_items(self._optimizers)
            self._structure, self._template = structure, _template_of(items, shards)
            return items
        return [item if position is None else Item(item.piece, shards[position], mesh=item.mesh) for item, position in self._template]


def optimizer_items(optimizers: Mapping[str, OptimizerState], *, extended: bool) -> list[Item]:
    """Return the pieces of the optimizers' state. For `extended`, see `ModelState`."""
    return _state_items(optimizers) + _other_items(optimizers, extended=extended)


def _state_items(optimizers: Mapping[str, OptimizerState]) -> list[Item]:
    return flatten(folded({k: o.state() for k, o in optimizers.items()}), "/optimizer/state", kind="optimizer_state", shards=True)


def _other_items(optimizers: Mapping[str, OptimizerState], *, extended: bool) -> list[Item]:
    items = []
    if other := {k: found for k, o in optimizers.items() if (found := o.other(extended=extended))}:
        by_name = not any("own" in found or "shared" in found for found in other.values())  # only such state can be resharded
        items += flatten(other, "/optimizer/other", kind="optimizer_state", shards=by_name)
    if own := {key: found for key, optimizer in optimizers.items() if (found := optimizer.rank_state())}:
        items += flatten(own, unportable.POINTER, kind="optimizer_state", scope="rank")
    return items


def _template_of(items: list[Item], shards: list[torch.Tensor]) -> list[tuple[Item, int | None]] | None:
    """Replace each item's tensor by its position. Returns None if a piece is an alias, a view or a part of a tensor subclass."""
    positions = {id(shard): position for position, shard in enumerate(shards)}
    template: list[tuple[Item, int | None]] = []
    for item in items:
        if id(item.data) in positions:
            template.append((Item(item.piece, b"", mesh=item.mesh), positions[id(item.data)]))
        elif item.piece.kind == "container":
            template.append((item, None))
        else:
            return None
    return template
