"""Compare the weights and optimizer state of replicas, which are ranks that should hold equal
values.

A snapshot already has a fingerprint (hash) of every piece, that is, of every tensor or shard. Each
rank reduces its fingerprints to one number. That number travels with the *flags*, a few integers
that the ranks combine in every step anyway, so agreement costs no pass over the state and no
collective. Only a mismatch is examined with further collectives (`Exchange.share`, an all-gather).

`IntegrityMonitor` is the caller. After a mismatch it rolls the run back, and the steps are trained
again, which is the *replay*. Among three or more replicas, a majority shows which rank was wrong.
Two replicas have no majority, so a `Dispute` keeps their values for comparison with the replay.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import torch
from msgspec import Struct

from unbroken.core.codec.digest import MODULUS
from unbroken.core.journal.records import Piece
from unbroken.state.flatten import Item
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.integrity.digests import (
    NUM_PARTS,
    Fingerprints,
    balanced_term,
    combined,
    content_digest,
    layout_digest,
    split_into_parts,
    tensor_fingerprints,
)
from unbroken.training.integrity.verdicts import farther_from, outliers

MAX_NAMED_PIECES = 4
"""The most pieces that a mismatch names.

That is enough for a flipped bit. A wrong weight makes its rank's gradients wrong, but those are
averaged, so all replicas apply the same ones. The replicas therefore differ only in that weight and
its optimizer state.
"""

_FAN_OUT = 128
"""The search for a differing element divides a tensor into this many blocks in each round."""


class _PartDigests(NamedTuple):
    """One rank's digests of one part of its state. Replicas have the same `layout`."""

    layout: int
    content: int


class Mismatch(NamedTuple):
    """Describes replicas that differ.

    Attributes:
        ranks: The ranks that disagree with a majority. Empty if there is no majority.
        pair: Two ranks that differ.
        pointers: The names of the first pieces in which the pair differs.
        num_replicas: How many ranks hold these pieces.
        is_widespread: Most pieces differ, as when the ranks do not reduce their gradients.
    """

    ranks: tuple[int, ...]
    pair: tuple[int, int]
    pointers: list[str]
    num_replicas: int
    is_widespread: bool


class Dispute(Struct, frozen=True):
    """Elements in which two replicas differed, kept until a replay shows which rank was right.

    It is saved in the run's `FaultRecord`, so its fields cannot be renamed.

    Attributes:
        step: The step after which the values were read.
        pointer: The name of the tensor.
        indices: The elements' positions in the flattened tensor.
        values: The elements' values by rank, in `float.hex` form.
    """

    step: int
    pointer: str
    indices: list[int]
    values: dict[int, list[str]]


