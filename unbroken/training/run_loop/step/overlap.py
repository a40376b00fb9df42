"""Overlap communication with backward: send each bucket once the rank's last unit has produced all
of its gradients.

Nothing is sent early in the first backward. Re-entrant checkpointing can change a gradient after
its bucket has left, and must be detected first.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from unbroken.state.sharded import local
from unbroken.training.run_loop.step.reduce import OrderedReduction


class EarlyStart:
    """Hooks the backward pass of a rank's last unit, and starts the buckets in order as they
    complete.

    The first watched backward of each pass is a dry run that sends nothing. Overlap is disabled
    once a gradient is accumulated twice, as with reentrant activation checkpointing, or gradients
    arrive on several streams. A parameter delays its bucket until the end of backward if it gets no
    gradient, or has user hooks that may still change the gradient.

    Attributes:
        was_late: Overlap was disabled too late for this pass, which must be repeated.
    """

    def __init__(
        self, parameters: Sequence[torch.nn.Parameter], reduction: OrderedReduction
    ) -> None:
        self._parameters = parameters
        self._reduction = reduction
        self._hooks: dict[int, Any] = {}
        self._rehearsed: set[int] = set()
        self._is_enabled = reduction.can_overlap
        self._is_watching = False
        self.was_late = False

    @contextmanager
    def watch(self, turn: int, unit: int, shift: int, weight: int) -> Iterator[None]:
        """Wrap the backward of the rank's last unit.

        `turn` counts the passes over the batch. The other arguments describe the unit, and are
        passed to `OrderedReduction.start`.
        """
        if not self._is_enabled:
            yield
            return
        self._unit = unit
        self._shift = shift
        self._weight = weight
        self._buckets = self._reduction.gradient_buckets if turn in self._rehearsed else []
        self._places = {
            index: (number, at)
            for number, bucket in enumerate(self._buckets)
            for at, index in enumerate(bucket)
        }
        self._missing = [
            {index for index in bucket if self._parameters[index].requires_grad}
            for bucket in self._buckets
        ]
        self._seen: set[int] = set()
        self._taken: set[int] = set()
        self._streams: set[torch.Stream] = set()
        for index, parameter in enumerate(self._parameters):
            if parameter.requires_grad and index not in self._hooks:
                hook = partial(self._accumulated, index)
                self._hooks[index] = parameter.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
        self._is_watching = True
        try:
            yield
            self._rehearsed.add(turn)
        finally:
            self._is_watching = False

    def close(self) -> None:
        """Disable overlap and remove the hooks."""
        self._is_enabled = False
        while self._hooks:
            self._hooks.popitem()[1].remove()

    def _accumulated(self, index: int, parameter: torch.Tensor) -> None:
        """Take a parameter's finished gradient, and send the buckets that are now complete."""
        if not self._is_watching or len(parameter._post_accumulate_grad_hooks) > 1:
            return
        if not parameter.is_cpu:
            self._streams.add(torch.accelerator.current_stream(parameter.device))
        # A gradient that is accumulated again after it was taken makes its bucket wrong.
        self.was_late |= index in self._taken
        self._is_enabled &= index not in self._seen and len(self._streams) < 2
        self._seen.add(index)
        if not self._is_enabled or index not in self._places:
            return
        number, position = self._places[index]
        self._missing[number].discard(index)
        gradient = dense(parameter.grad)
        # Copy the gradient into its bucket at once, while it is still in the processor's cache.
        if gradient is not None and self._reduction.put(number, position, gradient):
            self._release([index])
        while (number := self._reduction.num_started) < len(self._buckets) and not self._missing[
            number
        ]:
            gradients = [dense(self._parameters[i].grad) for i in self._buckets[number]]
            self._reduction.start(self._unit, gradients, self._shift, self._weight)
            self._release(self._buckets[number])

    def _release(self, indices: Sequence[int]) -> None:
        self._taken.update(indices)
        for index in indices:
            self._parameters[index].grad = None


def dense(gradient: torch.Tensor | None) -> torch.Tensor | None:
    """Return a gradient as a plain, dense tensor."""
    gradient = None if gradient is None else local(gradient)
    return gradient.to_dense() if gradient is not None and gradient.is_sparse else gradient


def outputs_are_reused(device: torch.device) -> bool:
    """Return True if `torch.compile` has recorded CUDA graphs on this device.

    The next forward pass then overwrites their gradients.
    """
    trees = sys.modules.get("torch._inductor.cudagraph_trees")
    return (
        trees is not None
        and trees.get_manager(device.index or 0, create_if_none_exists=False) is not None
    )
