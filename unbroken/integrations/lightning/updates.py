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
        self._count = self._read_count()
        self._scale = self._read_scale()

    def has_stepped(self) -> bool:
        """Call after each batch."""
        earlier, self._count = self._count, self._read_count()
        return self._count != earlier

    def was_skipped(self) -> bool:
        """Call once after each step. The loss scale shrinks when an update is skipped."""
        earlier, self._scale = self._scale, self._read_scale()
        has_overflowed = self._engine is not None and not self._engine.was_step_applied()
        return self._scale < earlier or has_overflowed

    def _read_count(self) -> int:
        # DeepSpeed carries the gradients of an epoch's last batches over to the next, although
        # Lightning counts a step.
        return int(self._trainer.global_step if self._engine is None else self._engine.global_steps)

    def _read_scale(self) -> float:
        return 1.0 if self._scaler is None else float(self._scaler.get_scale())
