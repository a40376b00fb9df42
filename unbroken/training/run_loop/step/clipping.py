"""Clip gradients by a norm that does not depend on how they are sharded.

A run keeps the version that it was created with, stored as `clip` in run.json:

    Version  Norm                                    Traffic for sharded gradients
    -------  --------------------------------------  -----------------------------------------------
    3        An integer sum of squares               Two all-reduces, 32 bytes in total
    2        The bits of `clip_grad_norm_` on        Each gradient is assembled on one rank
               unsharded gradients
    1        As 2, but a sharded model's dtypes are  The same
               summed in order of first appearance
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.utils._foreach_utils import _group_tensors_by_device_and_dtype

from unbroken.state import sharded
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.run_loop.step.gather import ShardGatherer, ShardSpec
from unbroken.training.settings import INTEGER_NORM, TORCH_NORM

_PEAK = 2.0**28 - 2.0**20
"""The largest element is scaled to this value, so that `_ROW` squares fit into an int64."""
_ROW = 128
_LIMB_BITS = 21
"""The sum of all squares would overflow an int64, so it is kept as three digits (limbs)."""
_CPU_CHUNK, _DEVICE_CHUNK = 1 << 16, 1 << 22
"""Elements processed at a time: few enough for the cache on a CPU, and enough to hide kernel
launches elsewhere.
"""


class Clipper:
    """Clips the gradients of a run. All ranks call each method together.

    Args:
        exchange: Connects all ranks, or None if every rank has the whole gradient.
        version: See the module docstring.
    """

    def __init__(self, exchange: Exchange | None = None, version: int = TORCH_NORM) -> None:
        self._exchange = exchange
        self._version = version
        self._gatherers: dict[tuple[int, ...], ShardGatherer] = {}
        self._is_counted: dict[int, bool] = {}

    @torch.no_grad()
    def clip(self, parameters: Sequence[torch.Tensor], max_norm: float) -> torch.Tensor:
        """Scale the gradients to a 2-norm of at most `max_norm`, and return their previous norm.

        Raises ExchangeFailed.
        """
        exchange = self._exchange
        gradients = [sharded.local(p.grad) for p in parameters if p.grad is not None]
        parameters = [p for p in parameters if p.grad is not None]
        if not gradients or (exchange is None and self._version < INTEGER_NORM):
            return torch.nn.utils.clip_grad_norm_(parameters, max_norm)
        if exchange is None:
            norm = integer_norm(gradients)
        elif self._version < INTEGER_NORM:
            norm = self._gathered_norm(exchange, parameters, gradients)
        else:
            self._is_counted |= {
                id(p): _is_first_copy(p, exchange.rank)
                for p in parameters
                if id(p) not in self._is_counted
            }
            # An element that several ranks hold counts on the lowest of them.
            counted = [
                g if self._is_counted[id(p)] else g.new_empty(0)
                for p, g in zip(parameters, gradients, strict=True)
            ]
            norm = integer_norm(counted, exchange.all_reduce)
        torch._foreach_mul_(gradients, torch.clamp(max_norm / (norm + 1e-6), max=1.0))
        return norm

    def agree(self, fault: str) -> str:
        """Return the first fault that any rank found in its gradients, or ""."""
        return (
            fault
            if self._exchange is None
            else next(filter(None, self._exchange.share(fault, str)), "")
        )

    def _gathered_norm(
        self, exchange: Exchange, parameters: Sequence[torch.Tensor], gradients: list[torch.Tensor]
    ) -> torch.Tensor:
        """Return the norm of versions 1 and 2: that of the whole gradients' norms, by dtype."""
        boxes = {i: box for i, p in enumerate(parameters) if (box := sharded.box_of(p)) is not None}
        norms = {i: _norm(g) for i, g in enumerate(gradients) if i not in boxes}
        if key := tuple(id(parameters[i]) for i in boxes):
            if key not in self._gatherers:
                places = [
                    ShardSpec(tuple(parameters[i].shape), gradients[i].dtype, box)
                    for i, box in boxes.items()
                ]
                self._gatherers[key] = ShardGatherer(exchange, places)
            texts = self._gatherers[key].ask(
                [gradients[i] for i in boxes], lambda g: float(_norm(g)).hex(), str
            )
            norms |= {
                i: gradients[i].new_tensor(float.fromhex(text))
                for i, text in zip(boxes, texts, strict=True)
            }
        groups = (
            _group_tensors_by_device_and_dtype([[*gradients]])
            if self._version > 1
            else [(g.device, g.dtype) for g in gradients]
        )
        dtypes = dict.fromkeys(dtype for _, dtype in groups)
        ordered = [
            norms[i].to(gradients[0].device)
            for dtype in dtypes
            for i, g in enumerate(gradients)
            if g.dtype is dtype
        ]
        total: torch.Tensor = torch.linalg.vector_norm(torch.stack(ordered), 2.0)
        return total


