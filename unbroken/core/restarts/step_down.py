"""What a restart gives up to get past an error that unbroken itself has raised (I33).

For example, our hook into a progress bar raises with a new release of its library:

1. The worker names that hook as the *suspect* of its error (`worker/suspects.py`).
2. After the second such failure, the restart policy *steps down* (`own_errors.py`).
3. All later starts of the launch run without the hook, and say so.

If the error comes again without the suspect, it was the script's, and the step is taken back.
State is never given up in this way: see `training/session/decision.py`.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

Level = Literal["value", "check", "data", "hook", "shortcuts", "snapshots"]
"""A part of unbroken: the restore of one value, the comparison of restored values with the
snapshot, the move of the data to its position, the patches of one row of `patching/table.py`, all
that makes a start quicker, or a whole run.

A job does without "value", "check" or "data" only if `if_changed` allows it, and without
"snapshots" only if it is attached and has trained no step.
"""

_SUBJECTS: dict[Level, str] = {
    "value": "the restore of {}",
    "check": "the check of {}",
    "data": "the replay of {}",
    "hook": "the hook {}",
    "shortcuts": "the quick start",
    "snapshots": "the protection of the run",
}

_LOSSES: dict[Level, str] = {
    "value": "restarts leave that value as the set-up has made it",
    "check": "restarts do not compare them with the snapshot",
    "data": "restarts read that data from the start of its epoch, so some samples are repeated",
    "hook": "the job runs without that hook, which `unbroken doctor --patches` describes",
    "shortcuts": "restarts import and read everything as the first start has, which takes longer",
    "snapshots": "the job runs its plain command, with restarts and without snapshots",
}

_GUESS = "this error has appeared only after a restore, which may have caused it"


class StepDown(Struct, frozen=True):
    """A part of unbroken that a restart can leave out.

    Attributes:
        name: What messages call the value or the data, the name of the row, or the run folder.
    """

    level: Level
    name: str

    @property
    def subject(self) -> str:
        """The part, as the subject of a sentence."""
        return _SUBJECTS[self.level].format(self.name)

    @property
    def notice(self) -> str:
        """What the job has given up, for the log, `status`, the alerts and the certificate."""
        if self == SHORTCUTS:
            return f"After a repeated step has differed, {_LOSSES[self.level]}."
        return f"After an error in {self.subject}, {_LOSSES[self.level]}."

    @property
    def advice(self) -> str:
        """What a person should do about it."""
        again = "The next launch tries that part again."
        if self == SHORTCUTS:
            return again
        return f"This is probably a bug in unbroken: please report it. {again}"


SHORTCUTS = StepDown("shortcuts", "")


class Suspect(Struct, frozen=True, kw_only=True):
    """A worker's statement that a part of unbroken has caused its error.

    Attributes:
        is_guess: The script has raised the error, and only its moment points to the restore.
        may_step_down: False under `if_unprotected="stop"`, and if that would lose steps or samples.
    """

    part: StepDown
    is_guess: bool = False
    may_step_down: bool = True

    @property
    def blame(self) -> str:
        """Whose error it is, as a clause."""
        if self.part == SHORTCUTS:
            return "a shortcut of the restart may have caused that"
        if self.is_guess:
            return _GUESS
        return f"unbroken has raised this error in {self.part.subject}"
