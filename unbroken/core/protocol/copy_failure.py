"""Describe a failure to copy checkpoints to `copy_to`, for the output, `status` and the alerts."""

from __future__ import annotations

from msgspec import Struct

NEWS_KEY = "copy_news"
"""The key of recent failures and recoveries in the agent's status, and the name of their `Note`."""


class CopyFailure(Struct, frozen=True, kw_only=True):
    """Why checkpoints do not reach the copy.

    Attributes:
        to: The copy's URL.
        time: When the failure was found, in UTC.
        is_refused: The copy is not tried again until the job's next start.
        is_over: Copying works again.
        is_incomplete: Copying works, but something earlier is missing. This is told once.
    """

    to: str
    reason: str
    time: str
    is_refused: bool = False
    is_over: bool = False
    is_incomplete: bool = False

    @property
    def text(self) -> str:
        """What has gone wrong."""
        what = "was refused" if self.is_refused else "has failed"
        return f"The copy to {self.to} {what}: {self.reason.rstrip('.')}."

    @property
    def outlook(self) -> str:
        """What that means for a running job."""
        retry = "not tried again until the next start" if self.is_refused else "tried again"
        return f"Training goes on, and checkpoints stay in the run folder. The copy is {retry}."

    def __str__(self) -> str:
        if self.is_over:
            return f"The copy to {self.to} works again."
        if self.is_incomplete:
            return f"{self.reason.rstrip('.')}. New checkpoints are still copied."
        return f"{self.text} {self.outlook}"
