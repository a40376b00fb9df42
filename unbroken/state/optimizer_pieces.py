"""List the pieces of the optimizers' state for a snapshot.

Usually only the values change between steps. `OptimizerPieces` therefore flattens the state once,
keeps the result as a *template*, and puts the current tensors into it for each snapshot.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from unbroken.state import pointers, sharded, tensors, unportable
from unbroken.state.deepspeed.optimizer import PartitionedOptimizerState
from unbroken.state.engine import MASTER
from unbroken.state.flatten import ALIAS, Item, flatten
from unbroken.state.model_state import folded
from unbroken.state.optimizer_state import OptimizerState
from unbroken.state.walks import walked_once

_FORM = (attrgetter("__class__"), attrgetter("dtype"), attrgetter("layout"))
_SHAPE = attrgetter("shape")


class _Source(NamedTuple):
    """One entry of a template: an item without its value, and where to find that value.

    `position` is its index among the live values. `part` is its range, if it is part of a flat
    tensor.
    """

    item: Item
    position: int | None = None
    part: slice | None = None


class OptimizerPieces:
    """Remembers the position of each piece's tensor in `optimizer.state`.

    The parameter groups must stay the same.

    It keeps no tensor, so state that the script replaces or offloads is freed as usual.

    Args:
        optimizers: A view of each optimizer, by its key.
        arrange: Converts this rank's items to their stored form (`TrainingState.arrangement`).
    """

    def __init__(
        self,
        optimizers: Mapping[str, OptimizerState],
        arrange: Callable[[list[Item]], list[Item]],
    ) -> None:
        self._optimizers = optimizers
        self._arrange = arrange
        self._is_flat = all(
            isinstance(view, PartitionedOptimizerState) for view in optimizers.values()
        )
        self._known: tuple[list[Any], list[_Source] | None] = [], None

    def items(self) -> list[Item]:
        """Return the arranged result of `optimizer_items`."""
        per_parameter = (
            self._of_flat_tensors() if self._is_flat else self._arrange(self._of_own_tensors())
        )
        return per_parameter + self._arrange(_other_items(self._optimizers))

    def _live(self) -> tuple[list[Any], list[Any]]:
        """Return the keys and the entries of all `optimizer.state`."""
        states = [state for view in self._optimizers.values() for state in view.live_states()]
        return list(chain(*states)), list(chain.from_iterable(state.values() for state in states))

    def _of_own_tensors(self) -> list[Item]:
        """Return the items of an ordinary optimizer, where each parameter has its own tensors."""
        parameters, entries = self._live()
        if set(map(type, entries)) != {dict}:
            return _state_items(self._optimizers)
        values = list(chain.from_iterable(map(dict.values, entries)))
        if not all(issubclass(kind, torch.Tensor) for kind in set(map(type, values))):
            return _state_items(self._optimizers)

        is_plain = set(map(type, values)) == {torch.Tensor}
        shards = values if is_plain else list(map(sharded.local, values))
        structure = _structure_of(parameters, entries, shards)
        known, template = self._known
        if template is None or structure != known:
            items = _state_items(self._optimizers)
            self._known = structure, _template_of(items, shards)
            return items
        return _filled(template, shards)

    def _of_flat_tensors(self) -> list[Item]:
        """Return the items of DeepSpeed's state, where each parameter has a range of a flat tensor.

        This template holds arranged items, because `arrange` is slow.
        """
        masters, entries = self._live()
        if set(map(type, entries)) != {dict} or not all(
            torch.is_tensor(master) and master.dim() == 1 for master in masters
        ):
            return self._arrange(_state_items(self._optimizers))
        entries = [{MASTER: master} | entry for master, entry in zip(masters, entries, strict=True)]
        values = list(chain.from_iterable(map(dict.values, entries)))
        if not all(map(_is_flat_or_count, values)):
            return self._arrange(_state_items(self._optimizers))

        structure = [
            list(map(type, values)),
            *_structure_of(masters, entries, list(filter(torch.is_tensor, values))),
        ]
        known, template = self._known
        if template is None or structure != known:
            items = self._arrange(_state_items(self._optimizers))
            self._known = structure, _template_of_ranges(items, entries)
            return items
        leaves = [
            value.detach() if torch.is_tensor(value) else flatten(value)[0].data for value in values
        ]
        return _filled(template, leaves)


def optimizer_items(optimizers: Mapping[str, OptimizerState]) -> list[Item]:
    """Return the pieces of the optimizers' state."""
    return _state_items(optimizers) + _other_items(optimizers)


