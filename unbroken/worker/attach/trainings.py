"""Give each training of a command a run folder of its own.

Trainings are numbered in the order in which the command starts them, across its processes. A
restart repeats that order.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import NamedTuple

from unbroken.core.attachment import ATTACHMENT, Attachment, attachment_in_force
from unbroken.core.errors import Refused, UnbrokenError
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.core.trial import trial_in_force
from unbroken.worker.attach.supervisor import join
from unbroken.worker.link import Ask, Joined, Trained, tell
from unbroken.worker.standby.parking import wait_for_promotion


class Training(NamedTuple):
    """One training of the command, counted from 1, and its run folder."""

    attachment: Attachment
    number: int
    directory: str


_last_number: int | None = None
_current: Training | None = None


def has_trained() -> bool:
    """Return True if this process has started a training."""
    return _last_number is not None


def nearest_training() -> Training | None:
    """Return the training in progress, or else the one that this process starts next.

    None if it is not attached.
    """
    attachment = attachment_in_force()
    if attachment is None:
        return _current
    return Training(attachment, _next_number(attachment), next_directory(attachment))


def next_directory(attachment: Attachment) -> str:
    """Return the run folder of the training that this process starts next."""
    trial = trial_in_force()  # `unbroken check` must not pass for a restart of the real run
    return attachment.directory_of(_next_number(attachment)) if trial is None else trial.directory


def is_resumed(directory: str) -> bool:
    """Return True if an earlier start, in this launch or another, has opened a run here or in a
    folder of the script's own.
    """
    launch = tell(Ask()) if _is_restart() else None
    return (launch is not None and bool(launch.runs)) or has_run(directory)


def _is_restart() -> bool:
    return environment("TORCHELASTIC_RESTART_COUNT", "0") != "0"


def has_run(directory: str) -> bool:
    """Return True if a run has been created in this folder."""
    from unbroken.store.paths import RUN
    from unbroken.store.tiers.choose import tier_at

    try:
        tier_at(directory).size(RUN)
    except (OSError, UnbrokenError):
        # Opening the run will report it, unless the file is merely absent.
        return False
    return True


def _next_number(attachment: Attachment) -> int:
    if _last_number is not None:
        return _last_number + 1
    # A training is recorded at its end. By then all of its ranks have begun it, so they have read
    # the same number.
    launch = None if attachment.is_rank else tell(Ask(), attachment.link)
    return 1 + (attachment.trainings_before if launch is None else launch.num_trained)


@contextlib.contextmanager
def training(trainer: str, rank: int, *, own_directory: str = "") -> Iterator[str]:
    """Yield the run folder of a new training.

    Whatever the block starts, such as an evaluation in another process, is not attached.

    Args:
        trainer: The trainer's name, for the start-up line.
        rank: This process's rank.
        own_directory: The folder of the script's own callback or checkpoint manager, if it has one.

    Raises:
        Refused: The flags ask for more processes than the command has started.
    """
    global _last_number, _current
    attachment = attachment_in_force()
    assert attachment is not None, "the patches check this first"
    if not attachment.is_rank:
        wait_for_promotion("before the training begins")
        _require_one_process(attachment)
        join(attachment, Joined("trainer"))
    directory = own_directory or next_directory(attachment)
    _last_number = number = _next_number(attachment)
    if rank == 0 and own_directory:
        logger.info(f"{trainer} already uses unbroken, so its run stays in {directory}.")
    elif rank == 0 and not (_is_restart() and is_resumed(directory)):
        logger.info(f"Attached to {trainer}.")
    del os.environ[ATTACHMENT]
    _current = Training(attachment, number, directory)
    try:
        yield directory
    finally:
        _current = None
        os.environ[ATTACHMENT] = attachment.encoded()
    if environment("LOCAL_RANK", "0") == "0":
        tell(Trained(number), attachment.link)


def _require_one_process(attachment: Attachment) -> None:
    """Otherwise each node would train on its own, or most devices would stay idle."""
    for name in ("nnodes", "nproc_per_node"):
        flag = attachment.flags.get(name, "=1")
        if not flag.endswith("=1"):
            raise Refused(
                f"{flag} is for the launcher inside the command, but the command trains without "
                "one. Make it use torchrun (LLaMA-Factory: FORCE_TORCHRUN=1, ms-swift: "
                "NPROC_PER_NODE), or give the Python script itself"
            )
