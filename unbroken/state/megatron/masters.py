"""Find each parameter in the tensors that Megatron gives to its torch optimizers."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer

from unbroken.core.errors import Refused

MOMENTS = ("exp_avg", "exp_avg_sq")

DISTRIBUTED = "DistributedOptimizer"
MIXED = "Float16OptimizerWithFloat16Params"
FULL = "FP32Optimizer"


class Master(NamedTuple):
    """The tensor through which `optimizer` updates the elements `held` of a flattened parameter."""

    optimizer: Optimizer
    tensor: torch.Tensor
    held: range


def wrappers_of(optimizer: Any) -> list[Any]:
    """Return Megatron's optimizers, one for dense and one for expert parameters.

    Raises Refused for those that are not known.
    """
    if type(optimizer).__name__ == "ChainedOptimizer":
        return [
            wrapper for member in optimizer.chained_optimizers for wrapper in wrappers_of(member)
        ]
    if type(optimizer).__name__ not in (DISTRIBUTED, MIXED, FULL):
        raise Refused(type(optimizer).__name__)
    return [optimizer]


def masters_of(wrapper: Any) -> Iterator[tuple[torch.Tensor, Master]]:
    """Yield each parameter of which this rank updates any element."""
    inner, kind = wrapper.optimizer, type(wrapper).__name__
    if inner is None:
        return
    if kind == DISTRIBUTED:
        parameters = chain(*wrapper.model_float16_groups, *wrapper.model_fp32_groups)
        shards = chain(*wrapper.shard_fp32_from_float16_groups, *wrapper.shard_fp32_groups)
        for parameter, shard in zip(parameters, shards, strict=True):
            held = wrapper._get_model_param_range_map(parameter)["param"]
            yield parameter, Master(inner, shard, range(held.start, held.end))
        return
    by_master = {}
    if kind == MIXED:
        master_ids = map(id, chain(*wrapper.fp32_from_float16_groups))
        by_master = dict(zip(master_ids, chain(*wrapper.float16_groups), strict=True))
    for master in chain.from_iterable(group["params"] for group in inner.param_groups):
        yield by_master.get(id(master), master), Master(inner, master, range(master.numel()))


def create_moments(master: Master) -> None:
    """Create the zeros that Adam's first step would create, so that every step has the
    same pieces.
    """
    state = master.optimizer.state[master.tensor]
    if not state and counts_per_parameter(master.optimizer):
        is_on_device = master.optimizer.defaults.get("fused") or master.optimizer.defaults.get(
            "capturable"
        )
        state["step"] = torch.zeros(
            (), dtype=torch.float32, device=master.tensor.device if is_on_device else "cpu"
        )
    for name in MOMENTS:
        if name not in state:
            state[name] = torch.zeros_like(master.tensor, requires_grad=False)


def counts_per_parameter(optimizer: Optimizer | None) -> bool:
    """Return True for torch's Adam.

    It counts steps per parameter. The Adam of Apex and of Transformer Engine counts them per group.
    """
    return isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW)


def read_updates(optimizer: Optimizer) -> int:
    """Return Adam's step count."""
    return max(
        (int(holder["step"]) for holder in _step_holders(optimizer) if "step" in holder), default=0
    )


def write_updates(optimizer: Optimizer, updates: int) -> None:
    """Set Adam's step count."""
    for holder in _step_holders(optimizer):
        if torch.is_tensor(holder.get("step")):
            holder["step"].fill_(updates)
        elif updates:
            holder["step"] = updates
        else:
            holder.pop("step", None)


def _step_holders(optimizer: Optimizer) -> list[dict[str, Any]]:
    if counts_per_parameter(optimizer):
        return list(optimizer.state.values())
    return optimizer.param_groups
