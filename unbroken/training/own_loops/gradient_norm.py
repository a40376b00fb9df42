"""Observe the gradient norm of an external loop, before clipping and without a wait for the device.

`SpikeWatch` looks for spikes in it. A loop that clips has computed the norm anyway, and so has an
engine such as DeepSpeed. Otherwise it is computed after the optimizer's step, and replicas divide
that pass over the gradients among themselves. Each rank has one value, and the root mean square of
these values is the norm.
"""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, cast

import torch
from torch.nn.utils import clip_grad, get_total_norm

from unbroken.core.interpreter.meter import metered
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state import sharded
from unbroken.state.training_state import TrainingState
from unbroken.training.internal_faults import is_own_fault
from unbroken.training.optimizer_hooks import Switch, after_each_step
from unbroken.training.own_loops.check_budget import CheckBudget
from unbroken.training.own_loops.deepspeed_engines import layers_of
from unbroken.training.stream_probe import is_tracing

_installed: list[ExitStack] = []
"""The hooks of this process's newest loop.

`install` first removes those of an earlier loop, which may have failed without closing.
"""


class GradientNorm:
    """Collects the norms of one step, from `begin` to `take`."""

    def __init__(
        self, state: TrainingState, rank: int, world_size: int, budget: CheckBudget
    ) -> None:
        self._budget = budget
        self._parts = state.parts
        is_divided = state.is_sharded or state.parts.stages is not None
        self._num_replicas = 1 if is_divided else world_size
        self._replica = rank % self._num_replicas
        self._hooks = ExitStack()
        self._optional = OptionalPart("the watch of the gradient norm", is_own=is_own_fault)
        self._norms: list[torch.Tensor] = []
        self._is_in_step = False
        self._has_clipped = False
        self._computing = Switch()

    def install(self) -> None:
        """Hook the functions that clip, and the optimizers."""
        while _installed:
            _installed.pop().close()
        _installed.append(self._hooks)
        targets: list[tuple[Any, str]] = [
            (clip_grad, "_get_total_norm"),
            (torch.nn.utils, "get_total_norm"),
        ]
        if fsdp := sys.modules.get("torch.distributed.fsdp"):
            targets.append((fsdp.FullyShardedDataParallel, "clip_grad_norm_"))
        for owner, name in targets:
            if hasattr(owner, name):
                self._hooks.enter_context(
                    Patch(
                        declared.GRADIENT_NORM,
                        owner,
                        **{name: self._observed(getattr(owner, name))},
                    )
                )
        if not self._parts.engines:
            self._hooks.enter_context(after_each_step(self._stepped, switch=self._computing))

    def close(self) -> None:
        """Remove the hooks."""
        self._hooks.close()

    def begin(self, *, may_compute: bool = True) -> None:
        """Note that a step is computing. A norm between two steps is the script's own statistic.

        Without `may_compute`, the step has a norm only if the loop computes one.
        """
        self._is_in_step = True
        self._computing.is_on = may_compute

    def take(self, device: torch.device) -> torch.Tensor | None:
        """Return this rank's value for the step as a float32 scalar on `device`, or None if it has
        none.
        """
        found: list[Any] = self._norms
        if self._parts.engines:
            of_engines = (engine.gradient_norm() for engine in self._parts.engines.values())
            found = [norm for norm in of_engines if norm is not None] or found
        self._norms = []
        self._is_in_step = self._has_clipped = False
        if not found:
            return None
        if len(found) == 1:
            return _as_scalar(found[0], device)
        return get_total_norm(torch.stack([_as_scalar(norm, device) for norm in found]))

    def _observed(self, compute: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(compute)
        def observed(*args: Any, **kwargs: Any) -> Any:
            norm = compute(*args, **kwargs)
            if not is_tracing() and self._is_in_step:
                self._clipped(norm)
            return norm

        return observed

    @metered
    def _clipped(self, norm: torch.Tensor) -> None:
        self._has_clipped = True
        if type(norm) is torch.Tensor and not norm.requires_grad:
            self._norms.append(norm.clone())  # the script may change its tensor in place
        else:
            self._optional.call(lambda: self._add(sharded.local(norm).detach(), _num_shards(norm)))

    def _stepped(self, optimizer: Any, *_: Any) -> None:
        """Runs after the step, because a closure computes the gradients inside it."""
        if is_tracing() or self._has_clipped or not self._is_in_step:
            return
        if any(
            layer is optimizer
            for outer in self._parts.optimizers.values()
            for layer in layers_of(outer, "optimizer")
        ):
            self._optional.call(lambda: self._measure(optimizer))

    def _measure(self, optimizer: Any) -> None:
        gradients = [
            one.grad
            for group in optimizer.param_groups
            for one in group["params"]
            if one.grad is not None
        ]
        if self._num_replicas > 1:
            gradients.sort(key=torch.Tensor.numel)  # so that the shares are about equal
        own = map(sharded.local, gradients[self._replica :: self._num_replicas])
        dense = [one for one in own if type(one) is torch.Tensor and one.layout == torch.strided]
        if not dense:
            return
        with self._budget.spending(sum(one.nbytes for one in dense if not one.is_cpu)):
            self._add(get_total_norm(dense), self._num_replicas * _num_shards(gradients[0]))

    def _add(self, norm: torch.Tensor, num_parts: int) -> None:
        """Record the norm of this rank's part of the gradients, which have `num_parts` parts."""
        # For two parts with norms a and b, the ranks report a*sqrt(2) and b*sqrt(2). The root mean
        # square of those is sqrt(a**2 + b**2), the whole norm. The product is also a new tensor,
        # which the script cannot change.
        self._norms.append(norm * math.sqrt(num_parts))


def _num_shards(tensor: Any) -> int:
    if not sharded.is_distributed(tensor):
        return 1
    return math.prod(
        size
        for size, placement in zip(tensor.device_mesh.shape, tensor.placements, strict=True)
        if not placement.is_replicate()
    )


def _as_scalar(norm: Any, device: torch.device) -> torch.Tensor:
    is_scalar = type(norm) is torch.Tensor and norm.dtype is torch.float32 and not norm.ndim
    if is_scalar and norm.device == device:
        return cast(torch.Tensor, norm)
    return torch.as_tensor(norm).reshape(()).float().to(device, non_blocking=device.type != "cpu")
