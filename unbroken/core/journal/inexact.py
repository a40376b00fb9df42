"""What is known against a resume, and how the journal stores it. See docs/format.md.

A resume is inexact only if a comparison has differed, or if a known change alters the result. A
suspicion makes it "not verified".
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import Final

from msgspec import Struct

from unbroken.core.journal.events import DIVERGED, UNCHECKED
from unbroken.core.journal.records import EventRecord

INEXACT_RESUME: Final = "inexact resume"
"""Part of the storage format. Never reword it."""


class Evidence(str, Enum):
    """What a finding rests on. The values are stored."""

    DIFFERED = "differed"
    """Something that training uses was compared with its first attempt, and is not equal."""
    CHANGED = "changed"
    """A known change alters the result, such as another batch split."""
    SUSPECTED = "suspected"
    """Something may not have been restored, or may not matter. Nothing has measured its effect."""


class Finding(Struct, frozen=True):
    """One thing that is known against a resume.

    Attributes:
        reason: A clause that names it, such as "`loader.table` could not be restored".
        advice: Sentences that tell the user what to do. They are logged, but not journalled.
    """

    evidence: Evidence
    reason: str
    advice: str = ""

    @classmethod
    def differed(cls, reason: str, advice: str = "") -> Finding:
        return cls(Evidence.DIFFERED, reason, advice)

    @classmethod
    def changed(cls, reason: str, advice: str = "") -> Finding:
        return cls(Evidence.CHANGED, reason, advice)

    @classmethod
    def suspected(cls, reason: str, advice: str = "") -> Finding:
        return cls(Evidence.SUSPECTED, reason, advice)

    @property
    def is_inexact(self) -> bool:
        return self.evidence is not Evidence.SUSPECTED

    def record(self, step: int) -> EventRecord:
        """Return the journal's event."""
        # Older releases read the grade from the phrase.
        reason = f"{INEXACT_RESUME}: {self.reason}" if self.is_inexact else self.reason
        kind = DIVERGED if self.is_inexact else UNCHECKED
        return kind.record(step, {"reason": reason, "evidence": self.evidence.value})


def is_inexact(texts: Iterable[str]) -> bool:
    """Return True if any of a journal's texts carries the phrase."""
    return any(INEXACT_RESUME in text for text in texts)
