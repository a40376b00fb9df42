"""Find a step's loss for the journal: the value of the script's variable `loss`."""

from __future__ import annotations

from types import FrameType
from typing import Any, TypeGuard

import torch

from unbroken.integrations.loops import frames


class StepLoss:
    """Chooses among the values of a loop that assigns `loss` in several places.

    A validation may reuse the name. The training loss is the last value with a gradient before the
    update. If a function makes the update and returns the loss, it is the first value afterwards.
    """

    def __init__(self) -> None:
        self._chosen: torch.Tensor | None = None

    def assigned(self, value: Any, *, is_after_update: bool) -> None:
        """Call after each of those assignments."""
        if not _is_scalar(value):
            return
        if self._chosen is None if is_after_update else value.requires_grad:
            self._chosen = value.detach()  # a batch that is given up must free its activations

    def take(self, frame: FrameType) -> torch.Tensor | None:
        """Return the loss of the step's last micro-batch, and begin the next step."""
        loss = frames.read_one(frame, "loss") if self._chosen is None else self._chosen
        self._chosen = None
        if not _is_scalar(loss):
            return None
        is_plain = loss.dtype is torch.float32 and not loss.ndim
        return loss if is_plain else loss.detach().float().reshape(())


def _is_scalar(value: Any) -> TypeGuard[torch.Tensor]:
    return type(value) is torch.Tensor and value.numel() == 1
