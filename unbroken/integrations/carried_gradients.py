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
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from unbroken.core.journal.inexact import Finding
from unbroken.integrations.gradients import gradient_state, parameters_of, restore_gradients
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state import sharded
from unbroken.training.optimizer_hooks import uncompiled
from unbroken.training.own_loops.findings import ResumeFindings
from unbroken.training.session.older_checkpoints import is_initial
from unbroken.training.stream_probe import is_tracing

WATCHED_STEPS = 6
UNSURE_STEPS = 3
"""A loop that clears in every other step shows that only in the step after these."""

LOST = "the script adds to gradients that it had not cleared, and a snapshot this early lacks them"


class CarriedGradients:
    """Watches a start's first steps for a backward pass that adds to an earlier step's gradient.

    `zero_grad()` usually replaces the gradients. Only those that are the same tensors after two
    steps are suspects, and only then is `torch.autograd.backward` patched to read them.

    A snapshot from before that is known is marked "unsure". A resume from it fills the gradients
    with -0.0, which changes no sum. If a backward pass still finds that, the script has not
    cleared them, and their values were needed. The job then repeats those few steps.
    """

    def __init__(self) -> None:
        self._numbers: set[int] = set()
        """The parameters whose gradients are carried, by their index over all optimizers."""
        self._num_steps = 0
        self._unsure_steps = UNSURE_STEPS
        self._gradients: dict[int, weakref.ref[torch.Tensor]] = {}
        self._suspects: dict[int, torch.Tensor] = {}
        """The parameters that no backward pass of this step has reached yet."""
        self._lacking: dict[int, ResumeFindings] = {}
        """Those that have been filled with -0.0, and where to report their loss."""
        self._patch: Patch | None = None

    def state(self, optimizers: Collection[Optimizer], stepped: Container[int]) -> dict[str, Any]:
        """Return `gradient_state` with the carried gradients."""
        state = gradient_state(optimizers, stepped, self._numbers)
        if 0 < self._num_steps <= self._unsure_steps:
            used = set(state["used"].tolist())
            left_out = (one for number, one in _with_gradients(optimizers) if number in used)
            if any(sharded.local(gradient.detach()).any() for _, gradient in left_out):
                state["unsure"] = True
        return state

    def restore(
        self, optimizers: Collection[Optimizer], saved: Mapping[str, Any], findings: ResumeFindings
    ) -> None:
        """Restore what `state` has returned."""
        restore_gradients(optimizers, saved)
        self._numbers.update(saved.get("carried", ()))
        if "unsure" not in saved:
            self._unsure_steps = 0 if len(saved["used"]) or self._numbers else UNSURE_STEPS
            return
        used = set(saved["used"].tolist())
        for number, (parameter, gradient) in _with_gradients(optimizers):
            if number in used and gradient.is_floating_point():
                sharded.local(gradient).fill_(-0.0)
                self._suspects[number], self._lacking[number] = parameter, findings
        self._watch()

    def end_step(self, optimizers: Iterable[Optimizer]) -> None:
        if self._num_steps >= WATCHED_STEPS:
            return
        self._num_steps += 1
        before, self._gradients, self._lacking = self._gradients, {}, {}
        for number, (parameter, gradient) in _with_gradients(optimizers):
            self._gradients[number] = weakref.ref(gradient)
            if self._patch is not None or (number in before and before[number]() is gradient):
                self._suspects[number] = parameter
        if self._num_steps == WATCHED_STEPS:
            self.close()
        self._watch()

    def close(self) -> None:
        self._suspects = {}
        if self._patch is not None:
            self._patch.undo()

    def _watch(self) -> None:
        if not self._suspects or self._patch is not None:
            return
        original = torch.autograd.backward

        @functools.wraps(original)
        def backward(*args: Any, **kwargs: Any) -> None:
            found = uncompiled(self._read_suspects)()
            original(*args, **kwargs)
            uncompiled(self._judge)(found)

        self._patch = Patch(declared.CARRIED_GRADIENTS, torch.autograd, backward=backward)

    def _read_suspects(self) -> dict[int, tuple[int, torch.Tensor]]:
        """Return the version of each gradient that is left, and whether it is uncleared."""
        if is_tracing():
            return {}
        left = {
            number: (gradient._version, self._is_left(number, sharded.local(gradient.detach())))
            for number, parameter in self._suspects.items()
            if (gradient := parameter.grad) is not None
        }
        self._suspects = {number: self._suspects[number] for number in left}
        return left

    def _is_left(self, number: int, gradient: torch.Tensor) -> torch.Tensor:
        return (gradient.signbit() if number in self._lacking else gradient).any()

    def _judge(self, before: dict[int, tuple[int, torch.Tensor]]) -> None:
        # A GAN clears the generator's gradients only after the discriminator's backward pass.
        for number, (version, was_left) in before.items():
            gradient = self._suspects[number].grad if number in self._suspects else None
            if gradient is not None and gradient._version != version:
                del self._suspects[number]
                if was_left:
                    self._numbers.add(number)
                if was_left and number in self._lacking:
                    self._lacking[number].add(Finding.lost(LOST), lacks_loss=is_initial)


def _with_gradients(
    optimizers: Iterable[Optimizer],
) -> Iterator[tuple[int, tuple[torch.Tensor, torch.Tensor]]]:
    """Yield the parameters that have dense gradients, by their index, each with its gradient."""
    for number, (_, parameter) in enumerate(parameters_of(optimizers)):
        if (gradient := parameter.grad) is not None and gradient.layout is torch.strided:
            yield number, (parameter, gradient)