@walked_once
def _state_items(optimizers: Mapping[str, OptimizerState]) -> list[Item]:
    return flatten(
        folded({k: o.state() for k, o in optimizers.items()}),
        "/optimizer/state",
        kind="optimizer_state",
        shards=True,
    )


def _other_items(optimizers: Mapping[str, OptimizerState]) -> list[Item]:
    items = []
    if other := {k: found for k, o in optimizers.items() if (found := o.other())}:
        # Only state that is keyed by parameter name can be resharded.
        by_name = not any("own" in found or "shared" in found for found in other.values())
        items += flatten(other, "/optimizer/other", kind="optimizer_state", shards=by_name)
    if own := {
        key: found for key, optimizer in optimizers.items() if (found := optimizer.rank_state())
    }:
        items += flatten(own, unportable.POINTER, kind="optimizer_state", scope="rank")
    return items


def _is_flat_or_count(value: Any) -> bool:
    if torch.is_tensor(value):
        return tensors.is_plain(value) and value.dim() <= 1 and value.is_contiguous()
    return type(value) is int


def _structure_of(
    parameters: list[Any], entries: list[dict[Any, Any]], values: list[torch.Tensor]
) -> list[Any]:
    """Return a value that stays equal for as long as a template of this state is valid.

    The lists are flat, because an object per tensor would bring the next full garbage collection
    closer.
    """
    return [
        list(map(id, parameters)),
        list(map(len, entries)),
        list(chain.from_iterable(entries)),
        [list(map(read, values)) for read in _FORM],
        list(map(torch.Tensor.dim, values)),
        list(chain.from_iterable(map(_SHAPE, values))),
        len(set(map(id, values))),
    ]


def _filled(template: list[_Source], values: list[Any]) -> list[Item]:
    return [
        item
        if position is None
        else Item(
            item.piece,
            values[position] if part is None else values[position][part],
            item.is_partial,
            mesh=item.mesh,
        )
        for item, position, part in template
    ]


def _template_of(items: list[Item], shards: list[torch.Tensor]) -> list[_Source] | None:
    """Replace each item's tensor by its position.

    Returns None if a piece is an alias, a view or a part of a tensor subclass.
    """
    positions = {id(shard): position for position, shard in enumerate(shards)}
    template = []
    for item in items:
        if id(item.data) in positions:
            template.append(
                _Source(Item(item.piece, b"", mesh=item.mesh), positions[id(item.data)])
            )
        elif item.piece.kind == "container":
            template.append(_Source(item))
        else:
            return None
    return template


def _range_in(part: torch.Tensor, masters: Mapping[int, range]) -> tuple[int, slice] | None:
    """Return the number of the master tensor that a view lies in, and the view's range there.

    `masters` has, by number, the elements of the view's storage that each master covers.
    """
    offset = int(part.storage_offset())
    holders = [number for number, elements in masters.items() if offset in elements]
    if len(holders) != 1:
        return None
    start = offset - masters[holders[0]].start
    return holders[0], slice(start, start + len(part))


def _template_of_ranges(items: list[Item], entries: list[dict[Any, Any]]) -> list[_Source] | None:
    """Like `_template_of`, for the items of `PartitionedOptimizerState.state`.

    A parameter's master precedes its other state.
    """
    # In float32, the masters of ZeRO 3 share one storage.
    masters: dict[int, dict[int, range]] = defaultdict(dict)
    for number, master in enumerate(entry[MASTER] for entry in entries):
        start = master.storage_offset()
        masters[master.untyped_storage().data_ptr()][number] = range(start, start + master.numel())
    keys = [(number, pointers.token(key)) for number, entry in enumerate(entries) for key in entry]
    positions = {key: position for position, key in enumerate(keys)}

    template = []
    ranges: dict[str, tuple[int, slice]] = {}
    for item in items:
        if item.piece.kind == "container":
            template.append(_Source(item))
            continue
        parameter, _, key = item.piece.pointer.rpartition("/")
        if key == MASTER and isinstance(item.data, torch.Tensor):
            found = _range_in(item.data, masters[item.data.untyped_storage().data_ptr()])
            # An empty parameter may seem to begin the next master.
            if found is None or item.piece.global_shape == (0,):
                return None
            ranges[parameter] = found
        if parameter not in ranges or item.piece.dtype == ALIAS:
            return None
        number, part = ranges[parameter]
        template.append(
            _Source(
                Item(item.piece, b"", item.is_partial),
                positions[number, key],
                None if key == "step" else part,
            )
        )
    return template