class ReplicaComparison:
    """Learns which ranks are replicas of this rank, and finds out where replicas differ.

    At first all ranks are assumed to be replicas. If the state is sharded, the first sum of `term`
    does not cancel, and `compare` corrects the assumption.

    Attributes:
        is_enabled: Whether the job compares its replicas. Callers check this attribute.
        groups: For each part of `split_into_parts`, the ranks that hold the same pieces as this
            rank.
    """

    def __init__(self, exchange: Exchange, *, is_enabled: bool) -> None:
        self._exchange = exchange
        self.is_enabled = is_enabled
        self.groups: list[Sequence[int]] = [range(exchange.world_size)] * NUM_PARTS

    def term(self, parts: Sequence[Sequence[Piece]], fingerprints: Fingerprints) -> int:
        """Return this rank's term of a sum over all ranks that is 0 if the replicas agree.

        `parts` is the result of `split_into_parts`.
        """
        digests = [
            (number, content_digest(pieces, fingerprints)) for number, pieces in enumerate(parts)
        ]
        return (
            sum(
                balanced_term(digest, self._exchange.rank, group)
                for digest, group in zip(digests, self.groups, strict=True)
            )
            % MODULUS
        )

    def compare(self, fingerprints: Fingerprints) -> Mismatch | None:
        """Compare the ranks' fingerprints, and update `groups`. Call on all ranks.

        Returns None if all replicas agree.
        """
        exchange, parts = self._exchange, split_into_parts(fingerprints)
        of_ranks = exchange.share(
            [
                _PartDigests(layout_digest(pieces), content_digest(pieces, fingerprints))
                for pieces in parts
            ],
            list[_PartDigests],
        )
        # Each group of replicas that differs: the part's number, and the content digest by rank.
        differing: list[tuple[int, dict[int, int]]] = []
        for number in range(NUM_PARTS):
            by_layout: dict[int, dict[int, int]] = defaultdict(dict)
            for rank, digests in enumerate(of_ranks):
                by_layout[digests[number].layout][rank] = digests[number].content
            self.groups[number] = list(by_layout[of_ranks[exchange.rank][number].layout])
            differing += [
                (number, group) for group in by_layout.values() if len(set(group.values())) > 1
            ]
        if not differing:
            return None
        outvoted = {rank for _, group in differing for rank in outliers(group) or ()}
        # To name the pieces, two ranks of the first such group compare a short hash of each piece.
        number, group = differing[0]
        # The suspect is the group's first outvoted rank, or its first rank if there is no majority.
        suspect = min(outvoted & group.keys() or group)
        pair = suspect, next(rank for rank in group if group[rank] != group[suspect])
        own_hashes = (
            [int.from_bytes(fingerprints[piece][:4], "big") for piece in parts[number]]
            if exchange.rank in pair
            else []
        )
        hashes = exchange.share(own_hashes, list[int])
        positions = [
            i
            for i, (one, other) in enumerate(zip(hashes[pair[0]], hashes[pair[1]], strict=True))
            if one != other
        ]
        pointers = (
            [parts[number][i].pointer for i in positions[:MAX_NAMED_PIECES]]
            if exchange.rank == suspect
            else []
        )
        is_widespread = len(positions) > max(1, len(hashes[suspect]) // 2)
        return Mismatch(
            tuple(sorted(outvoted)),
            pair,
            exchange.share(pointers, list[str])[suspect],
            len(group),
            is_widespread,
        )

    def open_dispute(self, mismatch: Mismatch, items: Sequence[Item], step: int) -> Dispute | None:
        """Find elements of the live state in which `mismatch.pair` differs, without sending the
        tensor.

        Call on all ranks, before the rollback. Returns None if no such element is found.
        """
        exchange, (one, other) = self._exchange, mismatch.pair
        pointer = mismatch.pointers[0] if mismatch.pointers else ""
        flat = _flattened(items, pointer if exchange.rank in mismatch.pair else "")
        start, size = 0, exchange.share(len(flat), int)[one]
        # Narrow the range down to the first block whose digests differ, until it is small enough to
        # send. If no block differs, the search goes on in block 0, and ends without an element.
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
        differing = [i for i in range(size) if values[one][i] != values[other][i]]
        kept = {rank: [values[rank][i] for i in differing] for rank in mismatch.pair}
        return Dispute(step, pointer, [start + i for i in differing], kept) if differing else None

    def settle_dispute(self, dispute: Dispute, items: Sequence[Item]) -> int | None:
        """Return the rank that was wrong, or None if that is not clear.

        Call on all ranks, with the live state, when the replay has reached `dispute.step`.
        """
        exchange, flat = self._exchange, _flattened(items, dispute.pointer)
        own_values = (
            [float(flat[i]).hex() for i in dispute.indices]
            if exchange.rank in dispute.values and len(flat) > dispute.indices[-1]
            else []
        )
        replayed = [values for values in exchange.share(own_values, list[str]) if values]
        # One of the two ranks no longer holds these elements.
        if len(replayed) != 2:
            return None
        disputed = {
            rank: list(map(float.fromhex, values)) for rank, values in dispute.values.items()
        }
        accused = {farther_from(list(map(float.fromhex, values)), disputed) for values in replayed}
        return accused.pop() if len(accused) == 1 else None


def _flattened(items: Sequence[Item], pointer: str) -> torch.Tensor:
    """Return the named tensor as a vector, which is empty if the tensor is absent or complex."""
    data = next((item.data for item in items if item.piece.pointer == pointer), None)
    return (
        data.detach().flatten()
        if isinstance(data, torch.Tensor) and not data.is_complex()
        else torch.empty(0)
    )


def _digest(tensor: torch.Tensor) -> int:
    return combined(tensor_fingerprints([tensor]))
