"""Checkpoints that several nodes write: one root on every mesh, no process reads everything, and
all maintenance works on them.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import unbroken
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_run import WRITER, StillClock, objects_of, rank_state
from tests.rigs.writing_nodes import (
    Cluster,
    bytes_of,
    contents,
    golden_state,
    shard,
    spread,
    tensor,
)
from unbroken.checkpoint.node_state import NodeState
from unbroken.core.codec.digest import digest, state_root
from unbroken.core.errors import CheckFailed, Damaged, Fenced, SaveFailed, Transient
from unbroken.core.journal.records import CheckpointIndex, LogEntry, Piece, ShardRef
from unbroken.core.tensors.boxes import Box
from unbroken.store import paths
from unbroken.store.copies.copying import CheckpointCopier
from unbroken.store.copies.repair import repair
from unbroken.store.logs.log import RECENT_GENERATIONS, Log
from unbroken.store.packs.deltas import FullEvery
from unbroken.store.packs.manifests import check_cut, check_manifest
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Part, Repository
from unbroken.store.tiers.disk import DiskTier

MESHES = {
    "one node": ((2, 2), 1, 4),
    "replicas": ((), 3, 2),
    "rows": ((6,), 3, 2),
    "columns": ((1, 3), 3, 1),
    "rows and columns across nodes": ((3, 2), 2, 3),
    "replica groups across nodes": ((4,), 4, 3),
    "third dimension": ((1, 1, 5), 5, 1),
}


class Watched(MemoryTier):
    """Records which nodes' manifests are read."""

    def __init__(self) -> None:
        super().__init__()
        self.nodes: set[int] = set()

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        self.nodes |= {paths.manifest_node(path)} - {-1}
        return super().read(path, offset, length)


def noise(seed: int, *shape: int) -> np.ndarray:
    return np.random.default_rng(seed).random(shape, np.float32)


def training(step: int) -> list[Part]:
    weight = noise(0, 300, 400) + np.float32(1e-5 * step) * noise(1, 300, 400)
    return [
        tensor("/model/weight", weight),
        tensor("/model/half", weight.astype("<f2")),
        tensor("/model/frozen", noise(2, 300, 200)),
        tensor(
            "/optimizer/state/weight/exp_avg_sq",
            noise(step + 2, 300, 400) ** 8 + np.float32(1e-20),
            "optimizer_state",
        ),
        Part(Piece(pointer="/optimizer/groups/0/params", dtype="py:list"), memoryview(b"0")),
        Part(
            Piece(pointer="/optimizer/groups/0/lr", dtype="py:float"),
            memoryview(struct.pack("<d", 0.5)),
        ),
    ]


def root_of(parts: list[Part]) -> str:
    return state_root((part.piece, digest(part.data)) for part in parts)


def history(folder: Path, **options: Any) -> Cluster:
    cluster = Cluster.start(DiskTier(str(folder)), 3)
    for step in (1, 2, 3):
        cluster.save(step, spread(training(step), step, (3,), 3), **options)
    return cluster


@pytest.mark.matrix(quick=8)
@pytest.mark.parametrize(
    "options", [{}, {"peers": False}, {"tiled": True}], ids=["peers", "storage", "tiled"]
)
@pytest.mark.parametrize("name", MESHES)
def test_every_mesh_stores_each_byte_once_under_the_root_of_the_unsharded_state(
    name: str, options: dict[str, bool]
) -> None:
    mesh, num_nodes, per_node = MESHES[name]
    parts = [
        *golden_state(1),
        tensor("/table", noise(0, 701, 1001)),
        tensor("/experts", noise(1, 2, 301, 1003)),
    ]
    cluster = Cluster.start(tier := MemoryTier(), num_nodes * per_node)
    commit = cluster.save(1, spread(parts, 1, mesh, num_nodes, per_node), **options)
    assert commit.state_root == root_of(parts)
    assert contents(tier, commit) == bytes_of(parts)
    assert sum(tier.sizes(paths.PACKS).values()) < 1.05 * sum(part.size_bytes for part in parts)
    assert cluster.repository.verify().bad == []
    wanted = [shard(part, 7, (5, 2)) for part in parts if part.piece.shape]
    found = StoredState(tier, commit).read_boxes(
        {p.piece.pointer: Box(p.piece.offsets, p.piece.shape) for p in wanted}
    )
    assert {stored.piece.pointer: bytes(data) for stored, data in found} == bytes_of(wanted)


def test_only_boundary_leaves_move_and_nobody_reads_foreign_manifests() -> None:
    cluster = Cluster.start(tier := Watched(), 4)
    parts = [tensor("/w", noise(0, 4 * 600, 1024))]
    for step in (1, 2):
        cluster.fetched_bytes = 0
        commit = cluster.save(step, spread(parts, step, (4,), 4))
        cluster.collect(1)
    assert cluster.fetched_bytes == sum(-(node * 600 * 4096) % 2**20 for node in (1, 2, 3))
    assert tier.nodes == {4}, "only the index"
    state = StoredState(tier, commit)
    assert len(list(state.read_boxes({"/w": Box((1200, 0), (600, 1024))}))) == 1
    assert [bytes(data) for _, data in state.read_rank(2)] == [bytes(rank_state(2, 2)[0].data)]
    assert tier.nodes == {2, 4}


