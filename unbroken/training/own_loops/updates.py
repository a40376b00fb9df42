"""Tell `follow` whether an iteration has updated the weights, or only accumulated gradients.

Usually a hook on `optimizer.step()` says so. A replayed CUDA graph or a hand-written update fires
no hook, and a graph does not even advance the tensors' version counters. So when an update is due
and no hook has fired, a sample of the weights is compared.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from unbroken.state import sharded
from unbroken.training.optimizer_hooks import after_each_step

SAMPLED_TENSORS = 8
"""This many of the largest parameters are sampled. Small ones, such as a norm's weights in
bfloat16, may not change for many steps.
"""

SAMPLED_PER_DIMENSION = 16


class Updates:
    """Watches the optimizers of one loop.

    An ordinary step costs a few small copies on the device, and no wait.

    Attributes:
        interval: The number of iterations that led to the last `optimizer.step()`. The weights are
            not sampled earlier in a step, while gradients accumulate.
    """

    def __init__(self) -> None:
        self._optimizers: list[Any] = []
        self._on_any_rank: Callable[[bool], bool] = bool
        self._hooks: list[Any] = []
        self.interval = 1
        self._has_stepped = False
        self._iterations = 0  # since the last `optimizer.step()`
        self._sampled: list[torch.Tensor] = []
        self._samples: list[torch.Tensor] | None = None

    def watch(self, optimizers: Iterable[Any], on_any_rank: Callable[[bool], bool]) -> None:
        """Begin to watch.

        `on_any_rank` combines the findings of ranks that hold different weights.
        """
        self._optimizers = list(optimizers)
        self._on_any_rank = on_any_rank
        self._hooks = [
            _after_step(optimizer, self._optimizer_stepped) for optimizer in self._optimizers
        ]

    @property
    def has_hooks(self) -> bool:
        """False if an optimizer's steps cannot be observed.

        Each `run.step` then counts as an update.
        """
        return all(self._hooks)

    def state(self) -> dict[str, int]:
        """Return what a restart needs in order not to sample while gradients accumulate."""
        if self.interval == 1 or self._iterations >= self.interval:
            return {}
        return {"update_interval": self.interval}

    def begin_step(self) -> None:
        """Forget the last update."""
        self._has_stepped = False

    def begin_iteration(self, *, is_declared: bool) -> None:
        """Sample the weights if this iteration should update them.

        With `is_declared`, the script reports its updates itself, so no sample is needed.
        """
        self._iterations += 1
        if self._iterations < self.interval or is_declared:
            return
        # The script may have frozen the tensors that were chosen.
        if self._iterations > self.interval or not self._sampled:
            self._sampled = _largest(self._optimizers)
        self._samples = list(map(_sample, self._sampled))

    def end_iteration(self) -> None:
        """Drop the sample, so that code between iterations, such as a swap of averaged weights, is
        not taken for an update.
        """
        self._samples = None

    def has_updated(self) -> bool:
        """Return True if the weights were updated since `begin_step`.

        Waits for the device if no hook has fired although one is due.
        """
        if self._has_stepped or self._samples is None:
            return self._has_stepped
        samples, self._samples = self._samples, None  # one comparison for each iteration
        changed = [
            _differs(_sample(tensor), before)
            for tensor, before in zip(self._sampled, samples, strict=True)
        ]
        on_one_device = [one.to(changed[0].device) for one in changed]
        num_changed = int(torch.stack(on_one_device).sum()) if changed else 0
        # One tensor alone proves little: Embedding(max_norm=...) writes its weight in the forward
        # pass.
        self._has_stepped = self._on_any_rank(num_changed >= min(2, max(1, len(changed))))
        return self._has_stepped

    def close(self) -> None:
        """Remove the hooks."""
        for hook in filter(None, self._hooks):
            hook.remove()
        self._sampled = []
        self._samples = None

    def _optimizer_stepped(self, *_: Any) -> None:
        # Several optimizers may step in one iteration.
        if self._iterations:
            self.interval = self._iterations
        self._has_stepped = True
        self._iterations = 0


def _after_step(optimizer: Any, hook: Any) -> Any:
    """Register a hook for `optimizer.step()`. Returns None for an object without hooks."""
    if any(isinstance(value, torch.optim.Optimizer) for value in vars(optimizer).values()):
        # A wrapper such as SAM may step only its inner optimizer.
        return after_each_step(hook)
    if "_optimizer_step_post_hooks" in vars(optimizer) and getattr(
        type(optimizer).step, "hooked", False
    ):
        return after_each_step(hook, optimizer)
    return None


def _largest(optimizers: Iterable[Any]) -> list[torch.Tensor]:
    parameters = (
        parameter
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    )
    trained = (
        parameter for parameter in parameters if parameter.requires_grad and not is_lazy(parameter)
    )
    return heapq.nlargest(
        SAMPLED_TENSORS, filter(_is_plain, trained), key=lambda parameter: _local(parameter).numel()
    )


def _local(parameter: torch.Tensor) -> torch.Tensor:
    return sharded.local(parameter.detach())


def _is_plain(parameter: torch.Tensor) -> bool:
    local = _local(parameter)
    return (
        type(local) is torch.Tensor
        and local.layout == torch.strided
        and bool(local.untyped_storage().nbytes())
    )


def _sample(parameter: torch.Tensor) -> torch.Tensor:
    local = _local(parameter)
    per_dimension = SAMPLED_PER_DIMENSION if local.ndim > 1 else SAMPLED_PER_DIMENSION**2
    grid = tuple(slice(None, None, max(1, size // per_dimension)) for size in local.shape)
    return local[grid].clone()


def _differs(now: torch.Tensor, before: torch.Tensor) -> torch.Tensor:
    if now.shape != before.shape:
        return now.new_zeros((), dtype=torch.bool)
    return (now != before.to(now.device)).any()
