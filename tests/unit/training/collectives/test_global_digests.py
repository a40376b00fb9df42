"""Ranks compute the digests of full tensors from their shards, without gathering."""

from collections import defaultdict
from threading import get_ident

import pytest
import torch

from tests.rigs.thread_exchange import ThreadExchange, all_ranks
from unbroken.core.codec.digest import digest
from unbroken.core.errors import CheckFailed
from unbroken.core.journal.records import Piece
from unbroken.core.limits import LEAF_BYTES
from unbroken.core.tensors.boxes import Box
from unbroken.core.tensors.ownership import shard_piece
from unbroken.training.collectives import global_digests
from unbroken.training.collectives.global_digests import whole_digests

SHAPES = {"/few": (2, 3), "/empty": (0, 4), "/large": (3001, 1000)}
TENSORS = {
    name: torch.randn(shape, generator=torch.Generator().manual_seed(0))
    for name, shape in SHAPES.items()
}
EXPECTED = {
    name: (
        Piece(pointer=name, dtype="float32", shape=SHAPES[name]),
        digest(value.numpy().tobytes()),
    )
    for name, value in TENSORS.items()
}


def shards(index, count, dim):
    for name, value in TENSORS.items():
        parts = value.tensor_split(count, dim)
        start = sum(part.shape[dim] for part in parts[:index])
        box = Box((0, start) if dim else (start, 0), tuple(parts[index].shape))
        yield shard_piece(EXPECTED[name][0], box), parts[index], "checksum"


@pytest.mark.parametrize(
    ("ranks", "count", "dim"), [(1, 1, 0), (3, 1, 0), (3, 3, 0), (3, 3, 1), (4, 2, 0)]
)
def test_digests_do_not_depend_on_the_mesh_and_cover_all_stages(ranks, count, dim, monkeypatch):
    moved, scatter = [], ThreadExchange.scatter
    monkeypatch.setattr(
        ThreadExchange,
        "scatter",
        lambda self, frames, *sizes: moved.append(len(frames)) or scatter(self, frames, *sizes),
    )
    stages = [Piece(pointer=f"/stage{rank}", dtype="py:int") for rank in range(ranks)]
    found = all_ranks(
        ranks,
        lambda e: whole_digests(
            e, [*shards(e.rank % count, count, dim), (stages[e.rank], b"1", "")]
        ),
    )
    assert found == [EXPECTED | {piece.pointer: (piece, digest(b"1")) for piece in stages}] * ranks
    assert dim or sum(moved) < (count - 1) * LEAF_BYTES + 4096, (
        "of row shards, at most one leaf per boundary travels"
    )


def test_a_diverged_replica_and_a_missing_shard_are_named():
    with pytest.raises(CheckFailed, match=r"\['/n'\] \(ranks 0 and 2\)"):
        all_ranks(
            3,
            lambda e: whole_digests(
                e, [(Piece(pointer="/n", dtype="py:int"), b"1", str(e.rank // 2))]
            ),
        )
    with pytest.raises(CheckFailed, match="do not make up /large"):
        all_ranks(2, lambda e: whole_digests(e, shards(e.rank, 3, 0)))


def test_no_rank_hashes_its_own_shards_while_another_waits_for_a_leaf(monkeypatch):
    events, route = defaultdict(list), global_digests.route
    monkeypatch.setattr(global_digests, "SPAN_BYTES", 1)  # each leaf that travels gets a round
    monkeypatch.setattr(
        global_digests, "route", lambda e, *args: events[e.rank].append("route") or route(e, *args)
    )

    def hash_in_order(ranges, act, size_bytes):
        return [events[ranks[get_ident()]].append(size_bytes(one)) or act(one) for one in ranges]

    def run(exchange):
        ranks[get_ident()] = exchange.rank
        whole_digests(exchange, shards(exchange.rank, 3, 0))

    ranks = {}
    monkeypatch.setattr(global_digests, "on_own_cores", hash_in_order)
    all_ranks(3, run)
    for found in events.values():
        first_own = next(
            number for number, event in enumerate(found) if event != "route" and event > LEAF_BYTES
        )
        assert found[first_own:].count("route") == 1, "only the digests are still to be sent"
