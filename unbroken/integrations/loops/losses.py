"""Find each step's loss for the journal, in the variable `loss` or at the call of `backward`."""

from __future__ import annotations

from types import FrameType
from typing import Any, TypeGuard

import torch

from unbroken.integrations.loops import frames


class StepLoss:
    """Picks the training loss of each step for `LoopRun`, because a plain script reports none.

    If the loop assigns `loss` in only one place, the variable is read at the end of the step. With
    several places, one may be a validation that reuses the name. The training loss is then the last
    value with a gradient before the optimizer's step. If there is none, because a function makes
    the update and returns the loss, it is the first value after the optimizer's step.

    A loop without a variable `loss` reports the variable that it passes to `backward`.
    """

    def __init__(self) -> None:
        self._chosen: torch.Tensor | None = None

    def assigned(self, value: Any, *, is_after_update: bool) -> None:
        """Consider a value that has just been assigned to `loss`, or is passed to `backward`."""
        if not _is_scalar(value):
            return
        # After the update, take only a first value. Before it, take each one with a gradient.
        is_training_loss = self._chosen is None if is_after_update else value.requires_grad
        if is_training_loss:
            # Detached, so that a batch which the script gives up can free its activations.
            self._chosen = value.detach()

    def take(self, frame: FrameType) -> torch.Tensor | None:
        """Return the loss of the step's last micro-batch as a float32 scalar, or None if unknown.

        Call it once at the end of each step, with the innermost loop's frame.
        """
        loss = frames.read_one(frame, "loss") if self._chosen is None else self._chosen
        self._chosen = None
        if not _is_scalar(loss):
            return None
        is_plain = loss.dtype is torch.float32 and not loss.ndim
        return loss if is_plain else loss.detach().float().reshape(())


def _is_scalar(value: Any) -> TypeGuard[torch.Tensor]:
    return type(value) is torch.Tensor and value.numel() == 1
