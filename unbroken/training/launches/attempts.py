"""Record the runs that each attempt of a launch opens, so that a restart cannot silently start from
scratch (I10).

The launcher keeps the list, because it outlives the workers. If attempt 0 has opened `runs/a`, then
attempt 1 must find a run there, and an empty folder is an error.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from unbroken.core.host.hosts import node_timeout_s
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.limits import REPLY_TIMEOUT_S
from unbroken.core.ports import Clock, environment
from unbroken.core.protocol.messages import Note
from unbroken.worker import link
from unbroken.worker.attach.trainings import nearest_training
from unbroken.worker.attached_link import own_placeholder
from unbroken.worker.start_reason import attempt

Opened = tuple[int, str]
"""(attempt, folder) of one run that was opened."""


def wait_for_other_tasks(location: str, lineage: str, clock: Clock) -> bool:
    """Name the run that this worker is about to open, and wait while the launcher compares it with
    those of the other Slurm tasks.

    Returns True if another task has asked for the run first. The launcher may also kill this
    process, and start the tasks again as one job (`cluster/launcher/task_vote.py`).
    """
    opening = link.Opening(os.fsencode(f"{location}\0{lineage}"))
    deadline_s = clock.monotonic() + 4 * node_timeout_s() + REPLY_TIMEOUT_S
    while (
        (launch := link.tell(opening)) is not None
        and launch.is_undecided
        and clock.monotonic() < deadline_s
    ):
        if launch.refused == opening.run:
            return True
        clock.sleep(0.05)
    return False


def tell_launcher(directory: str, lineage: str = MAIN_LINEAGE, first_rank: int = 0) -> None:
    """Record an opened run, so that the launcher keeps its agent alive and later attempts expect to
    find it.
    """
    # Under mpirun, each of a host's ranks has a launcher of its own.
    is_only_rank = environment("GROUP_WORLD_SIZE", "0") == environment("WORLD_SIZE")
    if is_only_rank or environment("LOCAL_RANK", "0") == "0":
        link.tell(link.Opened(directory, lineage, first_rank, attempt()))


def tell_launcher_of_end() -> None:
    """Record that the script has ended its run.

    Until then, a restart that does not open the run has failed.
    """
    link.tell(link.Closed())


def launch_id() -> str:
    """Return a name that an automatic restart keeps and a new launch changes, or "" under another
    launcher.
    """
    launch = link.tell(link.Ask())
    return "" if launch is None else launch.id


def launchers_notes() -> list[Note]:
    """Return the events that the launcher could not leave with the coordinator, because this node
    did not have rank 0 before.
    """
    launch = link.tell(link.Ask())
    return [] if launch is None else launch.notes


def opened_so_far() -> list[Opened] | None:
    """Return the runs that this launch has opened, in order.

    Returns None under another launcher, which does not record them.
    """
    launch = link.tell(link.Ask())
    return None if launch is None else [(run.attempt, run.directory) for run in launch.runs]


def must_find(directory: str, now: int, opened: Sequence[Opened] | None) -> tuple[int, str]:
    """Decide whether an empty `directory` is an error, because a restart must find its run there.

    A job may open several runs in sequence, as a sweep does. Suppose that attempt 0 has opened `a`
    and `b`, and attempt 1 now opens a folder:

    - `a` or `b` must hold a run.
    - `c` may be new if attempt 1 has opened `b` already, because the sweep has then gone on.
    - Otherwise `c` must hold a run too. The working directory has changed, and a relative path that
      meant `b` now points elsewhere.

    Args:
        now: The current attempt.
        opened: The result of `opened_so_far`.

    Returns:
        `now` if the folder must hold a run, else 0. The second value is "", except in the third
        case, where it is the folder that was opened last (`b`).
    """
    if now == 0 or opened is None:
        return now, ""
    before = [folder for number, folder in opened if number < now]
    training = nearest_training()
    # The launcher has chosen this folder, and the command's other programs do not run again.
    is_numbered = training is not None and training.is_in_numbered_folder
    if training is not None and is_numbered and (own_placeholder() or training.is_task):
        before = [folder for folder in before if folder == directory]
    again = {folder for number, folder in opened if number == now}
    if not before or (directory not in before and before[-1] in again):
        return 0, ""
    return now, "" if directory in before else before[-1]
