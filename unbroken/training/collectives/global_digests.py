"""Compute the state root of a state that is spread over ranks, without gathering a tensor.

A session needs this for a new run's initial state, and after a restore that has resharded it.

A tensor's digest is built from the hashes of its *leaves*, which are 1 MiB blocks of the whole
tensor. Each rank hashes the leaves that it owns (`core.tensors.ownership`), so replicas share the
work. Only the bytes of leaves that straddle shards travel. One rank per tensor joins the leaf
digests, and all ranks then learn one digest per tensor. Only *logical* pieces count: those of the
whole job, as opposed to one rank's own state.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from itertools import chain
from typing import Any, NamedTuple

import torch

from unbroken.core.codec.digest import digest, state_root
from unbroken.core.errors import CheckFailed
from unbroken.core.journal.records import Piece
from unbroken.core.limits import SMALL_PIECE_BYTES
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box
from unbroken.core.tensors.ownership import (
    SPAN_BYTES,
    Boxes,
    Layout,
    Names,
    ShardKey,
    ShardMap,
    Tiling,
    disagreements,
    leaf_digests,
    shard_key,
    tensor_digest,
)
from unbroken.snapshot.capture.row_sums import host_range
from unbroken.state.tensors import Placed, borrowed_bytes, host_bytes
from unbroken.store.pipeline import on_own_cores
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.routing import route

Data = torch.Tensor | Buffer
_Span = tuple[str, range, dict[Box, range]]
"""A byte range of a tensor, and the ranges of other ranks' shards in it."""


class _Range(NamedTuple):
    """Whole leaves of a piece."""

    pointer: str
    start: int
    blocks: list[memoryview]

    def size_bytes(self) -> int:
        return sum(map(len, self.blocks))

    def hashed(self) -> tuple[str, int, bytes]:
        return self.pointer, self.start, b"".join(leaf_digests(self.blocks))


def global_root(exchange: Exchange, held: Iterable[tuple[Piece, Data, str]]) -> str:
    """Return the state root of what all ranks hold together. Call like `whole_digests`."""
    return state_root(whole_digests(exchange, held).values())


def require_one_state(exchange: Exchange, held: Iterable[tuple[Piece, Data, str]]) -> ShardMap:
    """Raise CheckFailed if replicas differ or shards do not make up their tensor. Reads no data.

    Call on all ranks. Returns which rank holds which shard.
    """
    logical = [(piece, value) for piece, _, value in held if piece.scope == "logical"]
    shards = _shard_map(exchange, Layout.of(piece for piece, _ in logical))
    _compare_replicas(exchange, shards, {shard_key(piece): value for piece, value in logical})
    return shards


def whole_digests(
    exchange: Exchange, held: Iterable[tuple[Piece, Data, str]]
) -> dict[str, tuple[Piece, str]]:
    """Return the description and digest of every piece of the state root, by pointer.

    Call on all ranks.

    Args:
        exchange: The ranks.
        held: This rank's pieces, each with its data and a checksum of that data. Replicas are
            compared by their checksums.

    Raises:
        CheckFailed: On all ranks, if replicas differ or shards do not make up their tensor.
    """
    own = {
        shard_key(piece): (piece, data, value)
        for piece, data, value in held
        if piece.scope == "logical"
    }
    shards = require_one_state(exchange, own.values())
    joiner = {}  # by pointer: the rank that computes the piece's digest
    table = {}  # the digests that this rank has computed
    for number, (pointer, tiling) in enumerate(shards.tilings.items()):
        if _is_hashed(tiling) and _is_small(tiling):
            joiner[pointer] = tiling.holders[tiling.whole][0]
            if joiner[pointer] == exchange.rank:
                table[pointer] = digest(_slice(own[pointer, tiling.whole][1], 0, None))
        elif _is_hashed(tiling):
            joiner[pointer] = number % exchange.world_size
    outgoing: defaultdict[int, list[tuple[str, int, bytes]]] = defaultdict(list)
    ranges = _owned_ranges(exchange, shards, {key: data for key, (_, data, _) in own.items()})
    for pointer, start, found in on_own_cores(ranges, _Range.hashed, _Range.size_bytes):
        outgoing[joiner[pointer]].append((pointer, start, found))
    leaves: defaultdict[str, list[tuple[int, bytes]]] = defaultdict(list)
    for pointer, start, found in chain(
        *route(exchange, outgoing, list[tuple[str, int, bytes]]).values()
    ):
        leaves[pointer].append((start, found))
    table |= {pointer: tensor_digest(found) for pointer, found in leaves.items()}
    tables = exchange.share(table, dict[str, str])
    return {
        pointer: (shards.piece(pointer), tables[rank][pointer]) for pointer, rank in joiner.items()
    }


def _is_hashed(tiling: Tiling) -> bool:
    """Return True for a piece that a resume restores.

    The other pieces describe the model. They are the majority, and are only compared.
    """
    return tiling.piece.role == "restored"


def _is_small(tiling: Tiling) -> bool:
    """Return True for a piece whose first holder computes its digest alone. Most pieces are."""
    return tiling.size_bytes <= SMALL_PIECE_BYTES and not tiling.is_sharded


