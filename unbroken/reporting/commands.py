"""The commands that have trained a run, and what each start has changed.

The dashboard and the HTML report list these changes, such as "--lr 1e-4 (was --lr 3e-4)".
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Sequence

from msgspec import Struct

from unbroken.core.journal.events import START
from unbroken.reporting.attempt import Attempt

_ARGUMENT = re.compile(r"--?[A-Za-z][^\s=]* (?!--?[A-Za-z-])\S+|\S+")
"""A flag with its value, or any other word."""


class Change(Struct, frozen=True):
    """Something that has differed since the start at `step`."""

    step: int
    text: str


class Commands(Struct, frozen=True):
    """The newest command, or "" if none is recorded, and the changes in their order."""

    newest: str = ""
    changes: list[Change] = []


def commands_of(attempts: Sequence[Attempt]) -> Commands:
    """Compare each start's command with the one before, and add what its restore has found."""
    newest, changes = "", []
    for attempt in attempts:
        start = attempt.events.get(START.name)
        command = str(start.facts.get("command", "")) if start else ""
        texts = _edits(newest, command) if newest and command else []
        changes += [
            Change(attempt.generation.base_step, text) for text in (*texts, *attempt.differences)
        ]
        newest = command or newest
    return Commands(newest, changes)


def _edits(before: str, after: str) -> list[str]:
    old, new = _ARGUMENT.findall(before), _ARGUMENT.findall(after)
    edits = []
    for kind, *ends in difflib.SequenceMatcher(None, old, new, autojunk=False).get_opcodes():
        removed, added = " ".join(old[ends[0] : ends[1]]), " ".join(new[ends[2] : ends[3]])
        if kind == "replace":
            edits.append(f"{added} (was {removed})")
        elif kind != "equal":
            edits.append(f"added {added}" if added else f"removed {removed}")
    return edits
