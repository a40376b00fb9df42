"""Find a run whose folder is named after the time of the start, as Hydra's is, and so changes with
each restart.

For example, the script opens `outputs/10-00-00/run`, and after a restart `outputs/10-05-12/run`.
The session then opens the first folder again.

Two paths name the same run only if they differ in nothing but such a time. Any other difference may
be a sweep's next job, which must never continue from another job's state.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence

from unbroken.core.launch.timestamps import without_time
from unbroken.core.log import logger
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import is_object, tier_at
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.together import together
from unbroken.training.launches.attempts import Opened, opened_so_far
from unbroken.worker.start_reason import attempt


def earlier_folder(directory: str, now: int, opened: Sequence[Opened]) -> str:
    """Return the folder in which an earlier attempt kept this run, or "" unless there is exactly
    one candidate.
    """
    before = {folder for number, folder in opened if number < now}
    again = {folder for number, folder in opened if number == now}
    alike = {folder for folder in before if without_time(folder) == without_time(directory)}
    if len(alike) != 1 or alike & again:  # a sweep whose jobs differ only in their times
        return ""
    return alike.pop()


def agree_on_folder(directory: str, exchange: Exchange) -> str:
    """Return the folder to open instead of `directory`, which is usually the same.

    Call on all ranks.

    Ranks that have read the clock separately take rank 0's folder. After a restart, all take that
    of the earlier attempt.
    """
    own = directory, earlier_folder(directory, attempt(), opened_so_far() or ())
    named: list[tuple[str, str]] = exchange.share(own, tuple[str, str])
    first = named[0][0]
    if any(without_time(folder) != without_time(first) for folder, _ in named):
        return directory  # `Nodes` compares the real folders, and explains a difference
    # A node that has just joined knows of no earlier attempt.
    earlier = next((folder for _, folder in named if folder), first)
    if earlier == first:
        return first
    is_moved = together(exchange, lambda: exchange.rank == 0 and _redirect(first, earlier))
    return earlier if exchange.share(is_moved, bool)[0] else first


def _redirect(directory: str, earlier: str) -> bool:
    """Leave a link to the earlier folder, for the script's own later use.

    Returns False if `directory` has a run of its own.
    """
    if Repository.exists(tier_at(directory)):
        return False
    logger.info(
        f"{directory} is named after the time of this restart, so the run continues in {earlier}"
    )
    if not is_object(directory):
        with contextlib.suppress(OSError):  # the script may have created the folder itself
            os.makedirs(os.path.dirname(directory), exist_ok=True)
            os.symlink(earlier, directory)
    return True
