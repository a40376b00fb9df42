"""Find the gradients that a script carries over an update, instead of clearing them.

    for step, batch in enumerate(loader):
        model(batch).backward()
        optimizer.step()
        if step % 4 == 3:
            optimizer.zero_grad()

Here the gradients of step 0 are part of the update of step 1, so a snapshot needs them. Most loops
also have gradients between two steps, but clear them before the next backward pass. Saving those
would make each snapshot a third larger.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch.optim import Optimizer

from unbroken.integrations.gradients import parameters_of
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state import sharded
from unbroken.training.optimizer_hooks import uncompiled
from unbroken.training.stream_probe import is_tracing

WATCHED_STEPS = 6
"""The steps that each start watches. A loop that clears every other step shows it in the 4th."""


class CarriedGradients:
    """Watches a start's first steps for a backward pass that adds to an earlier step's gradient.

    `zero_grad()` usually replaces the gradients. Only those that are the same tensors after two
    steps are suspects, and only then is `torch.autograd.backward` patched to read them.

    Attributes:
        numbers: The parameters whose gradients are carried, by their index over all optimizers.
    """

    def __init__(self) -> None:
        self.numbers: set[int] = set()
        self._num_steps = 0
        self._gradients: dict[int, weakref.ref[torch.Tensor]] = {}
        self._suspects: dict[int, torch.Tensor] = {}
        """The parameters that no backward pass of this step has reached yet."""
        self._patch: Patch | None = None

    def end_step(self, optimizers: Iterable[Optimizer]) -> None:
        if self._num_steps >= WATCHED_STEPS:
            return
        self._num_steps += 1
        before, self._gradients = self._gradients, {}
        for number, (_, parameter) in enumerate(parameters_of(optimizers)):
            if (gradient := parameter.grad) is not None and gradient.layout is torch.strided:
                self._gradients[number] = weakref.ref(gradient)
                if self._patch is not None or (number in before and before[number]() is gradient):
                    self._suspects[number] = parameter
        if self._num_steps == WATCHED_STEPS:
            self.close()
        elif self._suspects and self._patch is None:
            original = torch.autograd.backward

            @functools.wraps(original)
            def backward(*args: Any, **kwargs: Any) -> None:
                found = uncompiled(self._read_suspects)()
                original(*args, **kwargs)
                uncompiled(self._judge)(found)

            self._patch = Patch(declared.CARRIED_GRADIENTS, torch.autograd, backward=backward)

    def close(self) -> None:
        self._suspects = {}
        if self._patch is not None:
            self._patch.undo()

    def _read_suspects(self) -> dict[int, tuple[int, torch.Tensor]]:
        """Return the version of each gradient that is left, and whether it is not zero."""
        if is_tracing():
            return {}
        left = {
            number: (gradient._version, sharded.local(gradient.detach()).any())
            for number, parameter in self._suspects.items()
            if (gradient := parameter.grad) is not None
        }
        self._suspects = {number: self._suspects[number] for number in left}
        return left

    def _judge(self, before: dict[int, tuple[int, torch.Tensor]]) -> None:
        # A GAN clears the generator's gradients only after the discriminator's backward pass.
        for number, (version, was_left) in before.items():
            gradient = self._suspects[number].grad if number in self._suspects else None
            if gradient is not None and gradient._version != version:
                del self._suspects[number]
                if was_left:
                    self.numbers.add(number)
