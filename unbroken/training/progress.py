"""The result of a step, and the counters that steps advance."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

from msgspec import Struct

from unbroken.training.anomalies import Watch


class Applied(Struct, frozen=True):
    """The result of a step.

    `loss` is the weighted mean over its units in unit order, or NaN if the script did not report
    it.

    `status` is "skipped" if the weights were not updated, after a scaler overflow or because of the
    anomaly in `reason`.
    """

    loss: float
    loss_bits: str
    status: Literal["applied", "skipped"]
    num_samples: int
    units: tuple[str, ...]
    reason: str = ""


@dataclass
class Counters:
    """A run's counters and the history that its anomaly rules keep.

    They are part of the state root.
    """

    step: int = 0
    samples: int = 0
    applied: int = 0
    skipped: int = 0
    watch: Watch = field(default_factory=Watch)
    # Each change of the global batch under `batch_scaling`: [step, units per step after it].
    resizes: list[list[int]] = field(default_factory=list)

    def advance(self, applied: Applied) -> None:
        """Count a step."""
        self.step += 1
        self.samples += applied.num_samples
        if applied.status == "applied":
            self.applied += 1
        else:
            self.skipped += 1

    def as_dict(self) -> dict[str, Any]:
        """Return the fields by name."""
        counted: dict[str, Any] = {
            "step": self.step,
            "samples": self.samples,
            "applied": self.applied,
            "skipped": self.skipped,
        }
        # A resize at the current step is left out, so that the resumed step keeps its state root.
        if resizes := [resize for resize in self.resizes if resize[0] < self.step]:
            counted["resizes"] = resizes
        kept = self.watch.as_dict()
        return counted | {"watch": kept} if kept else counted

    @classmethod
    def restored(cls, kept: dict[str, Any]) -> Counters:
        """Rebuild the object from the result of `as_dict`."""
        fields: dict[str, Any] = kept | {"watch": Watch.restored(kept.get("watch", {}))}
        return cls(**fields)
