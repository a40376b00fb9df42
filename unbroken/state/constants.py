"""Find the large tensors of a rank's own state that stay the same for many steps, such as a loaded
shard of the data.

They are labelled `CONSTANT`, and so staged once, like frozen weights. The label is only a hint:
each snapshot still fingerprints them.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from msgspec import UNSET, structs
from xxhash import xxh3_64_hexdigest

from unbroken.core.journal.records import CONSTANT, Piece
from unbroken.state import tensors
from unbroken.state.flatten import Item

MIN_BYTES = 4 << 20
"""A smaller tensor is cheaper to copy than a new write-once slot is to create."""

_NUM_SAMPLES = 64


class ConstantTensors:
    """Remembers a sample of each large tensor, and the step in which it first had that sample."""

    def __init__(self) -> None:
        self._first_steps: dict[Piece, int] = {}

    def label(self, items: Iterable[Item], step: int) -> None:
        """Relabel the items that an earlier step had too.

        The sample is part of the label, so the next shard is another piece.
        """
        first_steps = {}
        for item in [item for item in items if type(item.data) is not bytes]:
            piece = _as_constant(item)
            if piece is None:
                continue
            first_steps[piece] = self._first_steps.get(piece, step)
            if first_steps[piece] != step:
                item.piece = piece
        self._first_steps = first_steps


def label_token_shards(items: Iterable[Item]) -> None:
    """Relabel the large integer tensors on the host, among items that replicas may share.

    Replicas must describe a piece alike, but they do not look at the same steps. So the tensor
    alone decides here.
    """
    for item in items:
        is_tokens = (
            isinstance(item.data, torch.Tensor) and item.data.is_cpu and "int" in item.piece.dtype
        )
        if is_tokens and item.piece.offsets is UNSET:
            item.piece = _as_constant(item) or item.piece


def _as_constant(item: Item) -> Piece | None:
    tensor = item.data
    if isinstance(tensor, bytes) or tensor.nbytes < MIN_BYTES or not tensor.is_contiguous():
        return None
    return structs.replace(item.piece, kind=CONSTANT, captured=f"sample {_sample_digest(tensor)}")


def _sample_digest(tensor: torch.Tensor) -> str:
    stride = tensor.numel() // _NUM_SAMPLES | 1
    return xxh3_64_hexdigest(tensors.host_bytes(tensor.detach().view(-1)[::stride]))
