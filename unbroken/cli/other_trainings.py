"""Find the runs beside a given one, such as `runs/x-2` beside `runs/x`.

An attached command gets them for the further trainings of a sweep. It also gets one when a finished
shell script is started again with an edited training.

Each such run has a *note* (`RunNote`) with its number, its command and the time of its launch.
Numbers may be missing, so a search goes on for `MAX_GAP` numbers after the last run that it finds.
"""

from __future__ import annotations

import os
import re
import sys
from typing import TYPE_CHECKING, NamedTuple

from unbroken.core.launch.attachment import Attachment

if TYPE_CHECKING:
    from unbroken.same_training.runs import RunNote

MAX_NUMBER = 10
"""How many folders to look at, with the given one. In a bucket, each one costs a request."""
MAX_NAMED = 3
TIMEOUT_S = 2.0

_NUMBERED = re.compile(r"(.+)-([1-9]\d{0,5})")


def describe_other_trainings(reference: str) -> str:
    """Name the runs that a person who gives `reference` may have meant instead, or return "".

    Those are the other runs of a command whose first run is `reference`, and a newer run that a
    later launch has begun beside it. `reference` may select a branch or a step. Raises the errors
    of the storage.
    """
    from unbroken.checkpoint.reference import parse_place
    from unbroken.store.tiers.choose import is_object, named

    given = parse_place(reference).directory.rstrip("/")
    if os.path.basename(given) in (os.curdir, os.pardir):
        given = os.path.abspath(given)
    # `x-2` may be the second run of `x`, or the first of a command that was attached to `x-2`.
    places = [_Place(given, 1)]
    if numbered := _NUMBERED.fullmatch(given):
        places.append(_Place(numbered[1], int(numbered[2])))
    following = (directory for place in places for directory in place.following().values())
    if not is_object(given) and not any(os.path.isdir(named(one)) for one in following):
        return ""  # the usual case, which need not wait for the imports that reading a note takes

    own = _read_note(given)
    if own is None:
        return ""
    place = places[-1] if own.number == places[-1].number else places[0]
    others = _related_notes(place, own)
    of_command = [number for number, note in others.items() if _is_same_command(own, note)]
    if place.number > 1:  # that training of the command was chosen on purpose
        of_command = []
    newer = [
        number
        for number, note in others.items()
        if note.launched_s > own.launched_s and number not in of_command
    ]
    sentences = [_describe_command(place, of_command)] if of_command else []
    if newer:
        newest = max(newer, key=lambda number: (others[number].launched_s, number))
        sentences.append(f"A later launch has begun a newer run in {place.following()[newest]}.")
    return " ".join(sentences)


def last_training(directory: str) -> str:
    """Return the folder of the last training that the command attached to `directory` has begun."""
    own = _read_note(directory)
    later = {} if own is None else _related_notes(_Place(directory, 1), own, limit=sys.maxsize)
    return Attachment(directory=directory).directory_of(max(later, default=1))


class _Place(NamedTuple):
    """A run's folder, as the folder that was attached and the run's number there."""

    attached: str
    number: int

    def following(self) -> dict[int, str]:
        """Return the folders to look at for later runs, by number."""
        directory_of = Attachment(directory=self.attached).directory_of
        numbers = range(self.number + 1, self.number + MAX_NUMBER)
        return {number: directory_of(number) for number in numbers}


def _related_notes(place: _Place, own: RunNote, limit: int = MAX_NUMBER) -> dict[int, RunNote]:
    """Return the notes of the later runs that were attached to the same folder, by number."""
    from unbroken.same_training.runs import MAX_GAP

    notes: dict[int, RunNote] = {}
    for number in range(place.number + 1, place.number + limit):
        if number > max(notes, default=place.number) + MAX_GAP:
            break
        note = _read_note(Attachment(directory=place.attached).directory_of(number))
        if note is not None and (note.number == number or _is_same_command(own, note)):
            notes[number] = note
    return notes


def _describe_command(first: _Place, later_numbers: list[int]) -> str:
    from unbroken.same_training.runs import MAX_GAP

    num_trainings = 1 + len(later_numbers)
    may_have_more = later_numbers[-1] + MAX_GAP > MAX_NUMBER
    count = f"at least {num_trainings}" if may_have_more else str(num_trainings)
    others = _name_others([first.following()[number] for number in later_numbers])
    return f"{first.attached} has the first of {count} trainings of its command. {others}"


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
