"""Why this process has started, as seen from the run that it opens.

After an automatic restart, the job must be the same as before. A person who starts the command
again may have changed it on purpose. The code that opens a run tells these apart by `StartReason`.
"""

from __future__ import annotations

import enum

from unbroken.core.launch.timestamps import without_time
from unbroken.core.ports import environment
from unbroken.core.scheduler.scheduler_job import is_requeued, launch_of_job
from unbroken.worker import link
from unbroken.worker.record.current import launch_record
from unbroken.worker.record.entries import Opened


class StartReason(enum.Enum):
    FIRST_LAUNCH = "no launch is known to have opened the run"
    RESTART = "the launcher has started the workers again"
    REQUEUE = "the scheduler has started the job again"
    RELAUNCH = "a person has started a command again, and may have changed it on purpose"

    @property
    def is_automatic(self) -> bool:
        return self in (StartReason.RESTART, StartReason.REQUEUE)


def attempt() -> int:
    """Return the launcher's restart count, or 0 without a launcher."""
    text = environment(link.ATTEMPT_VARIABLE)
    return int(text) if text.isdigit() else 0


def reason_after(last_launch: str | None) -> StartReason:
    """Return the reason of this start, if the launch with that id has had the run before.

    A restart before the run was opened still has the reason of its launch.

    Args:
        last_launch: "" for one under another launcher, and None if there has been none.
    """
    launch = link.tell(link.Ask())
    own_launch = "" if launch is None else launch.id
    # Plain torchrun only counts its restarts.
    is_same_launch = own_launch == last_launch if own_launch else attempt() > 0
    if is_same_launch:
        is_new_pod = not attempt() and last_launch == launch_of_job()
        return StartReason.REQUEUE if is_new_pod else StartReason.RESTART
    if is_requeued():
        return StartReason.REQUEUE
    return StartReason.FIRST_LAUNCH if last_launch is None else StartReason.RELAUNCH


def start_reason(directory: str, *, counts_this_round: bool = False) -> StartReason:
    """Return the reason of this start for the run in a folder, or for one of its branches.

    Args:
        counts_this_round: Opening the run once more is a restart too, as when a framework
            replaces its workers without the launcher.
    """

    def is_this_run(folder: str) -> bool:
        return f"{without_time(folder)}/".startswith(f"{without_time(directory)}/")

    launch = link.tell(link.Ask())
    if launch is not None and any(
        is_this_run(run.directory) and (counts_this_round or run.attempt < attempt())
        for run in launch.runs
    ):
        return StartReason.RESTART
    # A spare's launcher, or one that was itself started again, has seen no earlier round.
    record = launch_record()
    last_launch = None
    if record is not None:
        for line in record.history.lines:
            if isinstance(line.entry, Opened) and is_this_run(line.entry.directory):
                last_launch = record.history.launch_of(line)
    return reason_after(last_launch)
