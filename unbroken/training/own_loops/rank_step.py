"""What one rank of an external loop has computed in a step."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch

from unbroken.core.codec.losses import bits
from unbroken.training.collectives.flags import Flags
from unbroken.training.own_loops.batch_digest import PendingDigest
from unbroken.training.own_loops.step_report import StepReport, on_device


class MicroBatch(NamedTuple):
    """A micro-batch of this rank."""

    digest: str | PendingDigest
    samples: int
    loss: Any


class RankStep(NamedTuple):
    """A finished step of this rank."""

    units: list[MicroBatch]
    skipped: bool
    metrics: dict[str, Any]
    norm: torch.Tensor | None = None

    def own_loss(self) -> float:
        """Return this rank's loss. Waits for the device."""
        return sum(float(unit.loss) for unit in self.units if unit.loss is not None)

    def report(
        self, device: torch.device, flags: Flags, *, wrote_buffers: bool
    ) -> tuple[StepReport, torch.Tensor | None]:
        """Return this rank's report, and its losses if they can stay on the device."""
        losses = [unit.loss for unit in self.units]
        unread = on_device(losses, device)
        must_read = unread is None and bool(losses) and all(loss is not None for loss in losses)
        report = StepReport(
            units=tuple(
                unit.digest if isinstance(unit.digest, str) else str(unit.digest)
                for unit in self.units
            ),
            samples=sum(unit.samples for unit in self.units),
            loss=bits(self.own_loss()) if must_read else "",
            skipped=self.skipped,
            flags=flags,
            wrote_buffers=wrote_buffers,
        )
        return report, unread
