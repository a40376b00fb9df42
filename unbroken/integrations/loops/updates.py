"""Count the calls of `optimizer.step()`, from which `LoopRun` infers where training steps end.

Here an *update* is one such call, and a *step* is a training step, as the journal numbers them. A
step ends when a loop begins its next iteration after at least one update. For example, a GAN's
iteration makes two updates, which belong to one step.
"""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from unbroken.integrations.gradients import SteppedOptimizers
from unbroken.integrations.loops.trained_objects import TrainedObjects


class LoopUpdates:
    """The updates of one training. `LoopRun` installs `stepped` as a hook of all optimizers.

    Attributes:
        at_step_end: The value of `count()` when the previous step ended. `LoopRun` sets it then,
            and when the training begins. A larger count means that this step has made an update.
        optimizers: Those that have made an update in this step. `LoopRun` clears it when the next
            step begins.
        learning_rate: The rate of the step's first update, or None if the rate is not a float.
        paused_by: The text of the last condition that left a loop for a pause, as a time limit
            does. After a pause, the run is unfinished, and the next launch continues it.
        pause_exits: The exits through which that pause has left the loops, from the innermost.
    """

    def __init__(self, trained: TrainedObjects) -> None:
        self._trained = trained
        self._num_steps = self.at_step_end = 0
        self.optimizers = SteppedOptimizers()
        self.learning_rate: float | None = None
        self.paused_by = ""
        self.pause_exits: list[tuple[str, int]] = []
        self._at_pause = -1

    def stepped(self, optimizer: Optimizer, *_: Any) -> None:
        """Count a call of `optimizer.step()` if it trains the model, and note the learning rate."""
        if self._trained.is_update(optimizer):
            if not self.optimizers.ids:
                rate = optimizer.param_groups[0].get("lr")
                # Reading a rate that is a tensor would wait for the device.
                self.learning_rate = rate if isinstance(rate, float) else None
            self._num_steps += 1
            self.optimizers.add(optimizer)

    def count(self) -> int:
        """Return a number that grows with each update. Only its changes have a meaning.

        It includes `engine_steps`, the counters that DeepSpeed and Megatron-Core keep themselves.
        Those also advance after a gradient overflow, when no torch optimizer is called. An
        ordinary update of such an engine may therefore count more than once.
        """
        return self._num_steps + self._trained.engine_steps()

    def pause(self, cause: str, taken_exit: tuple[str, int]) -> None:
        """Note that a loop has been left for a pause, by the condition that `cause` describes."""
        self.paused_by, self.pause_exits = cause, [taken_exit]
        self._at_pause = self.count()

    @property
    def is_paused(self) -> bool:
        """True if the loop has paused, and no update has followed.

        A later update shows that the exit has only cut one epoch short.
        """
        return self.count() == self._at_pause
