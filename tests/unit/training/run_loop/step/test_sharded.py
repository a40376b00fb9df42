"""Sharded models in a step: who computes what, what is refused and how it is said.

The sums are proven in tests/e2e/sharded.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils._python_dispatch import TorchDispatchMode

from tests.rigs.fake_world import fake_world
from tests.rigs.step_rank import CPU, adamw_stack_of
from unbroken.core.errors import Refused
from unbroken.core.order.schedule import Schedule
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.run_loop.step.clipping import scratch_bytes
from unbroken.training.run_loop.step.fsdp import OrderedReduceScatter, Round
from unbroken.training.run_loop.step.roles import Roles, roles_of
from unbroken.training.run_loop.step.sharded import (
    ShardedUpdate,
    added_device_bytes,
    require_known_sharding,
)


class Two(nn.Module):
    """Two layers of which a forward may use one."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(5, 6), nn.Linear(6, 5)

    def forward(self, x: torch.Tensor, both: bool = True) -> torch.Tensor:
        return self.b(self.a(x)) if both else self.a(x)


def split(kind: str) -> nn.Module:
    """The model on a mesh of four ranks."""
    model, mesh = Two(), init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    if "tp" in kind:
        parallelize_module(model, mesh["tp"], {"a": ColwiseParallel(), "b": RowwiseParallel()})
    if kind == "fsdp":
        fully_shard(model)
    elif kind == "hsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("r", "s")))
    elif kind == "fsdp-tp":
        fully_shard(model, mesh=mesh["dp"])
    return model


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("fsdp", Roles(3, 4, 1, True)),
        ("hsdp", Roles(3, 4, 1, True)),
        ("tp", Roles(1, 2, 2, False)),
        ("fsdp-tp", Roles(1, 2, 2, False)),
    ],
)
def test_who_computes_which_units_follows_from_the_meshes(kind: str, expected: Roles) -> None:
    with fake_world(3, 4):
        stack = adamw_stack_of(split(kind))
        roles = roles_of(stack, Exchange(CPU))
        assert roles == expected
        assert roles.members(3) == ([1, 3] if "tp" in kind else [0, 1, 2, 3])
        require_known_sharding(stack)


@pytest.mark.parametrize("ranks", [[3, 2, 1, 0], [0, 2, 1, 3]])
def test_other_orders_of_ranks_are_refused(ranks: list[int]) -> None:
    with fake_world(0, 4):
        model = fully_shard(Two(), mesh=DeviceMesh("cpu", torch.tensor(ranks)))
        with pytest.raises(
            Refused,
            match=r"a.weight lies on the mesh of ranks .*Run takes meshes of all ranks in order",
        ):
            roles_of(adamw_stack_of(model), Exchange(CPU))


def test_a_mesh_with_tensor_parallelism_outermost_is_refused() -> None:
    with fake_world(0, 4):
        mesh, model = init_device_mesh("cpu", (2, 2), mesh_dim_names=("tp", "dp")), Two()
        parallelize_module(model, mesh["tp"], {"a": ColwiseParallel(), "b": RowwiseParallel()})
        with pytest.raises(Refused, match="with the tensor-parallel dimension last"):
            roles_of(adamw_stack_of(model), Exchange(CPU))


@pytest.mark.parametrize(
    ("make", "options", "text"),
    [
        (fully_shard, {"fused": True}, "fused=True of an optimizer on the CPU rounds"),
        (
            lambda m: fully_shard(m, ignored_params={m.a.bias}),
            {"scaler": torch.amp.GradScaler("cpu")},
            "scaler= looks for overflows on one",
        ),
    ],
)
def test_what_would_not_be_exact_is_refused(
    make: Callable[[nn.Module], nn.Module], options: dict[str, Any], text: str
) -> None:
    with fake_world(0, 4), pytest.raises(Refused, match=text):
        require_known_sharding(adamw_stack_of(make(Two()), **options))