def integer_norm(
    parts: Sequence[torch.Tensor], all_reduce: Callable[[torch.Tensor, Any], None] = lambda *_: None
) -> torch.Tensor:
    """Return the 2-norm of the elements on all ranks, with bits that depend on neither their order
    nor their distribution.

    Each element is scaled relative to the largest, squared and truncated to a 56-bit integer.
    Integers add up exactly. For n elements, truncation lowers the norm by less than n / 2^56 of its
    value. Nothing is read from the device.

    Args:
        parts: This rank's elements. Tensors may be empty, but all ranks must pass the same dtypes.
        all_reduce: Reduces an int64 tensor in place with the given `ReduceOp`.
    """
    dtype = torch.float64 if any(part.dtype is torch.float64 for part in parts) else torch.float32
    # This lower bound on the peak keeps the scale finite if all elements are 0.
    smallest = parts[0].new_full((), torch.finfo(dtype).tiny * _PEAK, dtype=dtype)
    flats = [part.reshape(-1) for part in parts if part.numel()]
    extremes = torch.stack([smallest, *(value for flat in flats for value in torch.aminmax(flat))])
    # As an integer, NaN is the largest on every backend.
    peak = extremes.double().abs().view(torch.int64).max().view(1)
    all_reduce(peak, dist.ReduceOp.MAX)
    peak = peak.view(torch.float64)[0]
    scale = (_PEAK / peak).to(dtype)
    limbs = _sum_squares(flats, scale)
    all_reduce(limbs, dist.ReduceOp.SUM)
    base = 1 << _LIMB_BITS
    # Propagate the carries first. Until then, the limbs depend on how elements fell into rows.
    middle = limbs[1] + limbs[0] // base
    total = (limbs[2] + middle // base).double() * base**2 + (
        middle % base * base + limbs[0] % base
    ).double()
    return torch.where(peak.isfinite(), total.sqrt() / scale, peak).to(dtype)


def scratch_bytes(numel: int) -> int:
    """Return an upper bound on the device memory that `integer_norm` needs for `numel` elements."""
    return 17 * min(numel + -numel % _ROW, _DEVICE_CHUNK)


def _sum_squares(flats: Sequence[torch.Tensor], scale: torch.Tensor) -> torch.Tensor:
    """Return the sum of the truncated squares as three limbs, least significant first."""
    numel = sum(flat.numel() for flat in flats)
    size = min(numel + -numel % _ROW, _CPU_CHUNK if scale.device.type == "cpu" else _DEVICE_CHUNK)
    floats, integers = scale.new_empty(size), scale.new_empty(size, dtype=torch.int64)
    limbs = integers.new_zeros(3)
    shifts = torch.arange(3, device=scale.device)[:, None] * _LIMB_BITS
    for pieces in _chunks(flats, size):
        used = sum(piece.numel() for piece in pieces)
        torch.cat(pieces, out=floats[:used])
        if used < size:
            floats[used:].zero_()
        rows = integers.copy_(floats.mul_(scale).mul_(floats)).view(-1, _ROW).sum(1)
        limbs += ((rows >> shifts) & ((1 << _LIMB_BITS) - 1)).sum(1)
    return limbs


def _chunks(flats: Sequence[torch.Tensor], size: int) -> Iterator[list[torch.Tensor]]:
    """Yield the elements as lists of views with `size` elements in total.

    The last list may have fewer.
    """
    pieces, free = [], size
    for flat in flats:
        start = 0
        while start < flat.numel():
            pieces.append(flat[start : start + free])
            start, free = start + free, free - pieces[-1].numel()
            if not free:
                yield pieces
                pieces, free = [], size
    if pieces:
        yield pieces


def _is_first_copy(parameter: Any, rank: int) -> bool:
    """Return True if no lower rank holds this rank's elements of `parameter`."""
    if not sharded.is_distributed(parameter):
        return rank == 0
    mesh = parameter.device_mesh
    # In a mesh of all ranks, the position is computed from `rank`. The mesh's own coordinate is out
    # of date while a replica is absent, because the survivors are renumbered.
    spans_all = mesh.size() == dist.get_world_size()
    coordinate = np.unravel_index(rank, mesh.shape) if spans_all else mesh.get_coordinate()
    is_replica = any(
        index and placement.is_replicate()
        for index, placement in zip(coordinate, parameter.placements, strict=True)
    )
    # Each slice of a larger mesh holds a whole copy.
    return not is_replica and int(mesh.mesh.min()) == 0


def _norm(gradient: torch.Tensor) -> torch.Tensor:
    return torch._foreach_norm([gradient], 2.0)[0]
