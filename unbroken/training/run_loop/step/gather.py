"""Assemble each sharded tensor on one rank, to compute digests and norms that are independent of
the mesh.

Tensors are assigned to owners by size alone, balancing the bytes. Each rank sends its shard to the
owner, which evaluates a function on the full tensor and shares the result. A rank sends what it
holds and receives about as much.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from unbroken.core.tensors.boxes import Box
from unbroken.training.collectives.exchange import Exchange

ROUND_BYTES = 64 << 20
"""Approximate bytes that a rank assembles per round. A larger tensor takes a round of its own."""


class ShardSpec(NamedTuple):
    """A sharded tensor, and which box of it this rank holds."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    box: Box


class ShardGatherer:
    """The plan of which rank assembles which sharded tensor. It is reused from step to step.

    All ranks must create it and call `ask` with the same tensors in the same order.

    Creation costs a small gather. `ask` costs an all-to-all of the shards and a gather of the
    results.
    """

    def __init__(self, exchange: Exchange, places: Sequence[ShardSpec]) -> None:
        self._exchange = exchange
        self._places = list(places)
        boxes = exchange.share([p.box for p in places], list[Box])
        self._senders = [
            _first_holders([of_rank[i] for of_rank in boxes]) for i in range(len(places))
        ]
        self._rounds = _rounds([_size(p.shape, p.dtype) for p in places], exchange.world_size)

    @torch.no_grad()
    def ask(
        self, parts: Sequence[torch.Tensor], question: Callable[[torch.Tensor], Any], as_type: Any
    ) -> list[Any]:
        """Return `question(full tensor)` for each tensor.

        `parts` are this rank's contiguous shards. Raises ExchangeFailed.
        """
        if self._exchange.world_size == 1:
            return [question(part.detach()) for part in parts]
        answers: dict[int, Any] = {}
        for owners in self._rounds:
            for index, tensor in self._round(owners, parts):
                answers[index] = question(tensor)
        self._exchange.confirm()
        by_rank = self._exchange.share(
            [answers.get(i) for i in range(len(self._places))], list[as_type | None]
        )
        owner = {
            index: rank
            for owners in self._rounds
            for rank, owned in enumerate(owners)
            for index in owned
        }
        return [by_rank[owner[i]][i] for i in range(len(self._places))]

    def _round(
        self, owners: Sequence[Sequence[int]], parts: Sequence[torch.Tensor]
    ) -> list[tuple[int, torch.Tensor]]:
        """Send each shard to its tensor's owner, and return the tensors that this rank assembles.

        `owners[rank]` has the numbers of the tensors that a rank owns in this round. A shard that
        several ranks hold is sent by the first of them.
        """
        rank, world_size = self._exchange.rank, self._exchange.world_size
        outgoing = [
            [_raw(parts[i]) for i in owned if self._senders[i].get(self._places[i].box) == rank]
            for owned in owners
        ]
        sent = [sum(part.numel() for part in frame) for frame in outgoing]
        flat = [part for frame in outgoing for part in frame]
        received = [0] * world_size
        for i in owners[rank]:
            for box, sender in self._senders[i].items():
                received[sender] += _size(box.shape, self._places[i].dtype)
        # With CPU offloading, the shards are not on the device of the collectives.
        device = parts[0].device if parts else self._exchange.device
        frames = torch.cat(flat) if flat else torch.empty(0, dtype=torch.uint8, device=device)
        arrived = self._exchange.scatter(frames.to(self._exchange.device), sent, received).to(
            device
        )
        at = [sum(received[:sender]) for sender in range(world_size)]
        found = []
        for i in owners[rank]:
            place = self._places[i]
            tensor = torch.empty(place.shape, dtype=place.dtype, device=device)
            for box, sender in self._senders[i].items():
                size = _size(box.shape, place.dtype)
                # The clone is aligned for any dtype.
                part = arrived[at[sender] : at[sender] + size].clone()
                tensor[box.slices(Box((0,) * len(place.shape), place.shape))] = part.view(
                    place.dtype
                ).view(box.shape)
                at[sender] += size
            found.append((i, tensor))
        return found


def _first_holders(boxes: Sequence[Box]) -> dict[Box, int]:
    """The first rank that holds each box, by box, in rank order."""
    found: dict[Box, int] = {}
    for rank, box in enumerate(boxes):
        if box.volume:
            found.setdefault(Box(tuple(box.offsets), tuple(box.shape)), rank)
    return found


def _rounds(sizes: Sequence[int], world_size: int) -> list[list[list[int]]]:
    """Assign tensors to ranks in rounds.

    The total is balanced across ranks, and each rank's bytes per round are bounded.
    """
    owned: list[list[int]] = [[] for _ in range(world_size)]
    totals = [0] * world_size
    for index in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
        owner = totals.index(min(totals))
        owned[owner].append(index)
        totals[owner] += sizes[index] + 1
    rounds: list[list[list[int]]] = []
    for owner, indices in enumerate(owned):
        number, filled = 0, 0
        for index in indices:
            if filled and filled + sizes[index] > ROUND_BYTES:
                number, filled = number + 1, 0
            filled += sizes[index]
            while len(rounds) <= number:
                rounds.append([[] for _ in range(world_size)])
            rounds[number][owner].append(index)
    return rounds


def _size(shape: Sequence[int], dtype: torch.dtype) -> int:
    return torch.Size(shape).numel() * dtype.itemsize


def _raw(part: torch.Tensor) -> torch.Tensor:
    return part.detach().contiguous().view(-1).view(torch.uint8)
