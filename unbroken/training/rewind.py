"""Undo the effects of start-of-training and start-of-epoch code that runs a second time after a
restart.

Such code must run again, because it may create things that no checkpoint holds. But the checkpoint
already includes its changes to the training state.

A copy of the whole state would take 112 GB of host memory for LoRA on a 7B model with 8 GPUs, and
such code rarely writes a large tensor. Those are therefore only fingerprinted. One that does change
is read again from the snapshot or checkpoint that the run resumed from.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch

from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.snapshot.capture.copying import LARGE_BYTES, fingerprints
from unbroken.snapshot.slots import Hashes
from unbroken.state.tensors import Placed
from unbroken.state.training_state import Pieces, TrainingState
from unbroken.state.tree import Item, flatten, write_item


class RestoreSource(NamedTuple):
    """The snapshot or checkpoint that a rank's state was restored from.

    Attributes:
        hashes: The hashes of its pieces, by pointer.
        read: Reads and verifies the pieces with these pointers. They are valid inside the context.
    """

    hashes: Mapping[str, Hashes]
    read: Callable[[Set[str]], AbstractContextManager[Pieces]]


_NO_SOURCE = RestoreSource({}, lambda _: nullcontext({}))


class Rewind:
    """Remembers this rank's training state until `apply` is called.

    Whatever `source` does not hold is copied to host memory.
    """

    def __init__(self, state: TrainingState, source: RestoreSource | None = None) -> None:
        self._state = state
        self._source = source or _NO_SOURCE
        items = [*self._items(), *flatten(state.naming(), "/naming", role="recorded")]
        hashes = self._source.hashes
        large = [
            item
            for item in items
            if torch.is_tensor(item.data)
            and item.nbytes >= LARGE_BYTES
            and item.piece.pointer in hashes
        ]
        self._in_source = {
            piece: found
            for piece, found in fingerprints(large).items()
            if found in hashes[piece.pointer]
        }
        self._copies = {
            item.piece.pointer: (item.piece, _copy(item))
            for item in items
            if item.piece not in self._in_source
        }
        for optimizer in state.parts.optimizers.values():
            vars(optimizer)["add_param_group"] = partial(
                _add_group_once, optimizer, optimizer.add_param_group
            )

    def apply(self) -> None:
        """Restore the remembered state, random number generators included, and free the copies."""
        for optimizer in self._state.parts.optimizers.values():
            vars(optimizer).pop("add_param_group", None)
        intact = self._intact(self._in_source.keys())
        while True:
            self._restore(intact)
            # A model's or an extra's own load code has just run, and may have written to the
            # tensors that were left in place.
            expected, intact = len(intact), self._intact(intact.keys())
            if len(intact) == expected:
                break
        self._copies = {}
        self._in_source = {}

    def _items(self) -> list[Item]:
        return self._state.collect({}, {"step": 1}, {})  # any step but 0

    def _intact(self, pieces: Set[Piece]) -> dict[Piece, torch.Tensor]:
        """Return the live tensors of those `pieces` that still have their remembered values."""
        items = [item for item in self._items() if item.piece in pieces] if pieces else []
        found = fingerprints(items)
        same = (item for item in items if found[item.piece] == self._in_source[item.piece])
        return {
            item.piece: item.data.detach() for item in same if isinstance(item.data, torch.Tensor)
        }

    def _restore(self, intact: Mapping[Piece, torch.Tensor]) -> None:
        pieces: dict[str, tuple[Piece, Buffer]] = dict(self._copies)
        for piece, tensor in intact.items():
            pieces[piece.pointer] = piece, Placed.only(tensor)
        changed = {piece.pointer: piece for piece in self._in_source if piece not in intact}
        source = self._source if changed else _NO_SOURCE
        with source.read(changed.keys()) as stored:
            for pointer, piece in changed.items():
                pieces[pointer] = piece, stored[pointer][1]
            self._state.restore(pieces, own_streams=True)


def _copy(item: Item) -> Buffer:
    data = memoryview(bytearray(item.nbytes))
    write_item(item, data)
    return data


def _add_group_once(
    optimizer: torch.optim.Optimizer,
    add: Callable[[dict[str, Any]], None],
    param_group: dict[str, Any],
) -> None:
    """Ignore a parameter group that the checkpoint has restored.

    PyTorch would reject the duplicate.
    """
    given = param_group["params"]
    members: list[Any] = [given] if torch.is_tensor(given) else list(given)
    known = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    if any(
        id(member[1] if isinstance(member, tuple) else member) not in known for member in members
    ):
        add(param_group | {"params": members})
