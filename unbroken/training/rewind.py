"""Undo the effects of start-of-training and start-of-epoch code that runs a second time after a
restart.

Such code must run again, because it may create things that no checkpoint holds. But the checkpoint
already includes its changes to the training state. For example, code that halves the learning rate
at the start of an epoch would halve it twice after a resume in the middle of that epoch.

A copy of the whole state would take 112 GB of host memory for LoRA on a 7B model with 8 GPUs, and
such code rarely writes a large tensor. Large tensors are therefore only hashed. One that changes
is read again from the snapshot or checkpoint that the run resumed from.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch

from unbroken.core.interpreter.garbage import without_collections
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.snapshot.capture.copying import fingerprints
from unbroken.snapshot.slots import LARGE_BYTES, Hashes
from unbroken.state.flatten import sizes_of
from unbroken.state.tensors import Placed, copied_values
from unbroken.state.training_state import LOOP_POINTERS, Pieces, TrainingState
from unbroken.state.tree import Item, flatten, write_item
from unbroken.state.walks import unchanging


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
    """Remembers this rank's training state. Create it before the repeated code, and `apply` after.

    Whatever `source` does not hold is copied to host memory.
    """

    @unchanging()
    def __init__(self, state: TrainingState, source: RestoreSource | None = None) -> None:
        self._state = state
        self._source = source or _NO_SOURCE
        items = self._items()
        hashes = self._source.hashes
        large = {
            item.piece
            for item, size_bytes in zip(items, sizes_of(items), strict=True)
            if size_bytes >= LARGE_BYTES
            and torch.is_tensor(item.data)
            and item.piece.pointer in hashes
        }
        found = fingerprints(
            [item for item in items if item.piece in large or _is_of_models(item.piece)]
        )
        # A large tensor that equals the stored one is `_in_source`, and needs no copy. With
        # `_of_models`, `apply` can tell whether any model or optimizer has changed.
        self._of_models = _only_of_models(found)
        self._in_source = {
            piece: found[piece] for piece in large if found[piece] in hashes[piece.pointer]
        }
        self._copies = _copies_of([item for item in items if item.piece not in self._in_source])
        for optimizer in state.parts.optimizers.values():
            vars(optimizer)["add_param_group"] = partial(
                _add_group_once, optimizer, optimizer.add_param_group
            )

    @without_collections()
    def apply(self) -> None:
        """Restore the remembered state, random number generators included, and free the copies."""
        for optimizer in self._state.parts.optimizers.values():
            vars(optimizer).pop("add_param_group", None)
        intact, found = self._look(self._in_source.keys(), with_models=True)
        # Most such code draws numbers or sets counters, and leaves thousands of tensors alone.
        keeps_models = _only_of_models(found) == self._of_models
        while True:
            self._restore(intact, keeps_models=keeps_models)
            # A model's or an extra's own load code has just run, and may have written to the
            # tensors that were left in place.
            expected = len(intact)
            intact = self._look(intact.keys())[0] if intact else {}
            if len(intact) == expected:
                break
            keeps_models = False
        self._copies = {}
        self._in_source = {}
        self._of_models = {}

    @unchanging()
    def _items(self) -> list[Item]:
        items = self._state.collect({}, {"step": 1}, {})  # any step but 0
        return [*items, *flatten(self._state.naming(), "/naming", role="recorded")]

    def _look(
        self, pieces: Set[Piece], *, with_models: bool = False
    ) -> tuple[dict[Piece, torch.Tensor], dict[Piece, bytes]]:
        """Return the live tensors of those `pieces` that still have their remembered values, and
        the fingerprints of all that was read.
        """
        items = [
            item
            for item in self._items()
            if item.piece in pieces or (with_models and _is_of_models(item.piece))
        ]
        found = fingerprints(items)
        intact = {
            item.piece: item.data.detach()
            for item in items
            if item.piece in pieces
            and found[item.piece] == self._in_source[item.piece]
            and isinstance(item.data, torch.Tensor)
        }
        return intact, found

    def _restore(self, intact: Mapping[Piece, torch.Tensor], *, keeps_models: bool) -> None:
        pieces = dict(self._copies)
        for piece, tensor in intact.items():
            pieces[piece.pointer] = piece, Placed.only(tensor)
        changed = {piece.pointer: piece for piece in self._in_source if piece not in intact}
        source = self._source if changed else _NO_SOURCE
        with source.read(changed.keys()) as stored:
            for pointer, piece in changed.items():
                pieces[pointer] = piece, stored[pointer][1]
            self._state.restore(pieces, own_streams=True, has_these_models=keeps_models)


def _is_of_models(piece: Piece) -> bool:
    """Return True for a piece of a model or an optimizer."""
    return not piece.pointer.startswith(LOOP_POINTERS)


def _only_of_models(found: Mapping[Piece, bytes]) -> dict[Piece, bytes]:
    return {piece: value for piece, value in found.items() if _is_of_models(piece)}


def _copies_of(items: Sequence[Item]) -> dict[str, tuple[Piece, Buffer]]:
    """Return the pieces with copies of their bytes, by pointer."""
    copies: dict[str, tuple[Piece, Buffer]] = {}
    small: dict[Piece, torch.Tensor] = {}
    for item in items:
        if isinstance(item.data, bytes):
            copies[item.piece.pointer] = item.piece, item.data
        elif item.data.is_cpu and item.data.nbytes < LARGE_BYTES:
            small[item.piece] = item.data
        else:
            data = memoryview(bytearray(item.nbytes))
            write_item(item, data)
            copies[item.piece.pointer] = item.piece, data
    for piece, value in zip(small, copied_values(list(small.values())), strict=True):
        copies[piece.pointer] = piece, value
    return copies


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
