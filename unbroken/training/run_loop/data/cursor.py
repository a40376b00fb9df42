"""Track a rank's position in its data. Each unit is yielded once, unless its step is repeated."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from unbroken.data.batch_copy import copy_batch
from unbroken.data.source import HasExample, Source, Unit, kept_streams


class Cursor:
    """Reads this rank's units for the `Stepper`, from a source whose `bind` has been called.

    It loads at most one unit ahead, and only after the step boundary. `block` has the numbers of
    this rank's units in the step, and `is_broken` is True after the loader has raised.
    """

    def __init__(self, source: Source, block: Sequence[int]) -> None:
        self._source = source
        self.block = block
        self._units: Iterator[Unit] = iter(())
        self._ahead: Unit | None = None
        self._example: Unit | None = None
        self.is_broken = False

    def start(self, step: int, state: Mapping[str, Any]) -> None:
        """Start at `step`.

        `state` is the loader's state at the preceding boundary, or {} if it needs none.
        """
        if state:
            self._source.load_state(state, step - 1)
            self._units = self._source.units()
            self._ahead = None
        else:
            self.repeat(step)

    def repeat(self, step: int) -> None:
        """Rewind to the first unit of `step`."""
        self._source.seek(step)
        self._units = self._source.units()
        self._ahead = None
        self.is_broken = False

    def has_step(self) -> bool:
        """Return False when the data has ended.

        This loads the step's first unit and moves the position, so call it after the boundary.
        """
        if self._ahead is None and len(self.block):
            # An exception also ends the iterator, which must not be mistaken for the end of the
            # data.
            self.is_broken = True
            self._ahead = next(self._units, None)
            self.is_broken = False
        return not len(self.block) or self._ahead is not None

    def take(self, step: int, number: int) -> Unit:
        """Return unit `number` of `step`. Raises RuntimeError if the data ends within a step."""
        if not self.has_step():
            raise RuntimeError(
                f"the data ended inside step {step}, before unit {number}: make its length a "
                "whole number of steps, or use unbroken.Batches"
            )
        unit = self._ahead
        self._ahead = None
        assert unit is not None
        assert (unit.step, unit.unit) == (step, number), (
            f"loader gave {unit.step, unit.unit}, due was {step, number}"
        )
        return unit

    def padding(self, step: int) -> Unit:
        """Return a unit of weight 0 with valid data.

        The data is loaded once and then copied, because the loop may modify it.
        """
        if self._example is None:
            if not isinstance(self._source, HasExample):
                raise RuntimeError(
                    f"the loader returned an empty batch in step {step}, which a sharded model "
                    "cannot skip: filter it out"
                )
            with kept_streams():
                self._example = self._source.example(step)
        return Unit(step, self._example.unit, self._example.ids, 0, copy_batch(self._example.data))
