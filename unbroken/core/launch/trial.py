"""The request that `unbroken check` passes to an unmodified script, in an environment variable.

The check tests whether the script resumes exactly. A *trial* is one short run of the script in a
scratch folder. A copy of that folder after a step stands for a kill at that step. Here a *cut* is a
step after which `--loops` ends a long epoch early, and not a set of snapshots.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
from msgspec import Struct

from unbroken.core.ports import environment

TRIAL = "UNBROKEN_TRIAL"

EVENTS = {
    "epoch": "an epoch's end",
    "evaluation": "an evaluation",
    "save": "the program's own save",
}


class Course(Struct):
    """What an open-ended trial has met after its `kill_step`.

    Attributes:
        counts: For each of `EVENTS`, the number of steps with it.
        points: The steps that have followed the first event of a kind. The folder is copied there.
        cuts: The steps after which `--loops` has ended a long epoch early.
        stop_step: Where it was stopped, or None if the training has ended by itself.
    """

    counts: dict[str, int] = {}
    points: list[int] = []
    cuts: list[int] = []
    stop_step: int | None = None


class Progress(Struct):
    """The `EVENTS` of this process since its last step, and the `cuts` of its trial."""

    events: set[str] = set()
    cuts: set[int] = set()


PROGRESS = Progress()


class Trial(Struct, frozen=True, kw_only=True):
    """Train in `directory` instead of the script's run folder, and exit after `last_step`.

    After `kill_step`, the folder is copied to each of `copies`, as a kill at that moment would
    leave it.

    Attributes:
        is_open_ended: Go on after `last_step` to see the `EVENTS`, as `trial_course.py` decides.
        cuts: The steps after which `--loops` ends an epoch early.
        files: The folder in which an attached program's changes to files are listed, or "".
        needs_privileges: That program starts a setuid program.
    """

    directory: str
    kill_step: int
    last_step: int
    copies: tuple[str, ...] = ()
    is_open_ended: bool = False
    cuts: tuple[int, ...] = ()
    files: str = ""
    needs_privileges: bool = False

    def copy_at(self, step: int) -> str:
        """Return where the folder is kept as it was after this step."""
        return f"{self.directory}.{step}"

    def note_end(self) -> None:
        """Call before a rank exits because the trial is over."""
        Path(self.end_file).touch()

    @property
    def course_file(self) -> str:
        return f"{self.directory}.course"

    @property
    def ranks_file(self) -> str:
        """Each rank holds a shared lock on this file, from the run's start until it exits."""
        return f"{self.directory}.ranks"

    @property
    def end_file(self) -> str:
        """Exists once the check itself ends the ranks, after the trial's last step."""
        return f"{self.directory}.ended"

    @property
    def stores(self) -> str:
        """The parent of the scratch folders that stand in for those of `Store` and DCP."""
        return f"{self.directory}.stores"

    @property
    def carried_file(self) -> str:
        """Where `follow` lists the variables that seem to carry data from one iteration to the
        next.
        """
        return f"{self.directory}.carried"

    @property
    def unsaved_file(self) -> str:
        """Where a run with `--loops` lists the variables that it cannot save, one on each line."""
        return f"{self.directory}.unsaved"

    @property
    def held_folder(self) -> str:
        """Where each rank lists the hashes of all tensors that its trainer can reach."""
        return f"{self.directory}.held"

    @property
    def saved_steps(self) -> tuple[int, ...]:
        return self.kill_step, self.kill_step + 1, self.last_step


def trial_in_force() -> Trial | None:
    """Return this process's request, or None."""
    text = environment(TRIAL)
    return msgspec.json.decode(text, type=Trial) if text else None
