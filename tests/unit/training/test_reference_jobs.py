"""Plan three real jobs on meta tensors with the code that runs them, and bound the bytes per
device, per host and at the coordinator.
"""

from collections import Counter
from dataclasses import dataclass
from functools import cache, cached_property

import msgspec
import pytest
import torch

from bench.overhead.reference_jobs.counts import llama, meta, state_of
from unbroken.agent.peer_copy import pair_up, unreplicated
from unbroken.agent.peer_messages import Report, Task, Write
from unbroken.checkpoint.placement import holdings_of, place
from unbroken.checkpoint.protocol import Receipt, Ticket
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.journal.records import Generation, ManifestRef, Piece, StoredPiece
from unbroken.core.limits import LEAF_BYTES, MAX_MESSAGE_BYTES, PACK_BYTES
from unbroken.core.order.schedule import Schedule, stages_of
from unbroken.core.protocol.messages import Begin, SnapshotPart
from unbroken.core.tensors.boxes import Box
from unbroken.core.tensors.ownership import DIGEST_BYTES, Layout, ShardMap, Tiling, shard_key
from unbroken.snapshot.capture.copying import Replicas, layout_of
from unbroken.snapshot.memory_source import Entry
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.store import paths
from unbroken.training.run_loop.step.bucket import gradient_buffer_bytes
from unbroken.training.run_loop.step.sharded import added_device_bytes
from unbroken.training.snapshots.memory_plan import (
    plan_memory,
    rank_memory,
    remote_replicas,
    tensor_item,
)

MB, GB, PER_NODE = 10**6, 10**9, 8
DIGEST = "0" * 64


@dataclass
class Job:
    """A job with AdamW and two units per rank.

    The `_gb` fields are the expected sizes, and an upper bound for the device.
    """

    modules: list
    nodes: int
    shards: int
    state_gb: float
    device_gb: float
    host_gb: float
    peer_gb: float

    @cached_property
    def state(self):
        return state_of(self.modules)

    def items(self, rank):
        return state_of(self.modules, rank % self.shards, self.shards)

    @cached_property
    def replica(self):
        """The items of each node of one replica."""
        return [
            [item for rank in range(first, first + PER_NODE) for item in self.items(rank)]
            for first in range(0, self.shards, PER_NODE)
        ]

    def per_node(self, describe):
        return [describe(item.piece for item in items) for items in self.replica] * (
            self.nodes // len(self.replica)
        )

    @cached_property
    def parts(self):
        ranks = [tuple(range(node * PER_NODE, (node + 1) * PER_NODE)) for node in range(self.nodes)]
        return tuple(
            SnapshotPart(
                ranks=of, domain=f"node-{of[0]}.cluster.example", host="192.0.2.100", port=50000
            )
            for of in ranks
        )

    @cached_property
    def shard_map(self):
        return ShardMap(dict(enumerate(self.per_node(Layout.of))))


JOBS = {
    "7B with LoRA on 8 devices": lambda: Job(
        [
            *llama(32, 4096, 11008, 4096, 32000, torch.bfloat16),
            [meta(*shape) for shape in [(16, 4096), (4096, 16)] * 4 * 32],
        ],
        nodes=1,
        shards=1,
        state_gb=13.7,
        device_gb=0.4,
        host_gb=13.9,
        peer_gb=0,
    ),
    "8B with FSDP2 on 4 nodes": lambda: Job(
        llama(32, 4096, 14336, 1024, 128256),
        nodes=4,
        shards=32,
        state_gb=96.4,
        device_gb=6,
        host_gb=48.6,
        peer_gb=24.1,
    ),
    "70B with HSDP on 128 nodes": lambda: Job(
        llama(80, 8192, 28672, 1024, 128256),
        nodes=128,
        shards=64,
        state_gb=847,
        device_gb=11,
        host_gb=213,
        peer_gb=0,
    ),
}


@pytest.fixture(scope="module", params=JOBS)
def job(request):
    return JOBS[request.param]()


def size(message):
    return len(msgspec.msgpack.encode(message))


@pytest.mark.matrix(quick=1)
def test_memory_per_device_and_per_host(job):
    world_size = job.nodes * PER_NODE
    if job.shards > 1:
        gradients = added_device_bytes(
            job.modules, Schedule(2 * world_size, world_size, job.shards, PER_NODE)
        )
    else:
        gradients = gradient_buffer_bytes(
            [p for module in job.modules for p in module], 2 * world_size, world_size
        )
    items = {rank: job.items(rank) for rank in range(PER_NODE)}
    layouts = {rank: layout_of(of_rank) for rank, of_rank in items.items()}
    ranks = [
        rank_memory(
            items[rank],
            [],
            rank=rank,
            replicas=Replicas.among(rank, layouts),
            gradient_bytes=gradients,
        )
        for rank in items
    ]
    plan = plan_memory(ranks, 1000 * GB)
    entries = [Entry(0, item.piece, item.nbytes, b"", b"") for item in job.replica[0]]
    target = next(node for node, source in pair_up(job.parts).items() if source == 0)
    copied = sum(
        entry.size_bytes for entry in unreplicated(entries, job.shard_map, job.parts, 0, target)
    )
    print(
        f"device {plan.device_bytes / GB:.2f} GB, host {plan.host_bytes / GB:.1f} GB, peer copy "
        f"{copied / GB:.1f} GB"
    )
    assert sum(item.nbytes for item in job.state) / GB == pytest.approx(job.state_gb, rel=0.01)
    assert (plan.host_bytes / GB, copied / GB) == pytest.approx(
        (job.host_gb, job.peer_gb), rel=0.01
    )
    # Its next replica, if any.
    first = {
        rank: layout_of(job.items(rank))
        for rank in ({job.shards % world_size} if job.nodes > 1 else ())
    }
    remote = remote_replicas(
        0,
        [(layouts | first).get(rank, (layouts[0][0], "")) for rank in range(world_size)],
        range(PER_NODE),
    )
    planned = rank_memory(
        items[0], [], rank=0, replicas=Replicas.among(0, layouts), gradient_bytes=0, remote=remote
    ).copy_bytes
    assert job.nodes == 1 or PER_NODE * planned == pytest.approx(2 * copied, rel=0.01)
    assert plan.device_bytes <= job.device_gb * GB and plan.disk_bytes == 0


