"""The arithmetic and the refusals of the DeepSpeed adapter.

Real engines run in tests/e2e/deepspeed.
"""

import math
import random
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from unbroken.checkpoint.importing.deferred import DeferredTensor
from unbroken.checkpoint.importing.into_deepspeed import _elements
from unbroken.core.errors import Refused
from unbroken.core.tensors.boxes import Box, misfit, whole
from unbroken.state import zero3
from unbroken.state.deepspeed import partitions
from unbroken.state.deepspeed.engine import DeepSpeedView
from unbroken.state.parts import Parts
from unbroken.training.own_loops.deepspeed_engines import adopt_engines
from unbroken.training.snapshots.memory_plan import future_moments


class DeepSpeedEngine(nn.Module):
    """What the adapter reads of an engine without ZeRO."""

    def __init__(self, **changed):
        super().__init__()
        self.module = nn.Linear(2, 2)
        self.optimizer = torch.optim.SGD(self.module.parameters(), lr=0.1)
        self.lr_scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 2)
        self.pipeline_parallelism, self.mp_world_size = False, 1
        self.zero_offload_optimizer = self.zero_offload_param = lambda: None
        self.zero_optimization_stage = lambda: 0
        vars(self).update(changed)


@pytest.mark.parametrize("seed", range(20))
def test_the_segments_of_all_ranks_tile_each_parameter_and_find_its_values(seed):
    chance = random.Random(seed)
    members = [nn.Parameter(torch.rand(chance.randint(1, 12))) for _ in range(chance.randint(1, 6))]
    num_ranks, values = chance.randint(1, 7), torch.cat([one.detach() for one in members])
    share = math.ceil(len(values) / num_ranks)
    flat = torch.cat([values, torch.zeros(share * num_ranks - len(values))])
    ranks = [
        partitions._cut(members, partitions._packed(members), rank * share, share)
        for rank in range(num_ranks)
    ]
    for number, member in enumerate(members):
        assert not misfit(whole(member.shape), [segments[number].box for segments in ranks])
        assert torch.equal(
            torch.cat(
                [
                    segments[number].of(part)
                    for segments, part in zip(ranks, flat.split(share), strict=True)
                ]
            ),
            member,
        )


def test_a_shard_of_zero_3_is_a_view_without_padding_that_follows_an_offload(monkeypatch):
    monkeypatch.setattr(torch.distributed, "get_rank", lambda _: 2)
    parameter, partition = nn.Parameter(torch.empty(0)), torch.tensor([7.0, 0.0, 0.0])
    partition.ds_numel = 3
    vars(parameter).update(ds_tensor=partition, ds_numel=7, ds_process_group=None)
    shard = zero3.shard_of(parameter)
    assert zero3.box_of(parameter) == Box((6,), (1,))
    assert shard is zero3.shard_of(parameter) and zero3.parameter_of(shard) is parameter
    partition.data = torch.tensor([8.0, 0.0, 0.0])
    assert zero3.shard_of(parameter).tolist() == [8.0]


@pytest.mark.parametrize("shape", [(), (12,), (4, 3), (2, 3, 2)])
def test_a_range_of_a_flattened_source_reads_only_its_rows(shape):
    values, reads = torch.arange(math.prod(shape)).float(), []

    def read(box):
        reads.append(box.volume)
        return values[box.slices(whole(values.shape))]

    shaped = DeferredTensor(values.shape, values.dtype, read).view(shape)
    for start in range(len(values)):
        for end in range(start, len(values) + 1):
            reads.clear()
            assert torch.equal(_elements(shaped, Box((start,), (end - start,))), values[start:end])
            assert sum(reads) < end - start + 2 * math.prod(shape[1:])


def test_an_engine_brings_its_optimizer_and_scheduler_once():
    engine = DeepSpeedEngine()
    alone = Parts({"": engine}, {})
    adopt_engines(alone)
    assert (alone.models, alone.optimizers, alone.schedulers) == (
        {"": engine.module},
        {"": engine.optimizer},
        {"": engine.lr_scheduler},
    )

    scheduler = SimpleNamespace(scheduler=engine.lr_scheduler)
    wrapped = Parts(
        {"": engine.module}, {"main": SimpleNamespace(optimizer=engine.optimizer)}, {"": scheduler}
    )
    adopt_engines(wrapped, [engine])
    assert (wrapped.optimizers, wrapped.schedulers, list(wrapped.extras)) == (
        {"main": engine.optimizer},
        {"": scheduler},
        ["deepspeed"],
    )


def test_the_memory_plan_expects_moments_for_the_partitions_of_zero_3():
    # Stage 3 leaves the groups empty between steps.
    optimizer = torch.optim.AdamW([{"params": []}, {"params": []}])
    held = [
        partitions.Partition(torch.zeros(size), group, [])
        for size, group in [(5, 0), (7, 0), (11, 1)]
    ]
    engine = DeepSpeedView.__new__(DeepSpeedView)
    engine.optimizer, engine.partitions = optimizer, held
    future = future_moments([optimizer], [engine])
    assert sum(item.nbytes for item in future) == 2 * 4 * 23
    assert all(item.piece.offsets for item in future), "the other ranks of a node do not share them"


@pytest.mark.parametrize("mark", ["ds_tensor", "_hp_mapping"])
def test_the_bare_model_of_an_engine_is_an_error(mark):
    engine = DeepSpeedEngine()
    setattr(engine.module.weight, mark, torch.zeros(2))
    with pytest.raises(TypeError, match="pass the engine"):
        adopt_engines(Parts({"": engine.module}, {"": engine.optimizer}))


def test_another_optimizer_than_the_engines_is_an_error():
    engine = DeepSpeedEngine()
    with pytest.raises(ValueError, match="leave it out"):
        adopt_engines(Parts({"": engine}, {"": torch.optim.SGD(engine.parameters(), lr=0.1)}))


@pytest.mark.parametrize(
    ("changed", "named"),
    [
        ({"zero_offload_param": lambda: SimpleNamespace(device="nvme")}, "NVMe offload"),
        ({"pipeline_parallelism": True}, "pipeline parallelism"),
        ({"mp_world_size": 2}, "tensor parallelism"),
        ({"optimizer": type("ZenFlowZeroOptimizer", (), {})()}, "ZenFlowZeroOptimizer"),
        ({"optimizer": type("DeepSpeedZeroOptimizer", (), {})()}, "another layout"),
    ],
)
def test_state_that_cannot_be_described_is_refused_by_name(changed, named):
    with pytest.raises(Refused, match=named):
        adopt_engines(Parts({"": DeepSpeedEngine(**changed)}, {}))


def test_a_restore_needs_no_private_method_to_link_the_moments():
    engine = DeepSpeedEngine()
    view = DeepSpeedView(engine)
    view._wrapper = SimpleNamespace(_hp_optimizer_states_linked=True)
    engine.optimizer.state[engine.module.weight] = {"momentum_buffer": torch.ones(2, 2)}
    view._link_moments(engine.optimizer)
    assert not view._wrapper._hp_optimizer_states_linked, "the next update links them"
