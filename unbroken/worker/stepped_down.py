"""What this start leaves out, because its launcher has stepped down after an error of ours.

For example, if one of our hooks keeps raising, the launcher restarts the workers without that hook.
`core/restarts/step_down.py` has the rules, and this module reads their result in a worker.
"""

from __future__ import annotations

from unbroken.core.restarts.step_down import SHORTCUTS, StepDown
from unbroken.patching.patch import leave_out
from unbroken.patching.table import ROWS
from unbroken.store.tiers.choose import absolute
from unbroken.worker.link import Ask, tell


def step_downs() -> tuple[StepDown, ...]:
    """Ask the launcher. Without one, nothing is left out."""
    launch = tell(Ask())
    return () if launch is None else launch.step_downs


def leave_out_hooks() -> None:
    """Undo the patches that the job runs without, and ignore them from now on."""
    for part in step_downs():
        if part.level == "hook":
            leave_out(ROWS[part.name.upper()])


def is_plain(directory: str) -> bool:
    """Return True if the training of this run folder goes on without its run."""
    folders = [part.name for part in step_downs() if part.level == "snapshots"]
    return bool(folders) and absolute(directory) in folders


def allows_shortcuts() -> bool:
    """Return False once the launcher has turned off the shortcuts that make a start quicker.

    It does so when a repeated step has differed, and a shortcut may be why.
    """
    return SHORTCUTS not in step_downs()
