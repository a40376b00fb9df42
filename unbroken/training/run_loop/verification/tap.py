"""Hash the gradient of a single unit, before it is added to any other.

`Verifier` and `ShadowCheck` compare these hashes between two ranks that compute the same unit.
"""

from __future__ import annotations

from concurrent.futures import Future
from typing import Any, NamedTuple

import torch
from torch.nn.parameter import is_lazy

from unbroken.state.sharded import local
from unbroken.state.training_state import TrainingState
from unbroken.training.integrity.digests import combined, tensor_fingerprints
from unbroken.training.run_loop.step import fsdp
from unbroken.training.run_loop.step.comm_thread import CommThread
from unbroken.training.run_loop.step.overlap import dense
from unbroken.training.run_loop.step.update import Update

BACKGROUND_BYTES = 1 << 20
"""A smaller gradient is hashed after the backward pass, which is faster than handing it to a
thread.
"""


class _Pending(NamedTuple):
    """A gradient that the background thread hashes, and its version at that time."""

    gradient: torch.Tensor
    version: int
    result: Future[list[bytes]]


class GradientTap:
    """Hashes one backward pass at a time, in a background thread and on a side stream, while that
    pass continues.

    FSDP2's unsharded gradients are read as they enter the reduce-scatter. Other gradients must stay
    in `.grad` until `read`.

    Attributes:
        is_collective: All ranks must run the same number of backward passes.
        is_open: True between `open` and `close`.
    """

    def __init__(self, state: TrainingState, update: Update) -> None:
        self._state = state
        self._update = update
        self._reducers = fsdp.reducers_of(state.parts.models) if state.is_sharded else []
        self._thread: CommThread | None = None
        self._hooks: list[Any] = []
        self._scattered: list[Future[list[bytes]]] = []
        self._pending: dict[int, _Pending] = {}  # by id of the parameter
        self.is_collective = bool(self._reducers)
        self.is_open = False

    def open(self, *, discard: bool = False) -> None:
        """Watch the next backward pass. With `discard`, its gradients are kept out of the step."""
        self.close()
        self.is_open = True
        for reducer in self._reducers:
            reducer.observer = self._scattering
            reducer.discards = discard
        if self._state.is_sharded:
            return
        for parameter in self._state.parameters().values():
            if (
                parameter.requires_grad
                and not is_lazy(parameter)
                and parameter.nbytes >= BACKGROUND_BYTES
            ):
                self._hooks.append(parameter.register_post_accumulate_grad_hook(self._accumulated))  # type: ignore[no-untyped-call]

    def backward(self, loss: torch.Tensor | None, weight: int, samples: int) -> None:
        """Run the backward pass of a discarded unit, scaled as that of its owner."""
        if loss is not None:
            # `ShardedUpdate.backward` would count this pass as a round of the step.
            Update.backward(self._update, loss, weight, samples)
        elif weight:
            self._update.take_over(weight, samples)

    def read(self, loss: torch.Tensor | None, *, loss_only: bool = False) -> int:
        """Return the digest of the pass that has just ended.

        `loss` is None if the script has run backward itself.
        """
        if loss_only:
            return combined(tensor_fingerprints([None if loss is None else local(loss.detach())]))
        scattered = {
            id(parameter) for reducer in self._reducers for parameter in reducer.parameters
        }
        parameters = [
            parameter
            for parameter in self._state.parameters().values()
            if id(parameter) not in scattered
        ]
        # A script that runs backward itself may edit `.grad.data`, which changes no version
        # counter. The hashes from the background thread are then not used.
        pending = [None if loss is None else self._unchanged(parameter) for parameter in parameters]
        rest = iter(
            tensor_fingerprints(
                dense(parameter.grad)
                for parameter, one in zip(parameters, pending, strict=True)
                if not one
            )
        )
        whole = [one.result.result()[0] if one else next(rest) for one in pending]
        return combined(
            [*(found for result in self._scattered for found in result.result()), *whole]
        )

    def close(self) -> None:
        """Stop watching. Idempotent."""
        if not self.is_open:
            return
        if self._thread is not None:
            self._thread.abandon()
        while self._hooks:
            self._hooks.pop().remove()
        self.is_open = False
        self._thread = None
        self._scattered = []
        self._pending = {}
        for reducer in self._reducers:
            reducer.observer = None
            reducer.discards = False

    def _accumulated(self, parameter: torch.Tensor) -> None:
        if (gradient := parameter.grad) is not None and not gradient.is_sparse:
            self._pending[id(parameter)] = _Pending(
                gradient, gradient._version, self._start([gradient])
            )

    def _scattering(self, gradients: list[torch.Tensor]) -> None:
        if self._scattered:
            # So that at most one module's unsharded gradient is kept alive.
            self._scattered[-1].result()
        self._scattered.append(self._start(gradients))

    def _start(self, gradients: list[torch.Tensor]) -> Future[list[bytes]]:
        self._thread = self._thread or CommThread(gradients[0].device)
        return self._thread.submit(lambda: tensor_fingerprints(gradients), uses=gradients)

    def _unchanged(self, parameter: torch.Tensor) -> _Pending | None:
        one = self._pending.get(id(parameter))
        return (
            one
            if one and one.gradient is parameter.grad and one.gradient._version == one.version
            else None
        )
