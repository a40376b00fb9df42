"""The reference jobs on meta tensors, and the bytes and kernels of one rank's snapshot.

The product's own code lays out the slot, chooses the frozen weights and queues the kernels.
"""

from __future__ import annotations

from functools import cache
from itertools import chain
from typing import NamedTuple

import torch

from bench.overhead.snapshot_counts import Counter
from unbroken.core.tensors.boxes import Box
from unbroken.core.tensors.ownership import shard_piece
from unbroken.snapshot.capture import row_sums
from unbroken.snapshot.capture.copying import Replicas, SlotLayout, is_frozen
from unbroken.snapshot.capture.frozen_checks import FrozenChecks
from unbroken.snapshot.capture.staging import BUFFER_BYTES
from unbroken.snapshot.slots import LARGE_BYTES
from unbroken.state.flatten import Item
from unbroken.training.snapshots.memory_plan import tensor_item

PER_NODE = 8
CAT_INPUTS = 64
"""CUDA's `cat` launches a kernel for each batch of so many strided tensors."""

Modules = list[list[torch.Tensor]]


class Job(NamedTuple):
    """A job with AdamW. `shards` ranks divide its state, and the others are replicas."""

    modules: Modules
    nodes: int
    shards: int
    step_s: float


class Counts(NamedTuple):
    """One rank's work for one memory snapshot, once the job is steady."""

    tensors: int
    copied_bytes: int
    copies: int
    fingerprinted_bytes: int
    kernels: int


def meta(*shape: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.empty(shape, dtype=dtype, device="meta", requires_grad=dtype is torch.float32)


def llama(layers, width, hidden, kv_width, vocabulary, dtype=torch.float32) -> Modules:
    """Return the parameters of each module. Those in half precision are frozen."""
    block = [(width, width), (kv_width, width), (hidden, width), (width,)] * 2 + [(width, hidden)]
    return [
        [meta(*shape, dtype=dtype) for shape in shapes]
        for shapes in [[(vocabulary, width)], *[block] * layers, [(width,), (vocabulary, width)]]
    ]


def reference_jobs() -> dict[str, Job]:
    """The two largest are simplified: each rank has an equal shard of one pipeline stage.

    The 30B mixture of experts has three weights for each expert, as under transformers 4.
    """
    sides = [(4096, 4096)] * 4 + [(4096, 11008)] * 3
    adapters = [meta(*shape) for one, other in sides * 32 for shape in [(16, one), (other, 16)]]
    frozen = llama(32, 4096, 11008, 4096, 32000, torch.bfloat16)
    dense = llama(32, 4096, 14336, 1024, 128256)
    experts = [[meta(2048, 7168) for _ in range(96)] for _ in range(4)]
    small_experts = [[meta(768, 2048) for _ in range(3 * 128)] for _ in range(48)]
    mixture = [*llama(48, 2048, 128, 512, 151936), *small_experts]
    return {
        "LoRA 7B, DDP, 1 node": Job([*frozen, adapters], nodes=1, shards=1, step_s=0.4),
        "8B, FSDP2, 1 node": Job(dense, nodes=1, shards=8, step_s=3.0),
        "8B, FSDP2, 4 nodes": Job(dense, nodes=4, shards=32, step_s=3.0),
        "30B, 19,000 weights, 4 nodes": Job(mixture, nodes=4, shards=32, step_s=10.0),
        "70B, 128 nodes": Job(llama(10, 8192, 28672, 1024, 16032), 128, shards=32, step_s=10.0),
        "1T, 12,500 nodes": Job(experts, nodes=12_500, shards=8, step_s=20.0),
    }


def state_of(modules: Modules, index: int = 0, shards: int = 1) -> list[Item]:
    """Return the weights and AdamW's state of the rank that has this shard."""
    items = []
    for number, weight in enumerate(chain.from_iterable(modules)):
        name = f"model.layers.{number}.self_attn.q_proj.weight"
        kind = "parameter" if weight.requires_grad else "frozen"
        items.append(tensor_item(f"/model/parameters/{name}", weight, kind))
        if weight.requires_grad:
            for key, value in {"exp_avg": weight, "exp_avg_sq": weight, "step": meta()}.items():
                items.append(
                    tensor_item(f"/optimizer/state/{name}/{key}", value, "optimizer_state")
                )
    return [_shard(one, index, shards) if shards > 1 and one.piece.shape else one for one in items]


def _shard(item: Item, index: int, shards: int) -> Item:
    box, local = _rows_of(item.piece.shape, index, shards)
    return Item(shard_piece(item.piece, box), local)


@cache
def _rows_of(shape: tuple[int, ...], index: int, count: int) -> tuple[Box, torch.Tensor]:
    rows = -(-shape[0] // count)
    start = min(shape[0], index * rows)
    box = Box((start, *[0] * len(shape[1:])), (min(rows, shape[0] - start), *shape[1:]))
    return box, meta(*box.shape)


def count(job: Job, *, trails: bool) -> Counts:
    """Count a snapshot that trails its step, or one that overlaps it without a step record."""
    node = tuple(range(PER_NODE))
    is_sharded = job.shards > 1
    replicas = Replicas(node, (0,) if is_sharded else node, are_shards_unique=is_sharded)
    # AdamW keeps its step counts on the host.
    items = [item for item in state_of(job.modules, 0, job.shards) if item.piece.shape]
    layout = SlotLayout(items, 0, job.nodes * PER_NODE, replicas)

    checks = FrozenChecks()
    checks.judge({item.piece: b"" for item in checks.due(items, layout)}, layout, early=False)
    checks.conclude(is_missing=False)
    frozen = {item.piece: item for item in checks.due(items, layout)}
    frozen |= {items[number].piece: items[number] for number in layout.frozen}

    changing = [item for item in items if not is_frozen(item)]
    copied = [item for item in changing if item.piece not in layout.others]
    large = [item for item in changing if item.nbytes >= LARGE_BYTES]
    num_cats = 0
    if trails:
        first = [item for item in large if item.piece not in layout.unique]
        readings = [first, [item for item in first if item.piece.kind == "parameter"]]
        spots = [
            one for one in large if one.piece in layout.unique and one.piece.kind == "parameter"
        ]
        num_cats = -(-len(spots) // CAT_INPUTS)
    else:
        readings = [large, *([item] for item in copied if item.nbytes >= LARGE_BYTES)]
    readings.append(list(frozen.values()))

    with Counter() as counter:
        for reading in filter(None, readings):
            torch.cat(list(row_sums.row_sums([item.data for item in reading])))
    return Counts(
        tensors=len(items),
        copied_bytes=sum(item.nbytes for item in copied),
        copies=sum(-(-item.nbytes // BUFFER_BYTES) for item in copied),
        fingerprinted_bytes=sum(item.nbytes for item in chain.from_iterable(readings)),
        kernels=counter.counts["kernels"] + num_cats,
    )
