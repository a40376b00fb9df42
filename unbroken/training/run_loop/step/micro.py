"""`Batch` and `Micro`: this rank's share of a step, as the training loop sees it."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from typing import Any

import torch

from unbroken.core.limits import MAX_WEIGHT
from unbroken.data.source import Unit


class Micro:
    """One micro-batch (unit) of a step.

    Attributes:
        data: The micro-batch as the loader collated it. `x` and `y` are its first two fields.
        ids: The ids of the samples that the loader returned.
        step: The step number, from 1.
        unit: The index of this unit in the step, from 0.
        is_padding: This rank has no unit left, but FSDP2 needs it in the other ranks' forward and
            backward passes. Compute the micro-batch as usual. It repeats earlier samples, its
            weight stays 0 and its results are discarded.
        is_check: This is another rank's unit, recomputed for the option `verify`. Compute it as
            usual, but leave it out of your own statistics. Its results are only compared.
    """

    __slots__ = (
        "_backward",
        "_is_collective",
        "_weight",
        "data",
        "done",
        "ids",
        "is_check",
        "is_padding",
        "step",
        "unit",
    )

    def __init__(
        self,
        unit: Unit,
        backward: Callable[[Micro, torch.Tensor | None], None],
        *,
        is_collective: bool = False,
        is_padding: bool = False,
        is_check: bool = False,
    ) -> None:
        """With `is_collective`, backward runs even at weight 0."""
        self.step = unit.step
        self.unit = unit.unit
        self.ids = unit.ids
        self._weight = unit.weight
        self.data = unit.data
        self.done = False
        self._backward = backward
        self._is_collective = is_collective
        self.is_padding = is_padding
        self.is_check = is_check

    @property
    def weight(self) -> int:
        """The weight of this unit's mean loss in the step. Defaults to its number of samples.

        Set it before `backward` to the count that the loss is averaged over, such as unmasked
        tokens: `micro.weight = (y != -100).sum()`. The step's gradient is then sum(w_u g_u) /
        sum(w_u), as for one large batch. A unit of weight 0 is ignored, whatever its loss.
        Assigning an accelerator tensor synchronizes the device.

        Raises:
            TypeError: The value is not an integer.
            ValueError: The value is outside 0 to 2**32.
            RuntimeError: It is set after `backward`.
        """
        return self._weight

    @weight.setter
    def weight(self, weight: Any) -> None:
        if self.done:
            raise RuntimeError(
                f"micro.weight of unit {self.unit} comes too late: set it before "
                "micro.backward(loss)"
            )
        try:
            number = operator.index(weight)
        except TypeError:
            raise TypeError(
                f"micro.weight={weight!r:.100}: give a whole number, such as a count of tokens"
            ) from None
        if isinstance(weight, bool) or not 0 <= number <= MAX_WEIGHT:
            raise ValueError(
                f"micro.weight={weight!r:.100}: give a whole number from 0 to {MAX_WEIGHT}"
            )
        self._weight = 0 if self.is_padding else number

    @property
    def x(self) -> Any:
        """The first field of the batch (the batch itself when it is one tensor)."""
        return self.data[0] if isinstance(self.data, list | tuple) else self.data

    @property
    def y(self) -> Any:
        """The second field of the batch."""
        if not isinstance(self.data, list | tuple) or len(self.data) < 2:
            raise AttributeError("this dataset's samples have no second field; use micro.data")
        return self.data[1]

    def backward(self, loss: torch.Tensor | None) -> None:
        """Run backward and store this unit's gradient and loss for `run.step`. Call once per unit.

        Backward is skipped at weight 0, unless the model is sharded. Each unit after the first
        costs one extra addition of gradients, with no device synchronisation.

        Args:
            loss: The unscaled mean loss of this unit; see `weight`. Pass None if you ran backward
                yourself, for example several times or with a GradScaler. `.grad` is then taken as
                the gradient of the mean loss, and the step records no loss.

        Raises:
            TypeError: `loss` is not a one-element tensor or None.
            RuntimeError: It was already called for this unit, or `loss` does not require grad.
        """
        if self.done:
            raise RuntimeError(
                f"unit {self.unit} of step {self.step} has already run backward: sum the losses, "
                "and call it once"
            )
        if loss is not None and (not torch.is_tensor(loss) or loss.numel() != 1):
            raise TypeError(
                "micro.backward(loss): loss must be a tensor with one element, the mean over the "
                "unit's samples, or None"
            )
        if loss is not None and self.weight and not loss.requires_grad:
            raise RuntimeError(
                "micro.backward(loss): loss depends on no parameter that is trained (detached, "
                "made under no_grad, or all are frozen)"
            )
        self._backward(self, loss if self.weight or self._is_collective else None)
        self.done = True


class Batch:
    """This rank's units of one step, in order; to be iterated once, and once more after each
    `update.reduce()` in `run.update()`.
    """

    def __init__(self, step: int, units: Callable[[], Iterator[Micro]]) -> None:
        self.step = step
        self.begun = False
        self._units = units

    def __iter__(self) -> Iterator[Micro]:
        if self.begun:
            raise RuntimeError(
                f"the batch of step {self.step} was iterated before: each unit is yielded once. "
                "Do all its work in one pass, or use `with run.update() as update:` and call "
                "update.reduce() after each pass"
            )
        self.begun = True
        return self._units()
