"""Train sharded models with `Run`, and assert after each step that the gradients and weights are
those of plain, unsharded PyTorch.

argv: a folder, and a JSON object of `Case` fields by run name.
"""

from __future__ import annotations

import copy
import json
import os
import sys
from dataclasses import dataclass
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader, DistributedSampler

import unbroken
from unbroken.training.run_loop.step import clipping

BATCH, MAX_NORM = 24, 0.05
DEVICE = os.environ.get("SHARDED_DEVICE", "cpu")


@dataclass
class Case:
    """One run.

    Only torch's norm without tensor parallelism is compared bit for bit, and the rest within 1e-6.
    """

    units: int
    steps: int = 3
    replicas: int = 1
    tp: int = 1
    per_host: int = 0
    grad_norm: str | None = None
    data: str = "batches"
    lora: bool = False
    mixed: bool = False
    passes: int = 1
    sharded: bool = True
    forgets_backward: bool = False
    first_units: list[int] | None = None


class Stripe:
    """A stream of batches with a position."""

    def __init__(self, unit: int, units: int) -> None:
        self.seed, self.units = unit, units

    def __iter__(self) -> Any:
        while True:
            self.seed += self.units
            yield {"x": torch.randn(4, 7, generator=torch.Generator().manual_seed(self.seed))}

    def state_dict(self) -> dict[str, int]:
        return {"seed": self.seed}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.seed = state["seed"]


def tree_sum(values: list[torch.Tensor]) -> torch.Tensor:
    """Add neighbours until one value is left."""
    while len(values) > 1:
        values = [
            values[i] + values[i + 1] if i + 1 < len(values) else values[i]
            for i in range(0, len(values), 2)
        ]
    return values[0]


def make_data(case: Case) -> Any:
    samples = [{"x": x} for x in torch.randn(2 * BATCH + 3, 7)]  # the third step has three samples
    if case.data == "stripes":
        return unbroken.Stripes(Stripe, units=case.units)
    if case.data == "loader":
        return DataLoader(
            samples, BATCH // case.units, sampler=DistributedSampler(samples), drop_last=True
        )
    return unbroken.Batches(samples, global_batch=BATCH, seed=1, epochs=1)


def shard(model: nn.Sequential, case: Case) -> None:
    shards = dist.get_world_size() // case.replicas // case.tp
    mesh = init_device_mesh(
        DEVICE, (case.replicas, shards, case.tp), mesh_dim_names=("replicas", "shards", "tp")
    )
    if case.tp > 1:
        parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    options = (
        {"mp_policy": MixedPrecisionPolicy(torch.bfloat16)}
        if case.mixed
        else {"ignored_params": {model[3].bias}}
    )
    for module in (model[0], [model[2], model[3]] if case.mixed else model[2], model):
        fully_shard(
            module,
            mesh=mesh["replicas", "shards"] if case.replicas > 1 else mesh["shards"],
            **options,
        )
    assert model[0].weight.to_local().numel() <= 7 * -(-12 // (shards * case.tp))


def whole(value: torch.Tensor) -> torch.Tensor:
    return (value.full_tensor() if isinstance(value, DTensor) else value).cpu()


def weights(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name: whole(value) for name, value in model.state_dict().items()}


def gradients_of(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name: whole(p.grad) for name, p in model.named_parameters() if p.grad is not None}


def plain_step(
    model: nn.Module,
    inputs: dict[int, torch.Tensor],
    *,
    clip: bool,
    dtype: torch.dtype = torch.float32,
) -> None:
    everyone: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, inputs, HOST_GROUP)
    batches = [
        x for _, x in sorted({unit: x for found in everyone for unit, x in found.items()}.items())
    ]
    trained, total = [p for p in model.parameters() if p.requires_grad], sum(map(len, batches))
    cast = copy.deepcopy(model).to(dtype)
    losses = [cast(x.to(DEVICE, dtype)).square().mean() * (len(x) / total) for x in batches]
    gradients = [
        torch.autograd.grad(loss, [p for p in cast.parameters() if p.requires_grad])
        for loss in losses
    ]
    for parameter, *values in zip(trained, *gradients, strict=True):
        parameter.grad = tree_sum([value.float() for value in values])
    if clip:
        assert nn.utils.clip_grad_norm_(trained, MAX_NORM) > MAX_NORM
    torch.optim.SGD(trained, lr=0.5, foreach=False).step()


def backward(model: nn.Module, batch: Any) -> dict[int, torch.Tensor]:
    """Return the inputs of this rank's units."""
    inputs = {}
    for micro in batch:
        x = micro.data.pop("x") if micro.is_padding else micro.data["x"]
        micro.weight = len(x)
        assert micro.weight == (0 if micro.is_padding else len(x))
        if micro.is_padding:
            with pytest.raises(RuntimeError, match=r"backward\(None\) with a sharded model"):
                micro.backward(None)
        else:
            inputs[micro.unit] = x
        micro.backward(model(x.to(DEVICE)).square().mean())
    return inputs


def train(folder: str, case: Case) -> None:
    torch.manual_seed(0)
    plain = nn.Sequential(nn.Linear(7, 12), nn.Tanh(), nn.Linear(12, 5), nn.Linear(5, 2)).to(DEVICE)
    for parameter in (*plain[0].parameters(), plain[2].weight):
        parameter.requires_grad = not case.lora
    model = copy.deepcopy(plain)
    if case.sharded:
        shard(model, case)
        model.set_requires_gradient_sync(False)  # as a ported accumulation loop would
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, foreach=False)
    options = {"units": case.units, "total_steps": case.steps, "grad_norm": case.grad_norm}
    with mock.patch(
        "unbroken.training.run_loop.stepper.ranks_per_host", return_value=case.per_host or 1
    ):
        run = unbroken.Run(
            folder, model=model, optimizer=optimizer, data=make_data(case), **options
        )
    plain.load_state_dict(weights(model))
    assert run.completed < case.steps
    tolerance = {"rtol": 0, "atol": 0 if case.grad_norm == "torch" and case.tp == 1 else 1e-6}
    optimizer.register_step_pre_hook(
        lambda *_: torch.testing.assert_close(gradients_of(model), gradients_of(plain), **tolerance)
    )
    for batch in run:
        for micro in batch if case.forgets_backward else ():
            micro.weight = 0
        if case.passes == 1:
            inputs = backward(model, batch)
            assert dist.get_rank() or case.first_units in (None, list(inputs))
            plain_step(
                plain, inputs, clip=True, dtype=torch.bfloat16 if case.mixed else torch.float32
            )
            with mock.patch.object(
                clipping, "integer_norm", wraps=clipping.integer_norm
            ) as integer_norm:
                run.step(clip_grad_norm=MAX_NORM)
            # The two norms often round alike.
            assert integer_norm.called == (case.grad_norm != "torch")
        else:
            with run.update() as update:
                for _ in range(case.passes):
                    plain_step(plain, backward(model, batch), clip=False)
                    update.reduce()
                    optimizer.step()
        torch.testing.assert_close(weights(model), weights(plain), **tolerance)
    assert run.completed == case.steps


if __name__ == "__main__":
    if DEVICE != "cpu":
        torch.accelerator.set_device_index(int(os.environ["RANK"]))
    dist.init_process_group(dist.get_default_backend_for_device(DEVICE))
    HOST_GROUP = dist.new_group(backend="gloo")
    for name, fields in json.loads(sys.argv[2]).items():
        train(f"{sys.argv[1]}/{name.partition('#')[0]}", Case(**fields))
    dist.barrier(HOST_GROUP)
    dist.destroy_process_group()