def test_replicas_share_the_writing_and_keep_half_copies_with_their_masters() -> None:
    masters = [noise(i, 200, 200) for i in range(6)]
    parts = [
        tensor(f"/optimizer/w{i}/master", one, "optimizer_state") for i, one in enumerate(masters)
    ]
    parts += [tensor(f"/model/w{i}", masters[i].astype("<f2")) for i in (1, 2, 3)]
    _, receipts = Cluster.start(MemoryTier(), 3).write(1, spread(parts, 1, (), 3))
    assert [sum(receipt.packs.values()) // 80_000 for receipt in receipts] == [4, 4, 4]


def test_pipeline_stages_make_up_one_state() -> None:
    parts = golden_state(1)
    states = [NodeState([parts[node], parts[3]], {node: ()}) for node in range(3)]
    assert Cluster.start(MemoryTier(), 3).save(1, states).state_root == root_of(parts)


@pytest.mark.parametrize("num_nodes", [1, 2])
def test_missing_shards_are_refused(num_nodes: int) -> None:
    with pytest.raises(CheckFailed, match="shards do not make up /model/w"):
        Cluster.start(MemoryTier(), num_nodes).write(1, spread(golden_state(1), 1, (3,), num_nodes))


def test_I5_receipts_that_are_no_cut_commit_nothing_and_their_files_are_collected() -> None:
    cluster = Cluster.start(tier := MemoryTier(), 3)
    (_, old), (ticket, new) = (
        cluster.write(step, spread(golden_state(step), step, (3,), 3)) for step in (1, 2)
    )
    for receipts in (new[:2], new[::-1], [new[0], *old[1:]]):
        with pytest.raises(SaveFailed):
            cluster.committer.commit(ticket, receipts, cluster.journal)
    commit = cluster.save(3, spread(golden_state(3), 3, (3,), 3))
    cluster.collect(9)
    assert {*tier.list(paths.MANIFESTS), *tier.list(paths.PACKS)} == objects_of(
        cluster.repository, [commit]
    )


def test_I6_an_older_generation_cannot_commit() -> None:
    cluster = Cluster.start(tier := MemoryTier(), 3)
    written = cluster.write(1, spread(golden_state(1), 1, (3,), 3))
    Cluster.start(tier, 1)
    with pytest.raises(Fenced):
        cluster.committer.commit(*written, cluster.journal)


def test_I1_a_delta_on_a_lost_pack_is_refused_and_the_retry_succeeds() -> None:
    cluster, deltas = Cluster.start(tier := MemoryTier(), 3), FullEvery(100)
    first = cluster.save(1, spread(training(1), 1, (3,), 3), full_every=deltas)
    tier.delete(cluster.repository.manifests(first)[1].chunks[0].pack)
    states = spread(training(2), 2, (3,), 3)
    with pytest.raises(Transient, match="which is gone"):
        cluster.save(2, states, full_every=deltas)
    assert contents(tier, cluster.save(2, states, full_every=deltas)) == bytes_of(training(2))


def test_I3_a_wrong_tensor_digest_is_found() -> None:
    cluster = Cluster.start(tier := MemoryTier(), 3)
    ticket, (first, *others) = cluster.write(1, spread(golden_state(1), 1, (3,), 3))
    wrong = replace(
        first, leaves=tuple((number, leaf, bytes(32)) for number, leaf, _ in first.leaves)
    )
    commit = cluster.committer.commit(ticket, [wrong, *others], cluster.journal)
    assert [path for path, _ in cluster.repository.verify().bad] == [commit.manifests[-1].path]
    with pytest.raises(Damaged, match="does not match its digest"):
        contents(tier, commit)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda i: {"ranks": ((0,), (1,), (1,))}, "does not assign"),
        (lambda i: {"ranks": i.ranks[::-1]}, "does not match its manifests"),
        (lambda i: {"packs": {}}, "does not match its manifests"),
        (lambda i: {"packs": {"../x": 1}}, "not a pack"),
        (lambda i: {"pieces": i.pieces * 2}, "twice"),
        (lambda i: {"pieces": i.pieces[1:]}, "does not match its manifests"),
        (lambda i: {"pieces": (replace(i.pieces[0], size_bytes=1 << 50),)}, "size"),
        (lambda i: {"layouts": ()}, "no valid layout"),
        (lambda i: {"layouts": tuple(layout[:1] for layout in i.layouts)}, "missing"),
        (lambda i: {"layouts": ((ShardRef((0,), (2,), 9),),)}, "does not exist"),
    ],
)
def test_I3_an_inconsistent_index_is_damage(
    change: Callable[[CheckpointIndex], dict[str, Any]], reason: str
) -> None:
    cluster = Cluster.start(MemoryTier(), 3)
    *others, last = cluster.repository.manifests(
        cluster.save(1, spread(golden_state(1), 1, (3,), 3))
    )
    last = replace(last, index=replace(last.index, **change(last.index)))
    with pytest.raises(Damaged, match=reason):
        check_manifest(last, "index")
        check_cut([*others, last])


