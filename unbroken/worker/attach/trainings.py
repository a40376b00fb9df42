"""Give each training of a command a run folder of its own.

A script may pretrain and then fine-tune, for example. The patch of a trainer runs each of them
inside `training`, which yields the folder. The outermost launcher numbers the trainings: see
`same_training/numbering.py`.

A training has an *index* in its program, from 0, and a *number* in the whole command, from 1. The
`Attachment` says how this process was started. With `is_rank`, a launcher has started it as a rank.
With `is_managed`, a framework such as Ray has. Otherwise it is a program of the command.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import NamedTuple

from unbroken.core.errors import Refused, StepLost, UnbrokenError
from unbroken.core.host.hosts import ROUND_VARIABLE
from unbroken.core.launch.attachment import ATTACHMENT, Attachment, attachment_in_force
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.worker import attached_link
from unbroken.worker.attach.supervisor import join
from unbroken.worker.attach.tasks import Task, current_task
from unbroken.worker.exits import uncatchable
from unbroken.worker.link import Ask, InPool, Joined, Trained, TrialBegins, tell
from unbroken.worker.rank_errors import note_rank
from unbroken.worker.record.current import launch_record
from unbroken.worker.standby.parking import wait_for_promotion
from unbroken.worker.start_reason import attempt


class Training(NamedTuple):
    """One training of the command, counted from 1, and its run folder."""

    attachment: Attachment
    number: int
    directory: str
    is_task: bool = False
    """A pool or a search has started it, so its program may run others at the same time."""
    is_guess: bool = False
    """No run had this program's arguments, so the launcher has guessed which one it continues."""
    is_loop: bool = False
    """It has no trainer, and is followed through the hooks in its loop."""

    @property
    def is_in_numbered_folder(self) -> bool:
        """False if the script, or `unbroken check`, has a run folder of its own."""
        return self.directory == self.attachment.directory_of(self.number)


before_training: list[Callable[[str], None]] = []
"""Called with the trainer's name, once this process is a rank."""

find_launcher: list[Callable[[Attachment], Attachment]] = []
"""Each gives the attachment of a process on another host a `link` that works there."""

_last_number: int | None = None
"""The place of this process's last training in its program, counted from 1."""
_current: Training | None = None


def has_trained() -> bool:
    """Return True if this process has started a training."""
    return _last_number is not None


def current_training() -> Training | None:
    """Return the attached training in progress."""
    return _current


def nearest_training() -> Training | None:
    """Return the training in progress, or else the one that this process starts next.

    None if it is not attached.
    """
    attachment = attachment_in_force()
    if attachment is None:
        return _current
    return _training(attachment, _next_place(attachment).number)


def may_train_plain(directory: str) -> bool:
    """Return True if this is the run folder of a training that saves as its plain command does.

    A script that names a folder itself, to `follow`, a callback or `Run`, relies on our saves.
    """
    from unbroken.store.tiers.choose import absolute

    coming = nearest_training()
    if coming is None or not coming.is_in_numbered_folder:
        return False
    return absolute(coming.directory) == absolute(directory)


def next_directory(attachment: Attachment) -> str:
    """Return the run folder of the training that this process starts next."""
    return _training(attachment, _next_place(attachment).number).directory


def _training(attachment: Attachment, number: int) -> Training:
    trial = trial_in_force()  # `unbroken check` must not pass for a restart of the real run
    directory = attachment.directory_of(number) if trial is None else trial.directory
    return Training(attachment, number, directory)


def is_resumed(directory: str) -> bool:
    """Return True if an earlier start, in this launch or another, has opened a run here or in a
    folder of the script's own.
    """
    launch = tell(Ask()) if attempt() else None
    return (launch is not None and bool(launch.runs)) or has_run(directory)


def _is_reopened(directory: str) -> bool:
    """Return True if this start continues a run that was opened before.

    That can happen in attempt 0 too, because a framework may restart its workers by itself.
    """
    if attempt():
        return is_resumed(directory)
    launch = tell(Ask())
    return launch is not None and any(run.directory == directory for run in launch.runs)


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


def has_later_run() -> bool:
    """Return True if the attached training in progress is followed by one that has begun before."""
    return _current is not None and has_run(_current.attachment.directory_of(_current.number + 1))


def has_one_node() -> bool:
    """Return True if the job runs on a single node.

    It reads `os.environb`, because a lookup in `os.environ` would tie a hot standby to the value.
    """
    variables = os.environb
    is_alone = variables.get(b"GROUP_WORLD_SIZE", b"1") == b"1"
    return is_alone and ROUND_VARIABLE.encode() not in variables


