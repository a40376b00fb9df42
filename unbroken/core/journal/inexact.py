"""Findings: reasons why a resumed run may differ from an uninterrupted one.

For example, a value could not be restored, or a repeated step has another loss. The kind of finding
decides whether the start trains on, and how the resume is graded. docs/format.md has the stored
form.

| The finding                   | The start                        | Its grade    |
|-------------------------------|----------------------------------|--------------|
| `suspected`                   | goes on                          | not verified |
| `changed`                     | goes on                          | inexact      |
| `lost`, `differed`            | stops, unless the user allows it | inexact      |
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import Final

from msgspec import Struct

from unbroken.core.journal.events import DIVERGED, HALTED, UNCHECKED
from unbroken.core.journal.records import EventRecord, Record
from unbroken.core.options.permissions import Permission

INEXACT_RESUME: Final = "inexact resume"
"""The phrase that marks a stored text as inexact. It is part of the format, so never reword it."""

FINDINGS: Final = (DIVERGED.name, UNCHECKED.name, HALTED.name)
"""The names of the events that store a `Finding`."""

_WITH = f"{INEXACT_RESUME} with "


class Evidence(str, Enum):
    """What a finding rests on. The values are stored."""

    DIFFERED = "differed"
    """Something that training uses was compared with its first attempt, and is not equal."""
    CHANGED = "changed"
    """A known change alters the result, such as another batch split."""
    SUSPECTED = "suspected"
    """Something may not have been restored, or may not matter. Nothing has measured its effect."""


class Finding(Struct, frozen=True):
    """One reason why a resume is, or may be, inexact.

    Attributes:
        reason: A clause that names it, such as "`loader.table` could not be restored".
        advice: Sentences that tell the user what to do. They are not journalled.
        needs: The word of `if_changed` without which training may not go on, if any.
        is_seen: Of a suspicion: it follows from a differing value, and is printed.
    """

    evidence: Evidence
    reason: str
    advice: str = ""
    needs: Permission | None = None
    is_seen: bool = False

    @classmethod
    def differed(
        cls, reason: str, advice: str = "", needs: Permission = Permission.LOST
    ) -> Finding:
        """Something that training uses is not what it was in the first attempt."""
        return cls(Evidence.DIFFERED, reason, advice, needs)

    @classmethod
    def lost(cls, reason: str, advice: str = "", needs: Permission = Permission.LOST) -> Finding:
        """State or a file is known to be lost. Pass `Permission.DATA` for a sample that would be
        used twice or never, and `Permission.SETTINGS` for a setting that would be ignored.
        """
        return cls(Evidence.CHANGED, reason, advice, needs)

    @classmethod
    def changed(cls, reason: str, advice: str = "") -> Finding:
        """Only the rounding or the random draws are different."""
        return cls(Evidence.CHANGED, reason, advice)

    @classmethod
    def suspected(cls, reason: str, advice: str = "", *, is_seen: bool = False) -> Finding:
        return cls(Evidence.SUSPECTED, reason, advice, is_seen=is_seen)

    @classmethod
    def of_text(cls, text: str, evidence: Evidence = Evidence.CHANGED) -> Finding:
        """Read a stored text, such as one of a `BeginRecord`'s differences.

        It has this `evidence` if it contains `INEXACT_RESUME`, and is a suspicion otherwise.
        """
        if INEXACT_RESUME not in text:
            return cls.suspected(text)
        return cls(evidence, text.removeprefix(f"{INEXACT_RESUME}: ").removeprefix(_WITH))

    @classmethod
    def of_record(cls, record: EventRecord) -> Finding:
        """Read a `DIVERGED` or `UNCHECKED` event of any release."""
        reason, evidence = str(record.facts.get("reason")), record.facts.get("evidence")
        if record.name == UNCHECKED.name:
            # Older releases stored "that ...".
            return cls.suspected(reason if evidence else f"it is assumed {reason}")
        is_known = evidence == Evidence.CHANGED.value
        return cls.of_text(reason, Evidence.CHANGED if is_known else Evidence.DIFFERED)

    @property
    def is_inexact(self) -> bool:
        return self.evidence is not Evidence.SUSPECTED

    def record(self, step: int) -> EventRecord:
        """Return the journal's event."""
        # The format requires this phrase, which `of_record` and the views of a run rely on.
        reason = f"{INEXACT_RESUME}: {self.reason}" if self.is_inexact else self.reason
        kind = DIVERGED if self.is_inexact else UNCHECKED
        return kind.record(step, {"reason": reason, "evidence": self.evidence.value})


class Halt(Struct, frozen=True):
    """Why a start has ended instead of training on. No later start is compared with its steps.

    Attributes:
        discards: The next start goes back to before this one. Otherwise it may use this one's
            snapshots, and then has the same finding.
        back_to: The next start goes back to this step, whose checkpoint lacks the loss.
    """

    finding: Finding
    discards: bool = False
    back_to: int | None = None

    @classmethod
    def among(cls, records: Iterable[Record]) -> Halt | None:
        """Return the first halt in a generation's records, or None."""
        for record in records:
            if isinstance(record, EventRecord) and record.name == HALTED.name:
                facts = record.facts
                needs = next((one for one in Permission if one.value == facts.get("needs")), None)
                finding = Finding.lost(str(facts.get("reason")), needs=needs or Permission.LOST)
                back_to = str(facts.get("back_to"))
                step = int(back_to) if back_to.isdecimal() else None
                return cls(finding, facts.get("discards") == "true", step)
        return None

    @property
    def facts(self) -> dict[str, str]:
        """The facts of its `HALTED` event."""
        needs = self.finding.needs or Permission.LOST
        discards = "true" if self.discards else "false"
        facts = {"reason": self.finding.reason, "needs": needs.value, "discards": discards}
        return facts if self.back_to is None else facts | {"back_to": str(self.back_to)}


def is_inexact(texts: Iterable[str]) -> bool:
    """Return True if any of a journal's texts contains `INEXACT_RESUME`."""
    return any(INEXACT_RESUME in text for text in texts)
