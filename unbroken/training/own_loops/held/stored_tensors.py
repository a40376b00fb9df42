"""The tensors of a script's unregistered state, on their way into and out of a snapshot.

A snapshot stores them in named lists, below one of two keys:

    /held/NAME/0, ...        Stored as one value for all ranks, unless the ranks turn out to differ.
                             A DTensor is stored as parts of the whole tensor, so another number of
                             ranks can read it.
    /rank_held/NAME/0, ...   Stored for each rank: the shards whose place in the whole is unknown,
                             such as FSDP1's.

NAME is the path of a tensor that was written in place, such as "trainer.average.weight". It may
also be the path of an assigned value, and then the list has all tensors in that value.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

import torch

from unbroken.core.errors import Damaged
from unbroken.state import pointers, sharded, tensors
from unbroken.state.flatten import Item, flatten
from unbroken.state.rebuild import Builder, Pieces
from unbroken.state.training_state import HELD, RANK_HELD
from unbroken.training.own_loops.held.changes import TensorsByPath, claim_for_filling
from unbroken.training.own_loops.held.graph import HeldGraph
from unbroken.training.own_loops.held.record import TensorLocation
from unbroken.training.own_loops.held.selection import Selection

_REPLACEMENT_SUFFIX = " now"
"""Ends the stored name of an assigned value if the path's initial tensor is still in use.

A script runs `self.average = self.start = tensor`, so the tensor's path is "callback.average". When
training assigns `self.average`, that tensor lives on in `start` and keeps its path. The new average
is stored as "callback.average now".
"""


class StoredTensors:
    """The tensors that the next snapshot holds, or that a restore has just loaded.

    Args:
        reshardable: The paths of the script's DTensors that are stored as parts of the whole.

    Attributes:
        by_name: The lists of tensors, by their stored names. They are references, not copies.
        per_rank: The names of the lists that fit no other number of ranks.
    """

    def __init__(self, reshardable: Container[str]) -> None:
        self.by_name: dict[str, list[torch.Tensor]] = {}
        self._reshardable = reshardable
        self.per_rank: set[str] = set()

    # -- saving ------------------------------------------------------------------------------------

    def set_written(self, graph: HeldGraph, written: TensorsByPath) -> None:
        """Begin a new snapshot with these tensors, which training has written in place."""
        self.by_name = {
            path: self._tensors_to_store(path, graph.tensors[path], local)
            for path, local in written.items()
        }
        self.per_rank = {
            path
            for path, stored in self.by_name.items()
            if graph.is_shard(path) and not sharded.is_distributed(stored[0])
        }

    def add_assigned(self, selection: Selection) -> dict[int, TensorLocation]:
        """Add the tensors in the saved assignments. Call after `set_written`.

        Each assigned value gets one list, and each DTensor in it a list of its own. Returns the
        location of each tensor, by the number that the encoder has given it.
        """
        encoder = selection.encoder
        locations = {}
        for change in selection.saved:
            for number in change.tensor_numbers:
                tensor = encoder.tensors[number]
                is_shard = number in encoder.shards
                name = encoder.tensor_paths[number] if is_shard else change.name
                if name in selection.graph.tensors:
                    name += _REPLACEMENT_SUFFIX
                if is_shard:
                    (tensor,) = self._tensors_to_store(name, encoder.shards[number], [tensor])
                    if not sharded.is_distributed(tensor):
                        self.per_rank.add(name)
                stored = self.by_name.setdefault(name, [])
                locations[number] = TensorLocation(name, len(stored))
                stored.append(tensor)
        return locations

    def keep_only(self, names: Iterable[str]) -> None:
        """Drop all lists but the ones with these names."""
        self.by_name = {name: self.by_name[name] for name in names if name in self.by_name}

    def items(self, *, is_all_per_rank: bool) -> list[Item]:
        """Return the snapshot's items. With `is_all_per_rank`, none is shared among the ranks."""
        per_rank = {
            name: stored
            for name, stored in self.by_name.items()
            if is_all_per_rank or name in self.per_rank
        }
        shared = {name: stored for name, stored in self.by_name.items() if name not in per_rank}
        items = flatten(shared, HELD, kind="extra", shards=True) if shared else []
        if per_rank:
            items = items + flatten(per_rank, RANK_HELD, kind="extra", scope="rank")
        return items

    def _tensors_to_store(
        self, path: str, value: Any, local: Sequence[torch.Tensor]
    ) -> list[torch.Tensor]:
        """Return a reshardable DTensor itself, or else the plain tensors that hold its values."""
        if path in self._reshardable and is_reshardable(value):
            return [value]
        # A snapshot reads each tensor's version counter, and only a clone gives one to an inference
        # tensor.
        return [tensor.clone() if tensor.is_inference() else tensor for tensor in local]

    # -- restoring ---------------------------------------------------------------------------------

    def fill_targets(self, graph: HeldGraph) -> dict[str, list[torch.Tensor]]:
        """Return by path the script's tensors that `load` may fill in place.

        Views are left out. After `self.window = self.data[4:6]`, the stored window must not be
        copied into the script's initial window `self.data[:2]`, which would overwrite the data.
        """
        return {
            path: self._tensors_to_store(path, graph.tensors[path], local)
            for path, local in graph.readable_tensors().items()
            if graph.is_shard(path) or _covers_its_storage(graph.tensors[path])
        }

    def load(self, pieces: Pieces, targets: Mapping[str, list[torch.Tensor]]) -> None:
        """Replace `by_name` with a snapshot's tensors.

        A list is loaded into the `targets` of the same name if they fit, and otherwise into new
        tensors in host memory.

        Raises:
            Damaged: The snapshot has something else in the place of a list of tensors.
        """
        builder = Builder(pieces)
        self.by_name = {}
        self.per_rank = set()
        # An alias points to the first occurrence of its tensor, and gets that same tensor.
        loaded_by_pointer: dict[str, torch.Tensor] = {}
        claimed_addresses: set[int] = set()
        for top in (HELD, RANK_HELD):
            if top not in pieces:
                continue
            for name in builder.keys(top):
                self.by_name[name] = _load_list(
                    builder,
                    f"{top}/{pointers.token(name)}",
                    targets.get(name, []),
                    loaded_by_pointer,
                    claimed_addresses,
                )
                if top == RANK_HELD:
                    self.per_rank.add(name)

    def filled_in_place(self, graph: HeldGraph) -> dict[str, list[torch.Tensor]]:
        """Return by path the script's tensors that `load` has filled."""
        loaded_ids = {id(tensor) for stored in self.by_name.values() for tensor in stored}
        readable = graph.readable_tensors()
        return {path: local for path, local in readable.items() if id(local[0]) in loaded_ids}

    def usable_values(self, *, is_resharded: bool) -> dict[str, list[torch.Tensor]]:
        """Return by name this rank's values of the loaded tensors.

        If the number of ranks has changed, the per-rank shards no longer fit, and are left out.
        """
        return {
            name: list(map(sharded.local, stored))
            for name, stored in self.by_name.items()
            if not (is_resharded and name in self.per_rank)
        }


