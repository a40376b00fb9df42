"""The two points of a step at which its state can be saved.

A step ends at its boundary, after its evaluation and the trainer's own save. These may take long,
and they change the small state. A trainer therefore also takes an *early* snapshot before them. A
restart from that one repeats them, and reaches the same boundary.

Both snapshots are kept. With only the early one, a failure in the next step would repeat the
evaluation. Replacing it would need a barrier, because ranks end a save at different times.

An early snapshot is stored only after a restart from it, or once no worker is left. A generation
has one root for each step, and a rescue may still complete the snapshot at that step's boundary.
"""

from __future__ import annotations

from typing import NamedTuple


class StepPoint(NamedTuple):
    """A step, and whether its state is taken at the boundary or early. Sorts from old to new."""

    step: int
    at_boundary: bool = True

    @classmethod
    def of(cls, step: int, *, early: bool) -> StepPoint:
        return cls(step, not early)

    @property
    def early(self) -> bool:
        return not self.at_boundary

    @property
    def last_boundary(self) -> int:
        """The newest step that is complete here, including its evaluation.

        A commit is reported under this step.
        """
        return self.step - self.early
