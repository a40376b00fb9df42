"""Let the tensors that training has created share their memory again after a restart.

    self.flat = torch.zeros(size)
    self.parts = self.flat.split(sizes)    # a write to a part must still reach `flat`

Each tensor is saved with its own values. The node of a view also has its *placement*, which is one
of these lists. Offsets and strides count elements.

    [path, offset, strides]                             in the set-up's tensor at `path`
    [number, offset, strides, size, offset, strides]    beside the new tensor `number`, in a storage
                                                        of `size` elements. The last two are that
                                                        tensor's.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from unbroken.state.discovery.graph import ObjectGraph


class ViewFinder:
    """Finds the views among the tensors of one `Encoder`."""

    def __init__(self, graph: ObjectGraph) -> None:
        self._graph = graph
        self._first: dict[Any, tuple[int, torch.Tensor]] = {}
        """For each storage, the first tensor in it, with the number of its node."""

    def placement(self, number: int, tensor: torch.Tensor) -> list[Any] | None:
        """Return None for a tensor that shares no memory with a set-up's or an earlier one."""
        is_writable = tensor.numel() and 0 not in tensor.stride() and not tensor.is_inference()
        if type(tensor) is not torch.Tensor or tensor.requires_grad or not is_writable:
            return None
        base = tensor._base
        is_in_base = base is not None and base.is_contiguous() and base.dtype == tensor.dtype
        if base is not None and is_in_base and (path := self._graph.path_of_view(base)):
            return [path, tensor.storage_offset() - base.storage_offset(), tensor.stride()]
        storage = tensor.untyped_storage()
        key = tensor.device, tensor.dtype, storage.data_ptr(), storage.nbytes()
        first_number, first = self._first.setdefault(key, (number, tensor))
        if first is tensor:
            return None
        size = storage.nbytes() // tensor.itemsize
        return [first_number, *_place_of(tensor), size, *_place_of(first)]


class ViewBuilder:
    """Turns the tensors of one `Decoder` into views. `built` has its objects by number."""

    def __init__(self, graph: ObjectGraph, built: Mapping[int, Any]) -> None:
        self._graph = graph
        self._built = built
        self._storages: dict[int, torch.Tensor] = {}

    def place(self, tensor: torch.Tensor, placement: list[Any]) -> torch.Tensor:
        """Return a view with the values of `tensor`, or `tensor` if the set-up's has others."""
        owner, offset, strides, *of_storage = placement
        if not of_storage:
            return _equal_view(self._graph.objects.get(owner), tensor, offset, strides)
        size, first_offset, first_strides = of_storage
        if owner not in self._storages:
            try:
                self._storages[owner] = storage = tensor.new_empty(size)
            except RuntimeError:
                if not tensor.is_cpu:
                    raise
                return tensor  # both are slices of a mapped file that is larger than the memory
            if torch.is_tensor(first := self._built.get(owner)):  # its change may be left out
                first.data = storage.as_strided(first.shape, first_strides, first_offset).copy_(
                    first
                )
        return self._storages[owner].as_strided(tensor.shape, strides, offset).copy_(tensor)


def _place_of(tensor: torch.Tensor) -> tuple[Any, ...]:
    return tensor.storage_offset(), tensor.stride()


def _equal_view(base: Any, tensor: torch.Tensor, offset: int, strides: list[int]) -> torch.Tensor:
    if not torch.is_tensor(base) or (base.dtype, base.device) != (tensor.dtype, tensor.device):
        return tensor
    try:
        view = base.detach().as_strided(tensor.shape, strides, base.storage_offset() + offset)
        return view if torch.equal(view, tensor) else tensor
    except RuntimeError:  # the set-up has built a smaller tensor, as on another number of ranks
        return tensor
