"""What a restart gives up to get past an error that unbroken itself has raised (I33).

For example, a callback's `load_state_dict` raises at each restore:

1. The worker names that callback as the *suspect* of its error (`worker/suspects.py`).
2. After the second such failure, the restart policy *steps down* (`own_errors.py`).
3. All later starts of the launch leave the callback as the set-up has made it, and say so.

If the error comes again without the suspect, it was the script's, and the step is taken back.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

Level = Literal["value", "check", "data", "hook", "snapshots"]
"""What is left out: the restore of one value, the comparison of restored values with the snapshot,
the move of the data to its position, the patches of one row of `patching/table.py`, or a whole run.
"""

_SUBJECTS: dict[Level, str] = {
    "value": "the restore of {}",
    "check": "the check of {}",
    "data": "the replay of {}",
    "hook": "the hook {}",
    "snapshots": "the protection of the run",
}

_LOSSES: dict[Level, str] = {
    "value": "restarts leave that value as the set-up has made it",
    "check": "restarts do not compare them with the snapshot",
    "data": "restarts read that data from the start of its epoch, so some samples are repeated",
    "hook": "the job runs without that hook, which `unbroken doctor --patches` describes",
    "snapshots": "the job runs its plain command, with restarts and without snapshots",
}


_GUESS = "this error has appeared only after a restore, so unbroken has probably caused it"

NEXT_LAUNCH = (
    "This is probably a bug in unbroken: please report it. The next launch tries that part again."
)


class StepDown(Struct, frozen=True):
    """One part of unbroken that a start can do without.

    Attributes:
        name: What messages call the value or the data, the name of the row, or the run folder.
        checkpoint: For "snapshots", the program's own checkpoint. The plain command is stopped if
            it does not load that. It is "" if no step has been trained.
    """

    level: Level
    name: str
    checkpoint: str = ""

    @property
    def subject(self) -> str:
        """The part, as the subject of a sentence."""
        return _SUBJECTS[self.level].format(self.name)

    @property
    def notice(self) -> str:
        """What the job has given up, for the log, `status`, the alerts and the certificate."""
        text = f"After an error in {self.subject}, {_LOSSES[self.level]}."
        return f"{text} It has to resume from {self.checkpoint}." if self.checkpoint else text


class Suspect(Struct, frozen=True, kw_only=True):
    """A worker's statement that a part of unbroken has caused its error.

    Attributes:
        is_guess: The script has raised the error, and only its moment points to the restore.
        may_step_down: False under `if_unprotected="stop"`, and if trained steps would be lost.
    """

    part: StepDown
    is_guess: bool = False
    may_step_down: bool = True

    @property
    def blame(self) -> str:
        """Whose error it is, as a clause."""
        if self.is_guess:
            return _GUESS
        return f"unbroken has raised this error in {self.part.subject}"
