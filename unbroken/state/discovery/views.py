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
from typing import Any, NamedTuple

import torch

from unbroken.state.discovery.graph import ObjectGraph

_MAX_UNUSED = 1 << 20
"""So many elements may always be allocated for the gaps between views."""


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


class _Placed(NamedTuple):
    """A restored tensor, and where it was in its storage."""

    tensor: torch.Tensor
    offset: int
    strides: list[int]

    @property
    def end(self) -> int:
        steps = zip(self.tensor.shape, self.strides, strict=True)
        return self.offset + 1 + sum((size - 1) * stride for size, stride in steps)


class _Span(NamedTuple):
    """A range of a storage in which tensors overlap. `memory` is None until they share it."""

    start: int
    end: int
    views: list[_Placed]
    memory: torch.Tensor | None = None


class ViewBuilder:
    """Turns the tensors of one `Decoder` into views. `built` has its objects by number.

    Only the ranges in which tensors overlap are allocated. Two batches may be slices of a dataset
    that fills most of the device.
    """

    def __init__(self, graph: ObjectGraph, built: Mapping[int, Any]) -> None:
        self._graph = graph
        self._built = built
        self._spans: dict[int, list[_Span]] = {}

    def place(self, tensor: torch.Tensor, placement: list[Any]) -> torch.Tensor:
        """Return a view with the values of `tensor`, or `tensor` if the set-up's has others."""
        owner, offset, strides, *of_storage = placement
        if not of_storage:
            return _equal_view(self._graph.objects.get(owner), tensor, offset, strides)
        if owner not in self._spans:
            self._spans[owner] = []
            if torch.is_tensor(first := self._built.get(owner)):  # its change may be left out
                _add(self._spans[owner], _Placed(first, *of_storage[1:]))
        _add(self._spans[owner], _Placed(tensor, offset, strides))
        return tensor


def _add(spans: list[_Span], new: _Placed) -> None:
    """Add a tensor to the spans of its storage, and move those that overlap into one memory."""
    start, end = new.offset, new.end
    met = [one for one in spans if one.start < end and start < one.end]
    if met and met[0].memory is not None and met[0].start <= start and end <= met[0].end:
        met[0].views.append(new)
        _move(new, met[0].memory, met[0].start)
        return
    spans[:] = [one for one in spans if one.end <= start or end <= one.start]
    start, end = min([start, *(one.start for one in met)]), max([end, *(one.end for one in met)])
    views = [*(view for one in met for view in one.views), new]
    memory = None
    # Two columns of a large table span all of it, although they have no element in common.
    if met and end - start <= _MAX_UNUSED + 2 * sum(view.tensor.numel() for view in views):
        memory = new.tensor.new_empty(end - start)
        for view in views:
            _move(view, memory, start)
    spans.append(_Span(start, end, views, memory))


def _move(view: _Placed, memory: torch.Tensor, start: int) -> None:
    tensor, offset, strides = view
    tensor.data = memory.as_strided(tensor.shape, strides, offset - start).copy_(tensor)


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
