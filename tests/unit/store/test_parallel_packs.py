"""Large shares are hashed and written in several threads, spread over folders, and survive the
failure of a pack.
"""

import os
import random
import threading

import numpy as np
import pytest

from tests.rigs.fault_tier import Fault, FaultTier
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_child import in_child, suicide
from tests.rigs.store_run import CountedNonces, load, objects_of, part, start, steps
from tests.rigs.writing_nodes import Cluster, bytes_of, contents, spread, tensor
from unbroken.checkpoint import leaves, node_state
from unbroken.core.codec.digest import digest, state_root
from unbroken.core.errors import Damaged, Permanent, Transient
from unbroken.core.limits import LEAF_BYTES
from unbroken.core.ports import SystemNonces, arm
from unbroken.core.tensors import ownership
from unbroken.store import paths
from unbroken.store.commits import writing
from unbroken.store.packs import layout, packs, parallel_packs
from unbroken.store.packs.deltas import Encoding
from unbroken.store.packs.parts import LatePart, Part
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

SIZE = 70_000


@pytest.fixture
def small_packs(monkeypatch):
    """Two pieces of `pieces` fill a pack, and every share is written in parallel."""
    monkeypatch.setattr(packs, "PACK_BYTES", 160_000)
    monkeypatch.setattr(writing, "PARALLEL_BYTES", 0)
    monkeypatch.setattr(writing, "cpu_threads", lambda: 3)


def pieces(seed=0, num=24):
    return [part(f"/w{i:02d}", np.random.default_rng([seed, i]).bytes(SIZE)) for i in range(num)]


def assert_whole_and_tidy(tier, parts):
    repository = Repository.open(tier)
    assert load(repository, repository.visible()[-1]) == bytes_of(parts)
    assert {*tier.list(paths.MANIFESTS), *tier.list(paths.PACKS)} == objects_of(
        repository, repository.visible()
    )
    assert repository.verify().ok


@pytest.mark.parametrize("encoding", [None, Encoding()])
def test_threads_do_not_change_a_byte(small_packs, monkeypatch, encoding):
    def written():
        tier, weight = MemoryTier(), np.random.default_rng(0).random((400, 100), np.float32)
        trainer = start(tier, nonces=CountedNonces("same"), encoding=encoding)
        for step in (1, 2):
            trainer.save(
                step,
                logical=[
                    *pieces(step, 6),
                    tensor("/master", weight * step),
                    tensor("/half", (weight * step).astype("<f2")),
                ],
            )
        return tier.snapshot()

    parallel = written()
    monkeypatch.setattr(writing, "PARALLEL_BYTES", 1 << 40)
    assert parallel == written()


def test_eight_packs_are_written_at_once_and_no_more(small_packs):
    everyone, now, most = threading.Barrier(parallel_packs.PACKS_AT_ONCE, timeout=20), set(), []

    class Waiting(MemoryTier):
        def create(self, path, parts):
            if path.startswith(paths.PACKS):
                now.add(path)
                most.append(len(now))
                if len(most) <= everyone.parties:
                    everyone.wait()
                now.remove(path)
            return super().create(path, parts)

    start(tier := Waiting()).save(1, logical=pieces())
    assert max(most) == 8
    assert_whole_and_tidy(tier, pieces())


def test_I11_pieces_that_are_made_on_demand_wait_for_the_storage(small_packs, monkeypatch):
    monkeypatch.setattr(parallel_packs, "_LEAST_HELD_BYTES", 2 * SIZE)
    made, ahead = [], []

    class Counting(MemoryTier):
        def create(self, path, parts):
            return super().create(
                path,
                [
                    one
                    for one in parts
                    if len(one) != SIZE or not ahead.append(len(made) - len(ahead))
                ],
            )

    late = [
        LatePart(one.piece, SIZE, lambda one=one: made.append(0) or one.data)
        for one in pieces(num=60)
    ]
    start(Counting()).save(1, logical=late)
    assert len(ahead) == 60 and max(ahead) <= 2 + 3 + 1 + parallel_packs.PACKS_AT_ONCE, (
        "waiting, being hashed, read, and being written"
    )


@pytest.mark.parametrize("is_parallel", [True, False])
@pytest.mark.parametrize("kind", ["transient", "short", "applied"])
def test_I9_failed_packs_are_written_again_and_the_others_only_once(
    small_packs, monkeypatch, kind, is_parallel
):
    monkeypatch.setattr(writing, "PARALLEL_BYTES", 0 if is_parallel else 1 << 40)
    tier = FaultTier(
        MemoryTier(), [Fault("create", kind, "packs/*", skip=skip) for skip in (1, 4, 7, 10)]
    )
    start(tier).save(1, logical=pieces())
    assert len(tier.struck) == 4
    assert_whole_and_tidy(tier, pieces())
    assert sum(tier.sizes(paths.PACKS).values()) < 1.15 * 24 * SIZE


