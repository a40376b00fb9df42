"""Ranks that restore the same pieces read each stored byte once, and fall back together when one of
them cannot.
"""

import numpy as np
import pytest

from tests.rigs.fault_tier import Fault, FaultTier
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.stack_run import plan_for
from tests.rigs.thread_exchange import ThreadExchange, all_ranks
from tests.rigs.writing_nodes import Cluster, bytes_of, shard, spread, tensor
from unbroken.checkpoint.node_state import NodeState
from unbroken.core.errors import Damaged, Transient
from unbroken.core.journal.records import Piece
from unbroken.core.tensors.boxes import Box
from unbroken.store.packs.parts import Part
from unbroken.store.tiers.wrapper import WrappedTier
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.together import together
from unbroken.training.recovery import replica_reads
from unbroken.training.recovery.rank_reader import RankReader
from unbroken.training.recovery.replica_reads import Replicas, broadcast_commit
from unbroken.training.recovery.sources import InMemory, planned_commit

PARTS = [
    tensor(f"/w{i}", np.random.default_rng(i).random((256, 512), np.float32)) for i in range(9)
]
PARTS += [tensor(f"/b{i}", np.full(6, i, np.float32)) for i in range(9)]
STATE_BYTES = sum(part.size_bytes for part in PARTS)


class Counting(WrappedTier):
    def __init__(self, tier):
        super().__init__(tier)
        self.pack_bytes, self.paths = 0, set()

    def read(self, path, offset=0, length=None):
        data = super().read(path, offset, length)
        self.pack_bytes += len(data) if path.startswith("packs/") else 0
        self.paths.add(path)
        return data


@pytest.fixture(autouse=True)
def several_rounds(monkeypatch):
    monkeypatch.setattr(replica_reads, "LEAST_BYTES", 0)
    monkeypatch.setattr(replica_reads, "BATCH_BYTES", 1 << 19)


def saved(num_ranks, mesh=(), states=None, **more):
    tier = MemoryTier()
    commit = Cluster.start(tier, num_ranks).save(1, states or spread(PARTS, 1, mesh, num_ranks))
    return tier, plan_for(commit, world_size=num_ranks, **more)


def restore(tiers, plan, mesh=(), **options):
    """Read on one rank per tier as `Restorer` does.

    Returns each rank's `Loaded`, or its Damaged.
    """

    def on_rank(exchange):
        tier, own = tiers[exchange.rank], [shard(part, exchange.rank, mesh).piece for part in PARTS]
        boxes = {piece.pointer: Box(piece.offsets, piece.shape) for piece in own if mesh}
        commit = broadcast_commit(exchange, lambda: planned_commit(tier, plan))
        extra = {name: by_rank.get(exchange.rank) for name, by_rank in options.items()}

        def read():
            reader = RankReader(
                None,
                tier,
                exchange.rank,
                len(tiers),
                shares=lambda _: boxes,
                commit=commit,
                replicas=replicas,
                **extra,
            )
            try:
                return reader.read(plan, InMemory())
            except Damaged as error:
                return error
            finally:
                replicas.decline()

        with Replicas(exchange) as replicas:
            return together(exchange, read)

    return all_ranks(len(tiers), on_rank)


def logical(loaded):
    return {
        pointer: bytes(data)
        for pointer, (piece, data) in loaded.pieces.items()
        if piece.scope == "logical"
    }


@pytest.mark.parametrize(("num_ranks", "mesh"), [(3, ()), (4, ()), (6, (2,)), (8, (2,))])
def test_replicas_read_the_state_once_and_only_rank_0_reads_the_log(num_ranks, mesh):
    tier, plan = saved(num_ranks, mesh)
    tiers = [Counting(tier) for _ in range(num_ranks)]
    found = restore(tiers, plan, mesh)
    for rank, loaded in enumerate(found):
        assert logical(loaded) == bytes_of([shard(part, rank, mesh) for part in PARTS])
        assert loaded.root == ("" if mesh else plan.state_root)
        assert any("/log/" in path for path in tiers[rank].paths) == (rank == 0)
    assert STATE_BYTES <= sum(one.pack_bytes for one in tiers) <= 1.1 * STATE_BYTES
    assert max(one.pack_bytes for one in tiers) < 1.6 * STATE_BYTES / num_ranks


