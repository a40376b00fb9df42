"""Find the other runs of an attached command that has several trainings, such as a sweep."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from unbroken.core.launch.attachment import Attachment

if TYPE_CHECKING:
    from unbroken.same_training.runs import RunNote

MAX_NUMBER = 10
"""The last training to look for. In a bucket, each one costs a request."""
MAX_NAMED = 3
TIMEOUT_S = 2.0


def describe_other_trainings(reference: str) -> str:
    """Name the other runs of the command whose first run is `reference`, or return "".

    `reference` may select a branch or a step. Raises the errors of the storage.
    """
    from unbroken.checkpoint.reference import parse_place
    from unbroken.store.tiers.choose import is_object, named

    first = parse_place(reference).directory.rstrip("/")
    if os.path.basename(first) in (os.curdir, os.pardir):
        first = os.path.abspath(first)
    directory_of = Attachment(directory=first).directory_of
    candidates = range(2, MAX_NUMBER + 1)
    if not is_object(first) and not any(os.path.isdir(named(directory_of(n))) for n in candidates):
        return ""  # the usual case, which need not wait for the import below

    from unbroken.same_training.runs import MAX_GAP

    first_note = _read_note(first)
    if first_note is None:
        return ""
    numbers = [1]
    for number in candidates:
        if number > numbers[-1] + MAX_GAP:
            break
        note = _read_note(directory_of(number))
        if note is not None and _is_same_command(first_note, note):
            numbers.append(number)
    others = [directory_of(number) for number in numbers[1:]]
    if not others:
        return ""
    may_have_more = numbers[-1] + MAX_GAP > MAX_NUMBER
    count = f"at least {len(numbers)}" if may_have_more else str(len(numbers))
    return f"{first} has the first of {count} trainings of its command. {_name_others(others)}"


def _read_note(directory: str) -> RunNote | None:
    """Return the newest note of an attached run, or None for any other folder."""
    from unbroken.same_training.runs import NOTES, RunNote
    from unbroken.store.tiers.choose import tier_at
    from unbroken.worker.record.storage import decoded

    try:
        data = tier_at(directory, retry_s=0, timeout_s=TIMEOUT_S).read(NOTES)
    except (FileNotFoundError, NotADirectoryError):
        return None
    notes: list[RunNote] = list(decoded(data, RunNote))
    return notes[-1] if notes else None


def _is_same_command(one: RunNote, other: RunNote) -> bool:
    """Return False for runs that were attached separately, and only have similar names.

    An edited command changes the digest only in the runs that it opens. The time of their first
    launch stays.
    """
    return one.command == other.command or 0 < one.launched_s == other.launched_s


def _name_others(others: list[str]) -> str:
    if len(others) == 1:
        return f"The other is in {others[0]}."
    listed = others if len(others) <= MAX_NAMED else [*others[:MAX_NAMED], "so on"]
    return f"The others are in {', '.join(listed[:-1])} and {listed[-1]}."