@pytest.mark.parametrize(("kind", "error"), [("transient", Transient), ("permanent", Permanent)])
def test_I9_a_share_that_cannot_be_written_leaves_nothing(small_packs, kind, error):
    tier = FaultTier(MemoryTier())
    trainer = start(tier)
    trainer.save(1, logical=pieces())
    tier.add(Fault("create", kind, "packs/*", skip=3, count=1000))
    with pytest.raises(error, match="planned"):
        trainer.save(2, logical=pieces(2))
    assert not [
        thread for thread in threading.enumerate() if thread.name in ("pack writer", "side by side")
    ]
    assert_whole_and_tidy(tier, pieces())


def test_I3_a_piece_that_fails_its_check_discards_the_open_packs(small_packs, tmp_path):
    def corrupt():
        raise Damaged("memory slot", "does not match its checksum")

    *parts, last = pieces()
    with pytest.raises(Damaged, match="checksum"):
        start(DiskTier(str(tmp_path))).save(
            1, logical=[*parts, Part(last.piece, last.data, corrupt)]
        )
    assert [path for path in (tmp_path / paths.PACKS).rglob("*") if path.is_file()] == []


@pytest.mark.long
@pytest.mark.parametrize("nth", [1, 5, 12])
@pytest.mark.parametrize("place", ["part", "before_fsync", "before_link", "after_link"])
def test_I1_a_kill_between_parallel_packs_leaves_the_last_checkpoint(
    small_packs, tmp_path, place, nth
):
    tier = DiskTier(str(tmp_path))

    def act(say):
        trainer, passes = start(tier, nonces=SystemNonces()), iter(range(1, 10**6))
        trainer.save(1, logical=pieces())
        arm(f"store.create.{place}", lambda: next(passes) == nth and suicide())
        trainer.save(2, logical=pieces(2))

    assert os.WIFSIGNALED(in_child(act)[1])
    assert steps(tier) == [1]
    start(tier, nonces=SystemNonces()).collect()
    assert_whole_and_tidy(tier, pieces())
    assert not tier.temporaries()


def test_each_node_has_a_folder_and_what_it_left_is_collected():
    tier, parts = MemoryTier(), [tensor("/w", np.arange(60.0).reshape(6, 10))]
    cluster = Cluster.start(tier, 3)
    cluster.save(1, spread(parts, 1, (3,), 3))
    assert len(tier.folders(paths.PACKS)) == 3
    cluster.write(2, spread(parts, 2, (3,), 3))
    Cluster.start(tier, 3).collect(1)
    assert len(tier.list(paths.PACKS)) == 3 and Repository.open(tier).verify().ok


@pytest.mark.parametrize(("rows", "again_mib"), [(3072, 0), (3100, 2)])
def test_shards_are_hashed_once_and_not_joined(monkeypatch, rows, again_mib):
    """Two nodes of three ranks.

    With 3,100 rows, only the leaves around their boundary are hashed again.
    """
    parts = [tensor("/w", np.random.default_rng(0).random((rows, 1024), np.float32))]
    states, hashed, joined = spread(parts, 1, (6,), 2, 3), [], []
    first, second, join = layout.leaf_digest, ownership.leaf_digests, node_state.join
    monkeypatch.setattr(layout, "leaf_digest", lambda data: hashed.append(len(data)) or first(data))
    for module in (ownership, leaves):
        monkeypatch.setattr(
            module,
            "leaf_digests",
            lambda blocks: second(hashed.append(len(one)) or one for one in blocks),
        )
    monkeypatch.setattr(
        node_state, "join", lambda box, *rest: joined.append(4 * box.volume) or join(box, *rest)
    )
    commit = Cluster.start(tier := MemoryTier(), 6).save(1, states)
    assert sum(hashed) <= parts[0].size_bytes + again_mib * LEAF_BYTES
    assert sum(joined) <= min(again_mib, 1) * LEAF_BYTES
    assert commit.state_root == state_root((one.piece, digest(one.data)) for one in parts)
    assert contents(tier, commit) == bytes_of(parts)


def test_a_sharded_half_precision_copy_is_still_derived():
    master = np.random.default_rng(0).random((3100, 1024), np.float32)
    parts = [tensor("/master", master), tensor("/half", master.astype("<f2"))]
    commit = Cluster.start(tier := MemoryTier(), 2).save(1, spread(parts, 1, (2,), 2))
    assert sum(tier.sizes(paths.PACKS).values()) < 1.01 * master.nbytes
    assert contents(tier, commit) == bytes_of(parts)


@pytest.mark.matrix(quick=3)
@pytest.mark.parametrize("seed", range(30))
def test_any_split_by_rows_has_the_root_of_the_whole_tensor(seed):
    dice = random.Random(seed)
    columns, num_nodes, per_node = (
        dice.choice([1, 96, 1000, 1024, 300_000]),
        dice.randint(2, 5),
        dice.randint(1, 3),
    )
    shape, dtype = (dice.randint(1, 5 * LEAF_BYTES // columns), columns), dice.choice(["u1", "<u2"])
    parts = [tensor("/w", np.random.default_rng(seed).integers(0, 255, shape, dtype))]
    states = spread(parts, 1, (dice.randint(2, num_nodes * per_node),), num_nodes, per_node)
    commit = Cluster.start(tier := MemoryTier(), num_nodes * per_node).save(
        1, states, peers=bool(seed % 2)
    )
    assert commit.state_root == state_root((one.piece, digest(one.data)) for one in parts)
    assert contents(tier, commit) == bytes_of(parts)
