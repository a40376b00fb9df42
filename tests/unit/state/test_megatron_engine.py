"""Megatron's blocks, on stand-ins for its objects.

`tests/stacks/megatron_kills.py` runs the real ones.
"""

from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from unbroken.core.errors import LayoutMismatch, Refused
from unbroken.state.flatten import flatten, view
from unbroken.state.megatron.engine import MegatronEngine
from unbroken.state.megatron.records import Parallel
from unbroken.state.parts import Parts
from unbroken.state.rng import RngState
from unbroken.state.training_state import TrainingState

GATE, UP = "/model/parameters/fc1[1,0]", "/model/parameters/fc1[1,2]"


class DistributedOptimizer:
    """Updates the elements `held` of one bfloat16 parameter."""

    def __init__(self, parameter, held):
        self.master = parameter.detach().view(-1)[held.start : held.stop].float()
        self.optimizer = torch.optim.Adam([self.master])
        self.model_float16_groups, self.shard_fp32_from_float16_groups = (
            [[parameter]],
            [[self.master]],
        )
        self.model_fp32_groups = self.shard_fp32_groups = []
        self._get_model_param_range_map = lambda _: {
            "param": SimpleNamespace(start=held.start, end=held.stop)
        }


class Scheduler:
    num_steps = 0

    def state_dict(self):
        return {"num_steps": self.num_steps, "max_lr": 0.1}

    def step(self, increment):
        self.num_steps += increment


def shard(data, row, replica_id=(0, 0, 0), rows=8):
    """Two rows of the second of two layers."""
    place = {
        "global_shape": (2, rows, 3),
        "global_offset": (1, row, 0),
        "local_shape": tuple(data.shape),
        "prepend_axis_num": 1,
    }
    return SimpleNamespace(key="fc1", data=data, replica_id=replica_id, **place)


def swiglu(weight):
    """The first of two tensor-parallel ranks has a part of each half."""
    return {
        "fc1": SimpleNamespace(
            build_fn=None, build=lambda: [shard(weight[:2], 0), shard(weight[2:], 4)]
        )
    }


def rank(held=range(4, 9), describe=swiglu, *, overlaps=False, tensor=2, **args):
    model = nn.Linear(3, 4, bias=False, dtype=torch.bfloat16)
    model.ddp_config = SimpleNamespace(overlap_param_gather=overlaps)
    wrapper = DistributedOptimizer(model.weight, held)
    args = Namespace(**{"rank": 0, "optimizer": "adam"} | args)
    engine = MegatronEngine(
        [model],
        describe(model.weight),
        wrapper,
        Scheduler(),
        args=args,
        parallel=Parallel(tensor, tensor, 1),
    )
    engine.create_moments()
    parts = Parts({"": model}, {}, extras={"megatron": engine}, engines={"": engine})
    return SimpleNamespace(
        model=model,
        wrapper=wrapper,
        engine=engine,
        state=TrainingState(parts, RngState(0, torch.device("cpu"))),
    )


def pieces_of(state):
    items = [
        *state.collect({}, {"step": 1}, {}),
        *flatten(state.naming(), "/naming", role="recorded"),
    ]
    return {item.piece.pointer: (item.piece, memoryview(bytes(view(item)))) for item in items}


def boxes(one, *pointers):
    pieces = pieces_of(one.state)
    return [(pieces[pointer][0].offsets, pieces[pointer][0].shape) for pointer in pointers]


def test_a_range_of_the_distributed_optimizer_is_divided_between_the_blocks_of_its_parameter():
    masters = "/optimizer/state/fc1[1,0]/master", "/optimizer/state/fc1[1,2]/master"
    assert boxes(rank(range(4, 9)), *masters) == [((4,), (2,)), ((0,), (3,))]
    assert boxes(rank(range(9, 12)), *masters) == [((6,), (0,)), ((3,), (3,))]


def test_weights_that_are_gathered_late_are_stored_by_the_rank_that_has_updated_them():
    assert boxes(rank(overlaps=True), GATE, UP) == [((4,), (2,)), ((0,), (3,))]
    assert [shape for _, shape in boxes(rank(), GATE, UP)] == [(6,), (6,)]


def test_a_restore_fills_the_live_tensors_and_sets_adams_step():
    saved, fresh = rank(), rank()
    for one in (saved, saved, saved):
        one.wrapper.master.grad = torch.randn(5)
        one.wrapper.optimizer.step()
    saved.engine.updates = saved.engine.read_updates()
    fresh.state.restore(pieces_of(saved.state), own_streams=True)
    for one in (saved, fresh):
        one.wrapper.master.grad = torch.ones(5)
        one.wrapper.optimizer.step()
    assert torch.equal(fresh.wrapper.master, saved.wrapper.master) and torch.equal(
        fresh.model.weight, saved.model.weight
    )


def test_a_rank_reads_only_its_own_blocks_and_the_shared_state():
    wants = rank().engine.wants
    assert all(
        map(
            wants,
            [
                GATE,
                "/optimizer/state/fc1[1,2]/exp_avg",
                "/megatron/grids/fc1",
                "/extras/megatron/updates",
            ],
        )
    )
    assert not any(
        map(
            wants,
            [
                "/model/parameters/fc1[0,0]",
                "/optimizer/state/fc1[1,1]/exp_avg",
                "/megatron/grids/head",
            ],
        )
    )


def test_a_copy_on_another_pipeline_stage_is_stored_apart_and_a_data_parallel_replica_is_not():
    def names(replica_id):
        one = rank(describe=lambda weight: [shard(weight, 4, replica_id)])
        return [item.piece.pointer for item in one.state.models.tensor_items()]

    assert names((0, 0, 3)) == ["/model/parameters/fc1[1,1]"]
    assert names((1, 0, 3)) == ["/model/parameters/fc1@1.0[1,1]"]


def test_another_tensor_parallel_size_is_refused_with_the_export_as_its_remedy():
    with pytest.raises(
        LayoutMismatch, match=r"sizes 2, 2 and 1, but now has .* 4, 4 and 1\. .*--format megatron"
    ):
        rank(tensor=4).state.restore(pieces_of(rank().state), own_streams=True)


@pytest.mark.parametrize(
    ("options", "feature"),
    [
        ({"describe": lambda weight: [shard(weight[:2], 0)]}, "leaves out, 0.weight"),
        ({"describe": lambda weight: [shard(weight.clone(), 0)]}, "copies, fc1"),
        ({"describe": lambda weight: [shard(weight, 0, rows=6)]}, "unequal size"),
        ({"optimizer": "muon"}, "--optimizer muon"),
        ({"use_megatron_fsdp": True}, "Megatron-FSDP"),
    ],
)
def test_state_that_blocks_cannot_describe_is_named(options, feature):
    with pytest.raises(Refused, match=feature):
        rank(**options)
