"""Tensors that stay in their checkpoint until they are used, so that a rank of a sharded model
reads only its own shards.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

from unbroken.core.tensors.boxes import Box, whole
from unbroken.state import tensors


class DeferredTensor(torch.Tensor):
    """A CPU tensor with a shape and dtype but no memory.

    Indexing with one slice per dimension reads that box. Any other use reads all.

    Args:
        shape: The shape of the full tensor.
        dtype: Its dtype.
        read: Returns a box that is not empty as a plain tensor. It may raise Damaged.
    """

    _read: Callable[[Box], torch.Tensor]

    def __new__(
        cls, shape: Sequence[int], dtype: torch.dtype, read: Callable[[Box], torch.Tensor]
    ) -> DeferredTensor:
        made: DeferredTensor = torch.Tensor._make_wrapper_subclass(
            cls, tuple(shape), dtype=dtype, device=torch.device("cpu")
        )
        made._read = read
        return made

    def read(self, box: Box | None = None) -> torch.Tensor:
        """Return a box, by default the full tensor, as a plain tensor."""
        box = box or whole(self.shape)
        return (
            self._read(box)
            if box.volume
            else torch.empty(box.shape, dtype=self.dtype, device="cpu")
        )

    def view(self, shape: Sequence[int]) -> torch.Tensor:  # type: ignore[override]
        """Give a flattened tensor its shape, without reading it.

        Reading a box then reads that box's rows.
        """
        if self.dim() != 1 or not shape:
            return self.read().view(tuple(shape))
        row = math.prod(shape[1:])

        def read(box: Box) -> torch.Tensor:
            rows = Box((box.offsets[0], *whole(shape).offsets[1:]), (box.shape[0], *shape[1:]))
            return self.read(Box((box.offsets[0] * row,), (rows.volume,))).view(rows.shape)[
                box.slices(rows)
            ]

        return DeferredTensor(shape, self.dtype, read)

    def __getitem__(self, index: Any) -> torch.Tensor:
        if not (
            isinstance(index, tuple)
            and len(index) == self.dim()
            and all(isinstance(s, slice) and s.step is None for s in index)
        ):
            return self.read()[index]
        ranges = [range(size)[one] for size, one in zip(self.shape, index, strict=True)]
        return self.read(Box(tuple(one.start for one in ranges), tuple(map(len, ranges))))

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        args, kwargs = tree_map_only(cls, cls.read, (args, kwargs or {}))
        return func(*args, **kwargs)


def loaded(state: Any, load: Callable[[DeferredTensor], torch.Tensor] = DeferredTensor.read) -> Any:
    """Replace the deferred tensors in nested containers with plain ones.

    Dicts and lists change in place, and ties are kept.
    """
    done: dict[int, tuple[DeferredTensor, torch.Tensor]] = {}

    def visit(value: Any) -> Any:
        if isinstance(value, DeferredTensor):
            if id(value) not in done:
                done[id(value)] = value, load(value)
            return done[id(value)][1]
        if isinstance(value, dict | list):
            keys = value if isinstance(value, dict) else range(len(value))
            for key in keys:
                value[key] = visit(value[key])
        return tuple(map(visit, value)) if type(value) is tuple else value

    return visit(state)


def refusal(tensor: torch.Tensor) -> str | None:
    """Return why a source's tensor cannot be imported, or None. Reads no data."""
    return None if isinstance(tensor, DeferredTensor) else tensors.refusal(tensor.detach())
