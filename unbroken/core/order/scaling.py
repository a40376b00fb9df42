"""The rule by which a run's global batch and learning rate follow its number of ranks."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct

from unbroken.core.errors import Damaged

_Positive = Annotated[int, Meta(ge=1)]

RULES: dict[str, Callable[[float], float]] = {"linear": float, "sqrt": math.sqrt}
"""The factor on the learning rate, for a factor on the global batch."""


class BatchScaling(Struct, frozen=True, kw_only=True):
    """The rule that scales the global batch and the learning rate with the number of ranks.

    Each rank keeps its share of the batch: a run that shrinks from 8 ranks to 4 halves its global
    batch, and under "linear" its learning rate too. The sizes are those that the run was created
    with.
    """

    rule: Literal["linear", "sqrt"]
    world_size: _Positive
    units: _Positive
    unit_size: _Positive

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> BatchScaling | None:
        """Return the rule in the options of `run.json`, or None if the run keeps its
        global batch.
        """
        try:
            return (
                msgspec.convert(options["batch_scaling"], cls)
                if "batch_scaling" in options
                else None
            )
        except msgspec.ValidationError as error:
            raise Damaged("run.json", f"options.batch_scaling: {error}") from error

    def units_at(self, world_size: int) -> int:
        """Return the units of a step on this many ranks, rounded down."""
        return max(1, self.units * world_size // self.world_size)

    def lr_factor(self, world_size: int) -> float:
        """Return the factor on the learning rate on this many ranks."""
        return RULES[self.rule](self.units_at(world_size) / self.units)

    def describe(self, world_size: int) -> str:
        """Describe the batch and the learning rate on this many ranks."""
        batch = (
            f"global batch {self.units_at(world_size) * self.unit_size} instead of "
            f"{self.units * self.unit_size}"
        )
        return (
            f"{batch} on {world_size} ranks, learning rate times {self.lr_factor(world_size):.4g} "
            f"(batch_scaling={self.rule!r})"
        )