@pytest.mark.matrix(quick=1)
def test_each_node_writes_its_share_and_the_coordinator_gets_no_tensors(job):
    holdings = job.per_node(holdings_of)
    placement = place(holdings)
    written, pieces, leaves = Counter(), [[] for _ in job.parts], [[] for _ in job.parts]
    tiling_of = cache(
        lambda shape, dtype, at: Tiling.stored(
            Piece(pointer="", dtype=dtype, shape=shape), placement.layouts[at]
        )
    )
    for number, (piece, layout) in enumerate(placement.pieces):
        shards, item = placement.layouts[layout], ITEM_BYTES[piece.dtype]
        for shard in shards:
            written[shard.node] += Box(shard.offsets, shard.shape).volume * item
        if len(shards) == 1:
            pieces[shards[0].node].append(
                StoredPiece(piece=piece, size_bytes=GB, digest=DIGEST, extents=())
            )
        for node in {shard.node for shard in shards} if len(shards) > 1 else ():
            for span in tiling_of(piece.shape, piece.dtype, layout).spans(piece.pointer, node):
                leaves[node].append(
                    (
                        number,
                        span.start // LEAF_BYTES,
                        bytes(-(-len(span) // LEAF_BYTES) * DIGEST_BYTES),
                    )
                )
    state_bytes = sum(item.nbytes for item in job.state)
    assert (
        written.total() == state_bytes and max(written.values()) <= 1.02 * state_bytes / job.nodes
    )

    def receipt(node):  # the planned entries, with placeholders for the digests
        return Receipt(
            manifest=ManifestRef(
                path=paths.manifest(10**6, 1, "0" * 32, node), digest=DIGEST, size_bytes=MB
            ),
            ranks=job.parts[node].ranks,
            rank_roots=(DIGEST,) * PER_NODE,
            state_root=DIGEST,
            size_bytes=written[node],
            has_deltas=False,
            packs={
                paths.pack(f"{number:032x}"): PACK_BYTES
                for number in range(written[node] // PACK_BYTES + 1)
            },
            pieces=tuple(pieces[node]),
            leaves=tuple(leaves[node]),
        )

    fingerprints = job.shard_map.fingerprints(
        {shard_key(item.piece): DIGEST for item in job.replica[0]}
    )
    received = [
        size(Report(holdings=holdings[node], fingerprints=fingerprints, receipt=receipt(node)))
        for node in range(job.nodes)
    ]
    world_size = job.nodes * PER_NODE
    generation = Generation(number=1, parent=0, base_step=0, nonce="0" * 32, world_size=world_size)
    options = {"milestone": False, "encoding": None, "tiled": False}
    ticket = Ticket(
        log_head=1, generation=generation, step=10**6, placement=placement.encode(), **options
    )
    sent = size(Task(Write(ticket, False), SnapshotId(10**6, 1, False, world_size), job.parts, 0))
    begin = Begin(
        world_size=world_size,
        resume="auto",
        followers=tuple(f"{part.ranks[0]:032x}" for part in job.parts),
    )
    print(
        f"share {max(written.values()) / GB:.1f} GB, task {sent} B, receipts: at most "
        f"{max(received)} B, {sum(received)} B in all"
    )
    assert max(received) <= MB and sum(received) <= state_bytes / 20_000
    assert max(sent, len(msgspec.json.encode(begin))) <= MAX_MESSAGE_BYTES / 2


def attached_device_bytes(items, world_size):
    found = rank_memory(
        items, [], rank=0, replicas=Replicas((0,), (0,)), gradient_bytes=0
    ).device_bytes
    groups = [stage.size for stage in stages_of(world_size)]
    print(
        f"state {sum(item.nbytes for item in items) / GB:.1f} GB, tensors {found / MB:.1f} MB, "
        f"Gloo groups of {groups}"
    )
    return found


@pytest.mark.matrix(quick=1)
def test_attaching_takes_at_most_64_mb_of_tensors_on_a_device(job):
    assert attached_device_bytes(job.items(0), job.nodes * PER_NODE) <= 64 * MB


def test_attaching_takes_at_most_64_mb_beside_a_share_of_25_gb():
    items = [
        tensor_item(f"/model/parameters/{number}", meta(6_250_000), "parameter")
        for number in range(1000)
    ]
    assert attached_device_bytes(items, 100_000) <= 64 * MB
