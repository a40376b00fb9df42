"""The state of a run whose snapshots are being rejected (I21).

Every view of the run shows it in the same words.
"""

from __future__ import annotations

from msgspec import Struct

STATUS_KEY = "unprotected"
"""Names the entry in the agent's status."""

STORAGE = "Check that all nodes are up, and can write to the run folder, which needs free space"
"""The remedy for a checkpoint that could not be written."""


class Unprotected(Struct, frozen=True, kw_only=True):
    """Why a run's newest steps are in no checkpoint.

    Attributes:
        since: The step of the newest checkpoint.
        step: The newest step that could not be saved.
        reason: What went wrong, with the name of the object.
        remedy: What the user can do.
    """

    since: int
    step: int
    reason: str
    remedy: str

    def __str__(self) -> str:
        return f"not protected since step {self.since}: {self.reason}. {self.remedy}"