def _shard_map(exchange: Exchange, own: Layout) -> ShardMap:
    """Tell all ranks which pieces and shards each one holds.

    The pieces' names are usually the same everywhere, and only their digest travels. Otherwise the
    first rank with each digest sends its names.
    """
    key = own.names_digest
    layouts = exchange.share((key, own.boxes), tuple[str, Boxes])
    keys, names = [other for other, _ in layouts], {key: own.names}
    if len(set(keys)) > 1:
        sent = exchange.share(own.names if keys.index(key) == exchange.rank else (), Names)
        names = {other: sent[keys.index(other)] for other in set(keys)}
    return ShardMap(
        {rank: Layout(names[other], boxes) for rank, (other, boxes) in enumerate(layouts)}
    )


def _compare_replicas(
    exchange: Exchange, shards: ShardMap, digests: Mapping[ShardKey, str]
) -> None:
    if odd := disagreements(exchange.share(shards.fingerprints(digests), dict[str, str])):
        rank, other = min(odd.items())
        tables = exchange.share(
            list(digests.items()) if exchange.rank in (rank, other) else [],
            list[tuple[ShardKey, str]],
        )
        expected = dict(tables[other])
        wrong = sorted({key[0] for key, value in tables[rank] if expected.get(key, value) != value})
        raise CheckFailed(
            f"{len(wrong)} pieces differ, first {wrong[:3]} (ranks {other} and {rank})"
        )


def _owned_ranges(
    exchange: Exchange, shards: ShardMap, own: Mapping[ShardKey, Data]
) -> Iterator[_Range]:
    """Yield the byte ranges that this rank has to hash, in host memory. Uses collectives.

    A range is *local* if it lies within one of this rank's shards, and otherwise *straddling*.
    """
    needs = cache(Tiling.needs)  # tensors of one shape share their tiling
    local: list[tuple[ShardKey, int, range]] = []
    straddling: list[_Span] = []
    for pointer, tiling, span in shards.share(exchange.rank):
        if not _is_hashed(tiling) or _is_small(tiling):
            continue
        needed = needs(tiling, span) if tiling.is_sharded else {tiling.whole: span}
        remote = {
            box: part for box, part in needed.items() if exchange.rank not in tiling.holders[box]
        }
        if remote or len(needed) != 1:
            straddling.append((pointer, span, remote))
        else:
            local += [((pointer, box), span.start, part) for box, part in needed.items()]

    # The collectives come first. A rank that hashed its own shards between two of them would keep
    # all others waiting.
    yield from _assembled_ranges(exchange, shards, own, straddling)
    for key, start, part in local:
        yield _Range(key[0], start, [_slice(own[key], part.start, part.stop or None)])


def _assembled_ranges(
    exchange: Exchange, shards: ShardMap, own: Mapping[ShardKey, Data], straddling: list[_Span]
) -> Iterator[_Range]:
    """Yield the ranges that consist of several shards, and serve those of the other ranks."""
    rounds = _rounds(straddling)
    # Each round has collectives, so all ranks run as many as the rank with the most.
    rounds += [[]] * (max(exchange.share(len(rounds), int)) - len(rounds))
    for spans in rounds:
        requests: defaultdict[int, list[tuple[ShardKey, int, int]]] = defaultdict(list)
        for pointer, _, remote in spans:
            for box, needed in remote.items():
                requests[shards.tilings[pointer].sources(box, exchange.rank)[0]].append(
                    ((pointer, box), needed.start, needed.stop)
                )
        asked = route(exchange, requests, list[tuple[ShardKey, int, int]])
        slices = {
            rank: [_slice(own[key], start, end) for key, start, end in wanted]
            for rank, wanted in asked.items()
        }
        answers = route(exchange, slices, list[memoryview])
        fetched = {
            request[:2]: data
            for rank, wanted in requests.items()
            for request, data in zip(wanted, answers[rank], strict=True)
        }
        for pointer, span, remote in spans:
            parts = {
                box: (fetched[(pointer, box), needed.start], needed.start)
                for box, needed in remote.items()
            }

            def read(
                box: Box, start: int, end: int, pointer: str = pointer, parts: Any = parts
            ) -> memoryview:
                data, base = parts.get(box) or (own[pointer, box], 0)
                return _slice(data, start - base, end - base)

            tiling = shards.tilings[pointer]
            yield _Range(
                pointer, span.start, [tiling.assemble([box], read) for box in tiling.boxes(span)]
            )


def _rounds(spans: list[_Span]) -> list[list[_Span]]:
    """Group a rank's ranges so that it receives at most SPAN_BYTES at a time."""
    rounds: list[list[_Span]] = []
    room = -1
    for pointer, span, remote in spans:
        size = sum(map(len, remote.values()))
        if size > room:
            rounds.append([])
            room = SPAN_BYTES
        rounds[-1].append((pointer, span, remote))
        room -= size
    return rounds


def _slice(data: Data, start: int, end: int | None) -> memoryview:
    if isinstance(data, memoryview) and isinstance(data.obj, Placed):
        data = data.obj.tensor
    if not isinstance(data, torch.Tensor):
        return memoryview(data)[start:end]
    if data.is_cpu and data.is_contiguous():
        return borrowed_bytes(data)[start:end]
    return host_bytes(host_range(data, start, data.nbytes if end is None else end))
