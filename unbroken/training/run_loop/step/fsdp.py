"""Replace FSDP2's gradient reduction with the ordered one for the duration of a run.

FSDP2 adds each micro-batch's gradient to a running sum, and not along the tree over units. The
replacement also divides the sum while it is still in float32, which avoids rounding twice.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from unbroken.compat.fsdp import reduce_scatter_of, sum_gradients
from unbroken.state import sharded
from unbroken.training.run_loop.step.flat import sum_type
from unbroken.training.run_loop.step.reduce_scatter import ShardSums


@dataclass
class Round:
    """The state that the modules share during a *round*: one backward pass of all ranks together.

    Attributes:
        number: The index of the round in the step.
        is_last: No round follows, so the modules complete their sums.
        is_running: `micro.backward` is in progress.
        weight: The weight of this rank's unit.
        divisor: What the complete sums are divided by, before they are rounded to the parameters'
            dtype.
        unclaimed: The parameters of the module that was reduced last.
        gradients: By id of each parameter that has a gradient: the step's gradient in the last
            round, and None before.
    """

    number: int = 0
    is_last: bool = False
    is_running: bool = False
    weight: int = 0
    divisor: float = 1.0
    unclaimed: Sequence[torch.Tensor] = ()
    gradients: dict[int, torch.Tensor | None] = field(default_factory=dict)

    def claim_gradients(self) -> None:
        """Record the gradients that FSDP2 has assigned.

        Before the last round they are placeholders, and are freed.
        """
        for parameter in self.unclaimed:
            if parameter.grad is not None:
                parameter.grad = self.gradients[id(parameter)] = (
                    parameter.grad if self.is_last else None
                )
        self.unclaimed = ()


class OrderedReduceScatter:
    """Implements FSDP2's `ReduceScatter` interface for one module.

    Attributes:
        parameters: The module's sharded parameters.
        observer: Is shown each unit's unsharded gradients.
        discards: The current backward pass is not part of the step.
    """

    def __init__(
        self, name: str, parameters: Sequence[torch.Tensor], current: Round, sums: ShardSums
    ) -> None:
        self._name = name
        self.parameters = parameters
        self._round = current
        self._sums = sums
        self.observer: Callable[[list[torch.Tensor]], None] | None = None
        self.discards = False
        self._rounds_done = self._size = 0

    def reset(self) -> None:
        """Discard the units of an attempt."""
        self._sums.clear()
        self._rounds_done = 0

    def allocate(
        self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device
    ) -> torch.Tensor:
        """Allocate a buffer in the accumulation dtype, so that the gradient is rounded
        only once.
        """
        return torch.empty(*size, dtype=sum_type(dtype), device=device)

    @torch.no_grad()
    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: Any,
        op: Any,
        async_op: bool = False,
    ) -> None:
        """Add one unit's gradients.

        In the last round, `output_tensor` receives this rank's shard of the step's gradient.
        """
        current = self._round
        if self.observer is not None:
            self.observer([input_tensor])
        if self.discards:
            output_tensor.zero_()
            return
        if not current.is_running:
            raise RuntimeError(
                f"backward of the sharded module {self._name} outside of micro.backward(loss): "
                "call that, not loss.backward()"
            )
        if self._rounds_done > current.number:
            raise RuntimeError(
                f"the sharded module {self._name} finished backward twice in one micro-batch: "
                "call fully_shard() on a module around the part that is used twice, so that its "
                "gradients are complete when they are reduced"
            )
        if self._rounds_done < current.number or (
            current.number and input_tensor.numel() != self._size
        ):
            raise uneven_gradients([f"of module {self._name}"])
        self._size = input_tensor.numel()
        self._rounds_done = current.number + 1
        current.claim_gradients()
        current.unclaimed = self.parameters
        if not current.weight:  # the loss may be NaN
            input_tensor.zero_()
        self._sums.add(current.number, input_tensor)
        if current.is_last:
            self._sums.finish(output_tensor, current.divisor)
        else:
            output_tensor.zero_()


def uneven_gradients(names: Sequence[str]) -> RuntimeError:
    """Return the error for parameters that only some units used."""
    return RuntimeError(
        f"sharded parameters {', '.join(names[:3])} got gradients in some units of the step only, "
        "which FSDP2 cannot reduce: use them in every loss (add 0.0 * parameter.sum()), or "
        "exclude them with fully_shard(ignored_params=...)"
    )


def distinct_modules(models: Mapping[str, torch.nn.Module]) -> list[tuple[str, Any]]:
    """Return one named module for each `fully_shard` call, which may have been given a list of
    modules.
    """
    named = sharded.named_fsdp_modules(models)
    by_group = {id(_group(module)): (name, module) for name, module in named}
    return list(by_group.values())


def reducers_of(models: Mapping[str, torch.nn.Module]) -> list[OrderedReduceScatter]:
    """Return what `replace_reduction` has installed."""
    installed = (reduce_scatter_of(_group(module)) for _, module in distinct_modules(models))
    return [one for one in installed if isinstance(one, OrderedReduceScatter)]


def num_shards(module: Any) -> int:
    """Return the number of ranks that an FSDP2 module is sharded over."""
    return int(getattr(_group(module).mesh_info, "shard_mesh_size", 1))


def own_parameters(module: Any) -> list[torch.Tensor]:
    """Return the sharded parameters of an FSDP2 module, without those of nested FSDP2 modules."""
    return [
        getattr(one._module_info.module, one._module_info.param_name)
        for one in _group(module).fsdp_params
    ]


def replace_reduction(
    module: Any, reduce_scatter: OrderedReduceScatter | None
) -> Callable[[], None]:
    """Turn off FSDP2's averaging and HSDP's all-reduce, and install `reduce_scatter`.

    Returns a function that undoes this.
    """
    group = _group(module)
    restore_average, mesh_info = sum_gradients(module, group, reduce_scatter), group.mesh_info
    group.mesh_info = copy.copy(mesh_info)
    # set_requires_all_reduce(False) would also withhold the gradients.
    group.mesh_info.replicate_process_group = None

    def undo() -> None:
        restore_average()
        group.mesh_info = mesh_info

    return undo


def _group(module: Any) -> Any:
    (group,) = sharded.param_groups(module)
    return group
