"""Describe the flattened tensors of FullyShardedDataParallel (FSDP1) and DeepSpeed as shards.

Both give each rank a range of a flattened parameter, as a plain tensor. Such a range is not a box
of the original tensor, so the checkpoint stores these parameters and their optimizer state in one
dimension. The padding depends on the world size and is left out.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from msgspec import UNSET
from msgspec.structs import replace
from torch import nn

from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box
from unbroken.state import sharded, zero3
from unbroken.state.flatten import ALIAS, Item
from unbroken.state.rebuild import Pieces

Owners = Mapping[str, torch.Tensor]
"""Parameters by their own pointer, and by the pointer of their optimizer state."""


class FlatShards:
    """Converts between this rank's ranges of flattened parameters and the checkpoint's shards.

    An *owner* is the tensor whose range a piece has: a parameter, for itself and for its optimizer
    state. The object is false if nothing is flattened.

    Args:
        models: The models, whose parameters FSDP1 or ZeRO 3 may shard.
        others: Further owners, each with its range and the size of the full tensor. The caller
            keeps them alive.
    """

    def __init__(
        self, models: Mapping[str, nn.Module], others: Iterable[tuple[torch.Tensor, Box, int]] = ()
    ) -> None:
        self._ranges = {id(owner): (box, size) for owner, box, size in others}
        self.placement = "ZeRO"
        for handle in sharded.fsdp1_handles(models):
            self.placement = "FSDP1"
            self._add(handle)
        for parameter in (
            p for model in models.values() for p in model.parameters() if zero3.is_partitioned(p)
        ):
            self._ranges[id(parameter)] = (
                zero3.box_of(parameter),
                zero3.full_shape(parameter).numel(),
            )

    def __bool__(self) -> bool:
        return bool(self._ranges)

    def shape(self, parameter: torch.Tensor) -> tuple[int, ...]:
        """Return the shape that a parameter has in the checkpoint."""
        return (
            (self._ranges[_key(parameter)][1],)
            if _key(parameter) in self._ranges
            else tuple(parameter.shape)
        )

    def boxes(self, stored: Iterable[Piece], owners: Owners) -> dict[str, Box]:
        """Return this rank's range of each stored tensor that is flattened."""
        found = ((piece, self._owner(piece, owners)) for piece in stored)
        return {
            piece.pointer: self._ranges[_key(p)][0]
            for piece, p in found
            if p is not None and piece.shape == self.shape(p)
        }

    def to_stored(self, items: Iterable[Item], owners: Owners) -> list[Item]:
        """Mark local ranges as shards."""
        found, first = [], dict[int, str]()
        for item in items:
            piece, parameter = item.piece, self._owner(item.piece, owners)
            if (
                parameter is None
                or not isinstance(item.data, torch.Tensor)
                or item.data.shape != parameter.shape
            ):
                found.append(item)
            elif (tied := first.setdefault(id(item.data), piece.pointer)) != piece.pointer:
                # `flatten` finds ties by address, so it misses those whose range here is empty.
                found.append(
                    Item(replace(piece, dtype=ALIAS, shape=(), kind="parameter"), tied.encode())
                )
            else:
                box, size = self._ranges[_key(parameter)]
                shard = replace(piece, shape=box.shape, offsets=box.offsets, global_shape=(size,))
                found.append(
                    Item(
                        shard,
                        item.data
                        if item.data.shape == box.shape
                        else item.data.detach()[: box.volume],
                    )
                )
        return found

    def to_local(self, pieces: Pieces, owners: Owners) -> dict[str, tuple[Piece, Buffer]]:
        """Turn shards into the plain, padded tensors that FSDP1 holds."""
        found = dict(pieces)
        for pointer, (piece, data) in pieces.items():
            if piece.offsets is not UNSET and (parameter := self._owner(piece, owners)) is not None:
                padding = bytes((parameter.numel() - piece.shape[0]) * ITEM_BYTES[piece.dtype])
                plain = replace(
                    piece, shape=tuple(parameter.shape), offsets=UNSET, global_shape=UNSET
                )
                found[pointer] = plain, b"".join((data, padding)) if padding else data
        return found

    def _add(self, handle: Any) -> None:
        flat = handle.flat_param
        if handle._use_orig_params:
            for parameter, info, size in zip(
                flat._params, flat._shard_param_infos, flat._numels, strict=True
            ):
                self._ranges[id(parameter)] = (
                    Box((info.intra_param_start_idx or 0,), (info.numel_in_shard or 0,)),
                    size,
                )
        else:
            size, share = flat._unpadded_unsharded_size.numel(), flat._sharded_size.numel()
            start = min(handle.rank * share, size)
            self._ranges[id(flat)] = Box((start,), (min(share, size - start),)), size

    def _owner(self, piece: Piece, owners: Owners) -> torch.Tensor | None:
        parameter = owners.get(piece.pointer, owners.get(piece.pointer.rpartition("/")[0]))
        return parameter if parameter is not None and _key(parameter) in self._ranges else None


def _key(owner: torch.Tensor) -> int:
    return id(zero3.parameter_of(owner))
