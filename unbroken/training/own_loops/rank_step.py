"""One rank's results of a step, which `OwnLoop` collects and `StepQueue` combines and journals."""

from __future__ import annotations

from typing import Any

import torch
from msgspec import Struct

from unbroken.core.codec.losses import bits
from unbroken.training.collectives.flags import Flags
from unbroken.training.own_loops.batch_digest import PendingDigest
from unbroken.training.own_loops.step_report import StepReport, on_device


def scalar_loss(loss: Any) -> Any:
    """Return the mean of a tensor's losses, a number as a float, and None for anything else."""
    if isinstance(loss, torch.Tensor) and loss.numel():
        return loss if loss.numel() == 1 else loss.float().mean()
    try:
        return float(loss)
    except (TypeError, ValueError, RuntimeError):
        return None


class MicroBatch(Struct):
    """A micro-batch of this rank."""

    digest: str | PendingDigest
    samples: int
    loss: Any


class RankStep(Struct):
    """A finished step of this rank."""

    units: list[MicroBatch]
    skipped: bool
    metrics: dict[str, Any]
    norm: torch.Tensor | None = None

    def own_loss(self) -> float:
        """Return this rank's loss. Waits for the device."""
        return sum(float(unit.loss) for unit in self.units if unit.loss is not None)

    def losses(self, device: torch.device) -> torch.Tensor | float | None:
        """Return the micro-batches' losses as a new vector on the device, which needs no wait.

        If that is not possible, as for Python floats, returns their sum. Returns None unless all
        losses are known.
        """
        losses = [unit.loss for unit in self.units]
        unread = on_device(losses, device)
        if unread is None and losses and all(loss is not None for loss in losses):
            return self.own_loss()
        return unread

    def report(self, device: torch.device, flags: Flags) -> tuple[StepReport, torch.Tensor | None]:
        """Return this rank's report, and its losses if they can stay on the device."""
        losses = self.losses(device)
        report = StepReport(
            units=tuple(
                unit.digest if isinstance(unit.digest, str) else str(unit.digest)
                for unit in self.units
            ),
            samples=sum(unit.samples for unit in self.units),
            loss=bits(losses) if isinstance(losses, float) else "",
            skipped=self.skipped,
            flags=flags,
        )
        return report, losses if isinstance(losses, torch.Tensor) else None
