"""Count a loop's optimizer steps, from which `LoopRun` infers where its steps end."""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from unbroken.integrations.loops.trained_objects import TrainedObjects


class LoopUpdates:
    """The updates of one training. A GAN's iteration makes two, which belong to one step.

    Attributes:
        at_step_end: The `count` when the previous step ended.
        stepped_ids: The optimizers that have stepped in the current step.
        learning_rate: That of the first of them.
        paused_by: The condition that has last left a loop for a pause, such as a time limit.
    """

    def __init__(self, trained: TrainedObjects) -> None:
        self._trained = trained
        self._num_steps = self.at_step_end = 0
        self.stepped_ids: set[int] = set()
        self.learning_rate: float | None = None
        self.paused_by = ""
        self._at_pause = -1

    def stepped(self, optimizer: Optimizer, *_: Any) -> None:
        """Count an optimizer's step as an update, if it trains the model, and note its rate."""
        if self._trained.is_update(optimizer):
            if not self.stepped_ids:
                rate = optimizer.param_groups[0].get("lr")
                # Reading a rate that is a tensor would wait for the device.
                self.learning_rate = rate if isinstance(rate, float) else None
            self._num_steps += 1
            self.stepped_ids.add(id(optimizer))

    def count(self) -> int:
        """Return a count that grows with each optimizer step. Only its changes have a meaning."""
        return self._num_steps + self._trained.engine_steps()

    def pause(self, cause: str) -> None:
        self.paused_by = cause
        self._at_pause = self.count()

    @property
    def is_paused(self) -> bool:
        """True if the loop has paused, and no optimizer step has followed.

        A later step shows that the exit has only cut one epoch short.
        """
        return self.count() == self._at_pause