def _with_link(attachment: Attachment) -> Attachment:
    for find in find_launcher:
        attachment = find(attachment)
    return attachment


def _next_place(
    attachment: Attachment, *, begins: bool = False, task: Task | None = None
) -> attached_link.Answer:
    """Ask the launcher for the index and the number of this program's next training.

    With `begins`, the training takes that number. Otherwise the caller only looks ahead.
    """
    attachment = _with_link(attachment)
    index = _last_number
    if index is None and attachment.is_rank:
        # A rank may be a shell script. A training is counted at its end, when all its ranks have
        # read the same count.
        is_worker = str(os.getppid()) == environment("UNBROKEN_LAUNCHER_PID", str(os.getppid()))
        launch = None if is_worker else tell(Ask())
        index = max(attachment.trainings_before, 0 if launch is None else launch.num_trained)
    answer = attached_link.ask(
        attachment.link,
        attached_link.Training(
            index,
            has_one_node(),
            begins,
            attachment.is_managed,
            task.digest if task else "",
            is_trial=task is not None and task.is_trial,
        ),
    )
    if answer.refusal:
        raise Refused(answer.refusal)
    answer.index = answer.index if index is None else index
    answer.number = answer.number or answer.index + 1
    return answer


@contextlib.contextmanager
def training(
    trainer: str, rank: int, *, own_directory: str = "", is_loop: bool = False
) -> Iterator[str]:
    """Yield the run folder of a new training.

    Whatever the block starts, such as an evaluation in another process, is not attached.

    Args:
        trainer: The trainer's name, for the start-up line.
        rank: This process's rank.
        own_directory: The folder of the script's own callback or checkpoint manager, if it has one.
        is_loop: See `Training.is_loop`.

    Raises:
        Refused: The flags ask for more processes than the command has started.
    """
    global _last_number, _current
    attachment = attachment_in_force()
    assert attachment is not None, "the patches check this first"
    attachment = _with_link(attachment)
    if not attachment.is_rank:
        wait_for_promotion("before the training begins")
        with uncatchable():
            _require_one_process(attachment)
        join(attachment, Joined("trainer", is_managed=attachment.is_managed, rank=rank))
        note_rank(rank)
    for call in tuple(before_training):  # a call may remove itself
        call(trainer)
    task = None if attachment.is_rank or attachment.is_managed else current_task()
    with uncatchable():
        place = _next_place(attachment, begins=True, task=task)
        if place.repeats_set_up and (record := launch_record()) and record.history.last_launch:
            raise StepLost(
                "the set-up has repeated the random draws of another training of this command. "
                "A restart runs it with its own"
            )
    index, number = place.index, place.number
    _last_number = index + 1
    is_in_pool = task is not None and task.is_in_pool
    if is_in_pool:
        tell(InPool(is_training=True), attachment.link)
    if task is not None and task.is_trial:
        tell(TrialBegins(), attachment.link)
    directory = own_directory or _training(attachment, number).directory
    if rank == 0 and own_directory:
        logger.info(f"{trainer} already uses unbroken, so its run stays in {directory}.")
    elif rank == 0 and not _is_reopened(directory):
        logger.info(f"Attached to {trainer}.")
        if attachment.standby and not attachment.is_rank and number == 1:
            logger.warning(
                f"--standby {attachment.standby} has no effect, because the command "
                "trains without a launcher. Start the script with torchrun --nproc-per-node 1."
            )
    del os.environ[ATTACHMENT]
    _current = Training(attachment, number, directory, task is not None, place.is_guess, is_loop)
    try:
        with uncatchable(not own_directory):
            yield directory
    finally:
        _current = None
        os.environ[ATTACHMENT] = attachment.encoded()
        if is_in_pool:
            tell(InPool(is_training=False), attachment.link)
    if task is None:
        attached_link.ask(attachment.link, attached_link.TrainingEnded(index))
    tell(Trained(number), attachment.link)
    if attachment.is_rank:
        tell(Trained(index + 1))


def _require_one_process(attachment: Attachment) -> None:
    """Refuse flags for several processes if the command has no launcher to apply them.

    Otherwise each node would train on its own, or most devices would stay idle.
    """
    for name in ("nnodes", "nproc_per_node"):
        flag = attachment.flags.get(name, "=1")
        if not flag.endswith("=1"):
            raise Refused(
                f"{flag} is for the launcher inside the command, but the command trains without "
                "one. Make it use torchrun (LLaMA-Factory: FORCE_TORCHRUN=1, ms-swift: "
                "NPROC_PER_NODE), or give the Python script itself"
            )
