"""Read the gradient of a single unit, before it is added to any other."""

from __future__ import annotations

import torch

from unbroken.state.sharded import local
from unbroken.state.training_state import TrainingState
from unbroken.training.integrity.digests import GradientDigest
from unbroken.training.step import fsdp
from unbroken.training.step.overlap import dense
from unbroken.training.step.update import Update


class GradientTap:
    """Hashes one backward pass at a time. FSDP2's unsharded gradients are read as they enter the reduce-scatter.

    Attributes:
        is_collective: All ranks must run the same number of backward passes.
    """

    def __init__(self, stack: TrainingState, update: Update) -> None:
        self._stack, self._update = stack, update
        self._reducers = fsdp.reducers_of(stack.parts.models) if stack.is_sharded else []
        self._digest: GradientDigest | None = None
        self.is_collective = bool(self._reducers)

    @property
    def is_open(self) -> bool:
        """True between `open` and `close`."""
        return self._digest is not None

    def open(self, *, discard: bool = False) -> None:
        """Watch the next backward pass. With `discard`, its gradients are kept out of the step."""
        self._digest = digest = GradientDigest()
        for reducer in self._reducers:
            reducer.observer, reducer.discards = digest.add, discard

    def backward(self, loss: torch.Tensor | None, weight: int, samples: int) -> None:
        """Run the backward pass of a discarded unit, scaled as that of its owner."""
        if loss is not None:
            Update.backward(self._update, loss, weight, samples)  # a subclass would count it as a round of the step
        elif weight:
            self._update.take_over(weight, samples)

    def read(self, loss: torch.Tensor | None, *, loss_only: bool) -> int:
        """Return the digest of the pass that has just ended."""
        digest = GradientDigest() if loss_only or self._digest is None else self._digest
        if loss_only:
            digest.add([None if loss is None else local(loss.detach())])
        else:
            scattered = {id(parameter) for reducer in self._reducers for parameter in reducer.parameters}
            digest.add(dense(parameter.grad) for parameter in self._stack.parameters().values() if id(parameter) not in scattered)
        return digest.value

    def close(self) -> None:
        """Stop watching. Idempotent."""
        self._digest = None
        for reducer in self._reducers:
            reducer.observer, reducer.discards = None, False