@pytest.mark.parametrize("num_ranks", [3, 4])
def test_I3_a_damaged_pack_is_named_by_every_rank(num_ranks):
    tier, plan = saved(num_ranks)
    pack = max(tier.list("packs"), key=tier.size)
    tier._objects[pack] = tier.read(pack)[:100_000] + b"rot" + tier.read(pack)[100_003:]
    assert [error.path for error in restore([tier] * num_ranks, plan)] == [pack] * num_ranks


@pytest.mark.parametrize("skip", [0, 1, 2])
@pytest.mark.parametrize(("num_ranks", "rank"), [(3, 0), (4, 1)])
def test_I3_a_rank_that_cannot_read_fails_alone(num_ranks, rank, skip):
    tier, plan = saved(num_ranks)
    tiers = [
        FaultTier(
            tier, [Fault("read", "permanent", "packs/*", count=99, skip=skip)] * (one == rank)
        )
        for one in range(num_ranks)
    ]
    found = restore(tiers, plan)
    assert isinstance(found.pop(rank), Damaged)
    assert [logical(loaded) for loaded in found] == [bytes_of(PARTS)] * (num_ranks - 1)


def test_a_read_that_fails_once_costs_no_checkpoint():
    tier, plan = saved(3)
    flaky = FaultTier(tier, [Fault("read", "permanent", "packs/*", skip=2)])
    assert [logical(loaded) for loaded in restore([tier, flaky, tier], plan)] == [
        bytes_of(PARTS)
    ] * 3
    assert flaky.struck


def test_I11_other_errors_of_one_rank_end_the_restore_on_all():
    tier, plan = saved(3)
    with pytest.raises(Transient, match="planned"):
        restore(
            [tier, FaultTier(tier, [Fault("read", "transient", "packs/*", skip=1)]), tier], plan
        )
    with pytest.raises(Exception, match="division by zero"):
        restore([tier] * 3, plan, substitute={1: lambda *_: 1 / 0})


def test_ranks_with_other_needs_read_alone():
    tier, plan = saved(3)
    found = restore([tier] * 3, plan, wants={1: lambda piece: piece.pointer == "/w3"})
    assert [logical(loaded) for loaded in found] == [
        bytes_of(PARTS),
        bytes_of(PARTS[3:4]),
        bytes_of(PARTS),
    ]
    assert ["replica" in loaded.bytes_from for loaded in found] == [True, False, True]


def test_I3_received_bytes_are_verified(monkeypatch):
    def flipping(self, tensor, source=0):
        broadcast(self, tensor, source)
        if self.rank == 2 != source and len(tensor) == PARTS[0].size_bytes:
            tensor[7] ^= 1
        return tensor

    broadcast, (tier, plan) = ThreadExchange.broadcast, saved(3)
    monkeypatch.setattr(ThreadExchange, "broadcast", flipping)
    with pytest.raises(ExchangeFailed):
        restore([tier] * 3, plan)


def test_striped_loader_states_are_read_once_and_shared():
    def loader(rank):
        return [
            Part(
                Piece(pointer="/loader", dtype="py:bytes", scope="rank"),
                memoryview(b"at %d" % rank),
            )
        ]

    tier, plan = saved(
        5,
        states=[NodeState(PARTS[9:], {rank: loader(rank)}) for rank in range(5)],
        options={"data": {"stripes": 5}},
    )
    tiers = [Counting(tier) for _ in range(3)]
    for loaded in restore(tiers, plan):
        assert [bytes(one["/loader"][1]) for one in loaded.loaders] == [
            b"at %d" % rank for rank in range(5)
        ]
    assert [any(path.endswith("-4.json") for path in one.paths) for one in tiers] == [
        False,
        True,
        False,
    ]
