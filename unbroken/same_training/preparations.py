"""Keep a training from using the data of a preparation that was killed.

In `[ -e data.bin ] || python prepare.py; python train.py`, a killed `prepare.py` leaves half a
file, which the next start takes for the whole. The launcher therefore notes a killed preparation
beside the run, and refuses to train until the same program has been started again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from msgspec import Struct

from unbroken.core.errors import UnbrokenError
from unbroken.core.options.permissions import Permission, allowing
from unbroken.store.tiers.choose import tier_at
from unbroken.worker.record.storage import FOLDER, decoded, encoded

NOTES = f"{FOLDER}/preparation.notes"

KILLED = (
    "{script} was killed and has not run again, so the data that it prepares may be incomplete. "
    "Remove what it has written, and start the command again. If the training does not need it, "
    "set {allowing}"
)


class PreparationNote(Struct, frozen=True, kw_only=True):
    """Records that a program was killed, or that this is settled. See docs/format.md.

    Attributes:
        program: A digest of its arguments.
    """

    program: str
    script: str
    is_killed: bool


class Preparations:
    """The killed preparations of one command, in this launch and in earlier ones."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._killed: dict[str, str] = {}
        self._read()

    def killed(self, program: str, script: str) -> None:
        self._killed[program] = script
        self._write([PreparationNote(program=program, script=script, is_killed=True)])

    def started(self, program: str) -> None:
        if program in self._killed:
            self._forget([program])

    def forget_all(self) -> None:
        self._forget(list(self._killed))

    def refusal(self) -> str:
        """Return why no training may begin, or ""."""
        if self._killed:  # another node may have started the preparation again
            self._read()
        for script in self._killed.values():
            return KILLED.format(script=script, allowing=allowing(Permission.PREPARATION))
        return ""

    def _forget(self, programs: Iterable[str]) -> None:
        self._write(
            [
                PreparationNote(program=program, script=self._killed.pop(program), is_killed=False)
                for program in programs
            ]
        )

    def _read(self) -> None:
        with contextlib.suppress(OSError, UnbrokenError):
            for note in decoded(tier_at(self._directory).read(NOTES), PreparationNote):
                if note.is_killed:
                    self._killed[note.program] = note.script
                else:
                    self._killed.pop(note.program, None)

    def _write(self, notes: list[PreparationNote]) -> None:
        with contextlib.suppress(OSError, UnbrokenError, UnicodeError):
            if notes:
                tier_at(self._directory).append(NOTES, encoded(notes))
