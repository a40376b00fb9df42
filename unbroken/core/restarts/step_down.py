"""What a restart gives up to get past an error that unbroken itself has raised (I33).

For example, a callback's `load_state_dict` raises at each restore. The worker names that callback
as the *suspect* of its error. After the second such failure, the restart policy *steps down*: the
next start leaves the callback as the set-up has made it, and the job goes on.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

Level = Literal["value", "data", "hook", "snapshots"]
"""What is left out: the restore of one value, the move of the data to its position, the patches of
one row of `patching/table.py`, or the whole run.
"""


class StepDown(Struct, frozen=True):
    """One part of unbroken that a start can do without.

    Attributes:
        name: What messages call the value or the data, the name of the row, or the run folder.
    """

    level: Level
    name: str

    @property
    def subject(self) -> str:
        """The part, as the subject of a sentence."""
        return {
            "value": f"the restore of {self.name}",
            "data": f"moving {self.name} to its position",
            "hook": f"unbroken's hook {self.name}",
            "snapshots": "unbroken's protection of the run",
        }[self.level]

    @property
    def loss(self) -> str:
        """What the job gives up without the part, as a clause."""
        return {
            "value": f"restarts leave {self.name} as the set-up has made it",
            "data": f"restarts begin the epoch of {self.name} again, so its order is not exact",
            "hook": f"the job runs without the hook {self.name} (see docs/patches.md)",
            "snapshots": "the job runs the plain command, with restarts and without snapshots",
        }[self.level]