def test_added_memory_follows_the_shard_and_the_largest_module_and_ignores_frozen_parameters() -> (
    None
):
    # 70 billion parameters.
    layers = [[nn.Parameter(torch.empty(8192, 107_000, device="meta"))] for _ in range(80)]
    layer, shard = layers[0][0].nbytes, 80 * layers[0][0].nbytes // 64
    for units, world_size, extra_shards in ((1024, 1024, 0), (1024, 960, 0), (8192, 1024, 2)):
        added = added_device_bytes(layers, Schedule(units, world_size, shards=64, per_host=8))
        assert 2 * layer < added - extra_shards * shard < 2.5 * layer
    schedule, adapter = Schedule(32, 8, 8, 8), nn.Parameter(torch.empty(8192, 16, device="meta"))
    frozen = [[weight.requires_grad_(False)] for (weight,) in layers]
    assert added_device_bytes(frozen, schedule) == 0
    assert added_device_bytes(
        [[*module, adapter] for module in frozen], schedule
    ) == added_device_bytes([[adapter]] * 80, schedule)


def test_added_memory_is_the_same_before_and_after_sharding() -> None:
    with fake_world(3, 4):
        plain, sharded = (
            added_device_bytes([model.parameters()], Schedule(16, 4, 4))
            for model in (Two(), split("fsdp"))
        )
    assert plain == sharded > 0


class PeakMemory(TorchDispatchMode):
    """Tracks the peak size of all storages that operators have returned."""

    def __init__(self) -> None:
        super().__init__()
        self.storages, self.peak = weakref.WeakSet(), 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        if type(result) is torch.Tensor:
            self.storages.add(result.untyped_storage())
            self.peak = max(self.peak, sum(storage.nbytes() for storage in self.storages))
        return result


