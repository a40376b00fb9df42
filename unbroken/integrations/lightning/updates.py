"""Tell after each of Lightning's batches whether an optimizer has stepped, or has overflowed."""

from __future__ import annotations

from typing import Any

from unbroken.state.deepspeed.engine import is_engine


class Updates:
    """Compares the Trainer's counters with those after the previous update.

    Create it once they are restored.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._engine: Any = trainer.model if is_engine(trainer.model) else None
        self._scaler = getattr(trainer.precision_plugin, "scaler", None)
        self._count = 0
        self._scale = 1.0 if self._scaler is None else float(self._scaler.get_scale())
        self.has_stepped()

    def has_stepped(self) -> bool:
        """Call after each batch."""
        # DeepSpeed carries the gradients of an epoch's last batches over to the next, although
        # Lightning counts a step.
        earlier = self._count
        self._count = (
            self._trainer.global_step if self._engine is None else self._engine.global_steps
        )
        return bool(self._count != earlier)

    def was_skipped(self) -> bool:
        """Call once after each step. The loss scale shrinks when an update is skipped."""
        earlier = self._scale
        if self._scaler is not None:
            self._scale = float(self._scaler.get_scale())
        has_overflowed = self._engine is not None and not self._engine.was_step_applied()
        return self._scale < earlier or has_overflowed