@pytest.mark.parametrize("tiled", [False, True])
def test_deltas_survive_retention_and_compaction(tmp_path: Path, tiled: bool) -> None:
    cluster = history(tmp_path, full_every=FullEvery(100), tiled=tiled)
    archive = unbroken.open(tmp_path)
    assert [one.kind for one in archive.steps()] == ["full", "incremental", "incremental"]
    cluster.collect(1)
    assert archive.compact().freed_bytes > 480_000
    (commit,) = Repository.open(cluster.repository.tier).visible()
    assert (commit.state_root, contents(cluster.repository.tier, commit)) == (
        root_of(training(3)),
        bytes_of(training(3)),
    )
    assert archive.verify().bad == []


def test_a_branch_changes_a_setting_outlives_its_base_and_continues_on_another_mesh(
    tmp_path: Path,
) -> None:
    main = history(tmp_path)
    *same, rate = training(1)
    changed = [*same, Part(rate.piece, memoryview(struct.pack("<d", 0.25)))]
    assert unbroken.open(tmp_path).branch(1, "slow", {"lr": 0.25}).root == root_of(changed)
    main.collect(1)
    branch = Cluster.start(main.repository.tier, 2, "slow")
    assert contents(main.repository.tier, branch.repository.visible()[0]) == bytes_of(changed)
    edited = np.frombuffer(training(3)[0].data, np.float32).reshape(300, 400).copy()
    edited[250, 399] += 1
    branch.save(3, spread([tensor("/model/weight", edited), *training(3)[1:]], 3, (1, 2), 2))
    found = unbroken.open(tmp_path).diff(unbroken.open(tmp_path, "slow")).differences
    assert [(one.name, one.num_differing, one.first) for one in found if one.counts] == [
        ("/model/weight", 1, [250, 399])
    ]
    assert unbroken.open(tmp_path).verify("slow").bad == []


def test_quantised_shards_stay_within_the_recorded_error(tmp_path: Path) -> None:
    tier, archive = history(tmp_path).repository.tier, unbroken.open(tmp_path)
    assert archive.quantise(keep_exact=1).freed_bytes + archive.compact().freed_bytes > 480_000
    commit = Repository.open(tier).visible(lossy=True)[1]
    found, exact = contents(tier, commit), bytes_of(training(2))
    for pointer, deviation in (
        ("/model/weight", commit.loss.weights),
        ("/optimizer/state/weight/exp_avg_sq", commit.loss.moments),
    ):
        now, before = (np.frombuffer(state[pointer], np.float32) for state in (found, exact))
        assert (
            0 < np.abs(now - before).max() <= 1.001 * deviation.largest * before.max()
            and now.min() > 0
        )
    assert commit.state_root == root_of(
        [Part(part.piece, memoryview(found[part.piece.pointer])) for part in training(2)]
    )
    assert archive.verify().bad == []


def test_log_entries_do_not_grow_with_the_number_of_restarts() -> None:
    tier = MemoryTier()
    for _ in range(40):
        Cluster.start(tier, 1)
    tier.delete(paths.log_entry("main", 20))
    log, lines = Log.open(tier), list[LogEntry]()
    log.audit(lines.append)
    assert max(len(line.lineage) for line in lines) == RECENT_GENERATIONS
    assert [generation.number for generation in log.state.generations] == list(range(40))


def test_a_copy_repairs_the_index_a_manifest_and_a_pack(tmp_path: Path) -> None:
    repository, copy = history(tmp_path, full_every=FullEvery(100)).repository, MemoryTier()
    tier, commit = repository.tier, repository.visible()[-1]
    copier = CheckpointCopier(
        source=Log.open(tier), destination=Log.open(copy), writer=WRITER, clock=StillClock()
    )
    copier.copy_run_facts()
    copier.copy_checkpoint(commit)
    assert contents(copy, Repository.open(copy).visible()[0]) == bytes_of(training(3))
    lost = {
        commit.manifests[-1].path,
        commit.manifests[1].path,
        repository.manifests(commit)[2].chunks[-1].pack,
    }
    for path in lost:
        tier.delete(path)
    report = repair(tier, copy, "main", writer=WRITER, clock=StillClock())
    assert report.ok and {fault.path for fault in report.faults} == lost


def test_no_delta_is_based_on_a_pack_that_another_lineage_condemned() -> None:
    cluster, deltas = Cluster.start(tier := MemoryTier(), 3), FullEvery(100)
    first = cluster.save(1, spread(training(1), 1, (3,), 3), full_every=deltas)
    pack = cluster.repository.manifests(first)[1].chunks[0].pack
    Repository(tier, cluster.repository.facts, Log.open(tier, "other")).condemn(
        1, 0, [pack], "bad", writer=WRITER, clock=StillClock()
    )
    assert pack not in objects_of(
        cluster.repository, [cluster.save(2, spread(training(2), 2, (3,), 3), full_every=deltas)]
    )
