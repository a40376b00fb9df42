"""Compare the weights and optimizer state of replicas.

A snapshot already fingerprints every tensor. Each rank reduces its fingerprints to one number that
travels with the next step's flags, so agreement costs no pass over the state and no collective.
Only a mismatch is examined with further collectives.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from msgspec import Struct

from unbroken.core.codec.digest import MODULUS
from unbroken.core.journal.records import Piece
from unbroken.state.flatten import Item
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.integrity.digests import (
    NUM_PARTS,
    balanced_term,
    combined,
    content_digest,
    layout_digest,
    parts_of,
    tensor_fingerprints,
)
from unbroken.training.integrity.verdicts import farther_from, outliers

MAX_LOCAL_PIECES = 4
"""A flipped bit spreads to no more pieces than a weight and its optimizer state, because all
replicas apply the same gradients.
"""

_FAN_OUT = 128


class Mismatch(NamedTuple):
    """Replicas that differ.

    Attributes:
        ranks: The ranks that disagree with a majority, or none.
        pair: Two ranks that differ in the pieces `pointers`.
        num_replicas: How many ranks hold these pieces.
        is_widespread: Most pieces differ, as when the ranks do not reduce their gradients.
    """

    ranks: tuple[int, ...]
    pair: tuple[int, int]
    pointers: list[str]
    num_replicas: int
    is_widespread: bool


class Dispute(Struct, frozen=True):
    """Elements in which two replicas differed after `step`.

    A replay of that step shows which rank was right.

    Attributes:
        indices: Their positions in the flattened tensor.
        values: Each rank's values, in `float.hex` form.
    """

    step: int
    pointer: str
    indices: list[int]
    values: dict[int, list[str]]


class ReplicaComparison:
    """Knows which ranks are replicas of this one.

    At first it assumes that all are, and a mismatch corrects that.
    """

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self.groups: list[Sequence[int]] = [range(exchange.world_size)] * NUM_PARTS

    def term(self, parts: Sequence[Sequence[Piece]], found: Mapping[Piece, bytes]) -> int:
        """Return this rank's term of a sum that is 0 if all replicas agree in these `parts_of` a
        snapshot.
        """
        digests = [(number, content_digest(pieces, found)) for number, pieces in enumerate(parts)]
        return (
            sum(
                balanced_term(digest, self._exchange.rank, group)
                for digest, group in zip(digests, self.groups, strict=True)
            )
            % MODULUS
        )

    def examine(self, found: Mapping[Piece, bytes]) -> Mismatch | None:
        """Compare the ranks' fingerprints. Call on all ranks."""
        exchange, parts = self._exchange, parts_of(found)
        table = exchange.share(
            [(layout_digest(pieces), content_digest(pieces, found)) for pieces in parts],
            list[tuple[int, int]],
        )
        differing: list[tuple[int, dict[int, int]]] = []
        for number in range(NUM_PARTS):
            groups: dict[int, dict[int, int]] = defaultdict(dict)
            for rank, row in enumerate(table):
                groups[row[number][0]][rank] = row[number][1]
            self.groups[number] = list(groups[table[exchange.rank][number][0]])
            differing += [
                (number, group) for group in groups.values() if len(set(group.values())) > 1
            ]
        if not differing:
            return None
        named = {rank for _, group in differing for rank in outliers(group) or ()}
        number, group = differing[0]
        odd = min(named & group.keys() or group)
        pair = odd, next(rank for rank in group if group[rank] != group[odd])
        own = (
            [int.from_bytes(found[piece][:4], "big") for piece in parts[number]]
            if exchange.rank in pair
            else []
        )
        hashes = exchange.share(own, list[int])
        positions = [
            i
            for i, (one, other) in enumerate(zip(hashes[pair[0]], hashes[pair[1]], strict=True))
            if one != other
        ]
        shown = (
            [parts[number][i].pointer for i in positions[:MAX_LOCAL_PIECES]]
            if exchange.rank == odd
            else []
        )
        is_widespread = len(positions) > max(1, len(hashes[odd]) // 2)
        return Mismatch(
            tuple(sorted(named)),
            pair,
            exchange.share(shown, list[str])[odd],
            len(group),
            is_widespread,
        )

    def sample(self, mismatch: Mismatch, items: Sequence[Item], step: int) -> Dispute | None:
        """Find elements of the live state in which the pair differs, without sending the tensor.

        Call on all ranks.
        """
        exchange, (one, other) = self._exchange, mismatch.pair
        pointer = mismatch.pointers[0] if mismatch.pointers else ""
        flat = _flat(items, pointer if exchange.rank in mismatch.pair else "")
        start, size = 0, exchange.share(len(flat), int)[one]
        while size > _FAN_OUT:
            block = -(-size // _FAN_OUT)
            digests = exchange.share(
                [_digest(part) for part in torch.split(flat[start : start + size], block)],
                list[int],
            )
            first = next(
                (
                    i
                    for i, pair in enumerate(zip(digests[one], digests[other], strict=True))
                    if pair[0] != pair[1]
                ),
                0,
            )
            start, size = start + first * block, min(block, size - first * block)
        values = exchange.share(
            [float(value).hex() for value in flat[start : start + size].tolist()], list[str]
        )
        differ = [i for i in range(size) if values[one][i] != values[other][i]]
        kept = {rank: [values[rank][i] for i in differ] for rank in mismatch.pair}
        return Dispute(step, pointer, [start + i for i in differ], kept) if differ else None

    def settle(self, dispute: Dispute, items: Sequence[Item]) -> int | None:
        """Return the rank that was wrong, judged by the replayed state, or None if that is not
        clear. Call on all ranks.
        """
        exchange, flat = self._exchange, _flat(items, dispute.pointer)
        own = (
            [float(flat[i]).hex() for i in dispute.indices]
            if exchange.rank in dispute.values and len(flat) > dispute.indices[-1]
            else []
        )
        replayed = [values for values in exchange.share(own, list[str]) if values]
        if len(replayed) != 2:
            return None
        before = {rank: list(map(float.fromhex, values)) for rank, values in dispute.values.items()}
        accused = {farther_from(list(map(float.fromhex, values)), before) for values in replayed}
        return accused.pop() if len(accused) == 1 else None


def _flat(items: Sequence[Item], pointer: str) -> torch.Tensor:
    data = next((item.data for item in items if item.piece.pointer == pointer), None)
    return (
        data.detach().flatten()
        if isinstance(data, torch.Tensor) and not data.is_complex()
        else torch.empty(0)
    )


def _digest(tensor: torch.Tensor) -> int:
    return combined(tensor_fingerprints([tensor]))