@pytest.mark.long
def test_accumulated_gradients_stay_sharded_and_within_the_stated_memory() -> None:
    gather = mock.patch.object(
        Exchange, "gather_rows", lambda _, row, aside: row[None].repeat(8, 0)
    )
    with fake_world(0, 8), gather:
        layers = [nn.Linear(256, 256, bias=False) for _ in range(16)]
        model = fully_shard(nn.Sequential(*map(fully_shard, layers)))
        with PeakMemory() as plain:
            for _ in range(4):
                model(torch.ones(256)).sum().backward()
        made = ShardedUpdate(
            adamw_stack_of(model), 32, Exchange(CPU), roles=Roles(0, 8), interleave=8, per_host=4
        )
        made.begin()
        with PeakMemory() as ordered:
            for unit in range(0, 32, 8):
                made.start_unit()
                made.backward(model(torch.ones(256)).sum(), 1)
                made.finish_unit(unit, "", 1, None)
        made.close()
    unsharded = 16 * 256 * 256 * 4
    assert (
        0
        < ordered.peak - plain.peak
        <= made.added_bytes - scratch_bytes(unsharded // 4 // 8)
        < unsharded / 3
    )


# -- a step on one of two ranks --------------------------------------------------------------------


@pytest.fixture
def update() -> Iterator[ShardedUpdate]:
    """Of two ranks and four units, of which this one computes the first two."""
    with fake_world(0, 2):
        model = Two()
        for module in (model.a, model.b):
            fully_shard(module)
        fully_shard(model)
        exchange = Exchange(CPU)
        with mock.patch.object(
            Exchange, "gather_rows", lambda _, row, aside: row[None].repeat(2, 0)
        ):
            made = ShardedUpdate(adamw_stack_of(model), 4, exchange, roles=Roles(0, 2))
            made.begin()
            yield made
            made.close()


def run_unit(update: ShardedUpdate, unit: int, *, weight: int = 1, both: bool = True) -> None:
    (model,) = update._state.parts.models.values()
    update.start_unit()
    update.backward(model(torch.ones(2, 5), both).sum(), weight)
    update.finish_unit(unit, "", weight, None)


def test_a_parameter_without_a_gradient_in_some_units_is_named(update: ShardedUpdate) -> None:
    run_unit(update, 0)
    with pytest.raises(
        RuntimeError,
        match=r"sharded parameters b\.weight, b\.bias got gradients in some units of the step only",
    ):
        run_unit(update, 1, both=False)


@pytest.mark.parametrize("rows", [5, 6], ids=["as large", "larger"])
def test_so_is_one_of_a_module_that_others_have_gradients_in(rows: int) -> None:
    """Where it is as large as one that has a gradient in its stead, only a look at both tells."""

    class Either(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.a, self.b = nn.Parameter(torch.ones(5)), nn.Parameter(torch.ones(rows))

        def forward(self, first: bool) -> torch.Tensor:
            return (self.a if first else self.b).sum()

    with fake_world(0, 2):
        model = Either()
        fully_shard(model)
        made = ShardedUpdate(adamw_stack_of(model), 4, Exchange(CPU), roles=Roles(0, 2))
        made.begin()
        told = mock.patch.object(
            Exchange, "gather_rows", lambda _, row, aside: row[None].repeat(2, 0)
        )
        with (
            told,
            pytest.raises(RuntimeError, match="got gradients in some units of the step only"),
        ):
            for unit in range(2):
                made.start_unit()
                made.backward(model(not unit), 1)
                made.finish_unit(unit, "", 1, None)
        made.close()


def test_a_parameter_that_no_unit_uses_has_no_gradient(update: ShardedUpdate) -> None:
    run_unit(update, 0, both=False)
    run_unit(update, 1, both=False)
    assert [key in update._round.gradients for key in update._sharded] == [True, True, False, False]


def test_gradients_of_the_loops_own_backward_are_refused(update: ShardedUpdate) -> None:
    with pytest.raises(
        RuntimeError, match=r"micro.backward\(None\) with a sharded model is not supported"
    ):
        update.take_over(1, 1)
    (model,) = update._state.parts.models.values()
    with pytest.raises(RuntimeError, match=r"outside of micro.backward\(loss\)"):
        model(torch.ones(2, 5)).sum().backward()


def test_an_optimizer_that_steps_in_backward_is_refused(update: ShardedUpdate) -> None:
    (optimizer,) = update._state.parts.optimizers.values()
    for parameter in update._state.parameters().values():
        parameter.register_post_accumulate_grad_hook(lambda _: optimizer.step())
    with pytest.raises(
        RuntimeError, match=r"optimizer.step\(\) was called by the loop: call run.step\(\) instead"
    ):
        run_unit(update, 0)


def test_a_module_that_is_used_twice_in_a_unit_is_reduced_once(update: ShardedUpdate) -> None:
    (model,) = update._state.parts.models.values()
    update.start_unit()
    update.backward((model(torch.ones(2, 5)) + model(model(torch.ones(2, 5)))).sum(), 1)
    update.finish_unit(0, "", 1, None)
    assert update._round.gradients.keys() == update._sharded.keys()


def test_after_the_run_fsdp_reduces_as_ever(update: ShardedUpdate) -> None:
    (model,) = update._state.parts.models.values()
    group = model._get_fsdp_state()._fsdp_param_groups
    assert not group or group[0].gradient_divide_factor == 1.0
    update.close()
    model(torch.ones(2, 5)).sum().backward()
    assert all(isinstance(p.grad, DTensor) for p in model.parameters())
    assert all(
        m._get_fsdp_state()._fsdp_param_groups[0].gradient_divide_factor is None
        for m in (model.a, model.b)
    )


def test_sums_are_not_rounded_to_the_type_that_is_computed_in() -> None:
    """One rank alone has nothing to reduce, and adds up in float32: so must several."""
    module = OrderedReduceScatter("a", [], Round(), mock.Mock())
    assert module.allocate((4,), dtype=torch.bfloat16, device=CPU).dtype == torch.float32


def test_a_module_whose_gradients_come_in_two_parts_is_refused() -> None:
    module = OrderedReduceScatter("a", [], Round(is_running=True), mock.Mock())
    module(torch.ones(2), torch.ones(4), None, None)
    with pytest.raises(
        RuntimeError,
        match=(
            r"module a finished backward twice in one micro-batch: call fully_shard\(\) on a "
            r"module"
        ),
    ):
        module(torch.ones(2), torch.ones(4), None, None)
