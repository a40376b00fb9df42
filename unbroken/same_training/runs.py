"""Read and write the notes in a command's run folders (`x`, `x-2` and so on).

The outermost launcher notes which program has trained each run, so that `numbering.py` can give
that program the same run at a later launch.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from pathlib import Path

from msgspec import Struct, structs

from unbroken.core.errors import UnbrokenError
from unbroken.core.launch.attachment import Attachment
from unbroken.core.limits import MAX_RANKS_READ
from unbroken.same_training.inputs import VARIABLE
from unbroken.same_training.programs import Words
from unbroken.same_training.settings import read_launches
from unbroken.store.heads import locate
from unbroken.store.logs.ending import is_finished, last_events
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.worker.attach.trainings import has_run
from unbroken.worker.record.entries import Entry, Line, Opened
from unbroken.worker.record.storage import FOLDER, JOURNAL, Storage, decoded, encoded

NOTES = f"{FOLDER}/training.notes"

MAX_GAP = 4
"""The search for runs ends after this many numbers without one. A person may have removed some."""


class RunNote(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Describes the training of a run. It is stored: see docs/format.md.

    Attributes:
        words, variables, undated: Digests of its program's arguments and variables, as in `Words`.
        command: A digest of the attached command and of its script.
        is_task: A child of `multiprocessing` or a search has trained it.
        is_trial: A hyperparameter search has trained it, and need not come back to it.
        launched_s, opened_s: When its first launch began, and when the run was created.
        folders: The working directories of its processes.
        streams: The files that the job had open for writing when the run was opened.
        is_running: Its program, below a shell or a driver, has not been seen to end by itself.
        number: The place of its folder among `x`, `x-2` and so on. 0 up to version 0.5.0.
    """

    words: frozenset[str] = frozenset()
    command: str = ""
    is_task: bool = False
    is_trial: bool = False
    has_one_node: bool = False
    launched_s: float = 0.0
    opened_s: float = 0.0
    folders: frozenset[str] = frozenset()
    streams: frozenset[str] = frozenset()
    is_running: bool = False
    variables: dict[str, str] = {}
    undated: dict[str, str] = {}
    number: int = 0

    @property
    def stored_words(self) -> Words:
        return Words(all=self.words, variables=self.variables, undated=self.undated)


class Runs:
    """The existing runs of an attached command, by number.

    Args:
        private: The folder of this node's copies of the launch records.
    """

    def __init__(self, attachment: Attachment, private: Path) -> None:
        self.directory_of = attachment.directory_of
        self._private = private
        self._notes: dict[int, RunNote] = {}
        self._read: dict[int, set[str] | None] = {}

    def notes(self) -> dict[int, RunNote]:
        """Return each run's note by number.

        Until a run is found, each call looks again, because another node may create one.
        """
        if not self._notes:
            for number in itertools.count(1):
                if number > max(self._notes, default=0) + MAX_GAP:
                    break
                if has_run(self.directory_of(number)):
                    self._notes[number] = self._read_note(number)
        return self._notes

    def write_note(self, number: int, note: RunNote) -> None:
        note = structs.replace(note, number=number)
        if self.notes().get(number) != note:
            self._notes[number] = note
            with contextlib.suppress(OSError, UnbrokenError, UnicodeError):
                tier_at(self.directory_of(number)).append(NOTES, encoded([note]))

    def _read_note(self, number: int) -> RunNote:
        notes = [RunNote()]
        with contextlib.suppress(OSError, UnbrokenError):
            notes += decoded(tier_at(self.directory_of(number)).read(NOTES), RunNote)
        return notes[-1]

    def variables_read(self, number: int) -> set[str] | None:
        """Return the variables that the run's program has read, or None without a record."""
        if number not in self._read:
            launches = read_launches(self.directory_of(number))
            inputs = {name for one in launches if one.has_all_variables for name in one.inputs}
            names = {name.removeprefix(VARIABLE) for name in inputs if name.startswith(VARIABLE)}
            self._read[number] = names if inputs else None
        return self._read[number]

    def is_finished(self, number: int) -> bool:
        return bool(run_is_finished(self.directory_of(number)))

    def entries(self, number: int) -> Iterator[Entry]:
        """Yield the launch record of the process that has trained this run, some of it twice."""
        directory = self.directory_of(number)
        for folder in self._private.glob("*/"):
            entries = [line.entry for line in Storage(folder, "", "", 0).read_private()]
            if any(isinstance(one, Opened) and one.directory == directory for one in entries):
                yield from entries
        with contextlib.suppress(OSError, UnbrokenError):
            tier = tier_at(directory)
            for program in set(tier.folders(FOLDER)) - {"kept"}:
                paths = [one for one in tier.list(f"{FOLDER}/{program}") if one.endswith(JOURNAL)]
                for path in paths[:MAX_RANKS_READ]:
                    yield from (line.entry for line in decoded(tier.read(path), Line))


def run_is_finished(directory: str) -> bool | None:
    """Return whether the training has reached its end, or None without a readable run."""
    try:
        folder, lineage = locate(directory)
        repository = Repository.open(tier_at(folder), lineage)
        events = last_events(repository.tier, repository.lineage, repository.log.state.generations)
    except (UnbrokenError, OSError):
        return None
    return is_finished(events)