def is_reshardable(value: Any) -> bool:
    """Return True for a DTensor whose shard is a box of the whole, which another mesh can read."""
    is_distributed = torch.is_tensor(value) and sharded.is_distributed(value)
    return is_distributed and not sharded.refusal(value) and tensors.is_plain(sharded.local(value))


def _load_list(
    builder: Builder,
    list_pointer: str,
    targets: list[torch.Tensor],
    loaded_by_pointer: dict[str, torch.Tensor],
    claimed_addresses: set[int],
) -> list[torch.Tensor]:
    """Load one stored list, either wholly into `targets` or wholly into new tensors."""
    stored = [builder.target(pointer) for pointer in builder.children(list_pointer)]
    if any(piece.dtype not in tensors.DTYPES for _, piece, _ in stored):
        raise Damaged(list_pointer, "is not a list of tensors")
    forms = [(tensors.DTYPES[piece.dtype], piece.shape) for _, piece, _ in stored]
    is_in_place = claim_for_filling(list(map(sharded.local, targets)), forms, claimed_addresses)
    for position, (pointer, piece, data) in enumerate(stored):
        if is_in_place:
            tensors.fill(sharded.local(targets[position]), piece.dtype, piece.shape, data)
            loaded_by_pointer.setdefault(pointer, targets[position])
        elif pointer not in loaded_by_pointer:
            loaded_by_pointer[pointer] = tensors.read(piece.dtype, piece.shape, data)
    return [loaded_by_pointer[pointer] for pointer, _, _ in stored]


def _covers_its_storage(value: Any) -> bool:
    """Return False for a slice of a larger tensor, and for a view of an array.

    A subclass of tensor, such as a parameter, always counts as whole.
    """
    if type(value) is torch.Tensor:
        return value.nbytes == value.untyped_storage().nbytes()
    return torch.is_tensor(value) or value.base is None
