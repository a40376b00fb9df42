"""Connect a run to the launch record of its process (`worker/record`), and to the job's files.

`LaunchObserver` tells `worker/job_files` when the run opens, reaches a boundary and closes, so that
a restart can put the job's files back to the resumed step. The functions answer what a start asks
of the record. A process without a launcher has no record, and then nothing happens.

Each call goes through `record.call`, which turns the file hooks off meanwhile, and keeps an error
of ours from the job.
"""

from __future__ import annotations

from unbroken.core.protocol.messages import Plan
from unbroken.training.observer import Observer
from unbroken.worker.attach.placeholder import expect_training
from unbroken.worker.attach.trainings import has_one_node, nearest_training
from unbroken.worker.attached_link import HandedOver
from unbroken.worker.job_files.background import Boundary
from unbroken.worker.job_files.current import job_files
from unbroken.worker.job_files.keeper_client import KeeperClient
from unbroken.worker.record.current import launch_record


def changed_inputs(directory: str) -> list[str]:
    """Describe the files and packages that differ from those that the run was last trained with."""
    record = launch_record()
    return [] if record is None else record.call(record.changes, directory) or []


def lacks_launch_record() -> bool:
    """Return True if this attached program has run its set-up without a run's launch record."""
    record, training = launch_record(), nearest_training()
    is_attached = training is not None and training.is_in_numbered_folder
    return is_attached and record is not None and not record.process.directory


def recorded_program(directory: str) -> str:
    """Return the name of this attached program, if this run is going to hold its launch record."""
    record, training = launch_record(), nearest_training()
    if record is None or training is None or not record.process.is_attached or record.section:
        return ""
    return record.process.program if directory == training.directory else ""


def oldest_harmless_step() -> int | None:
    """Return the oldest step from which a restart changes no file again, apart from text logs.

    Returns None if that is unknown, or if nothing would cut the logs back.
    """
    files = job_files()
    if files is None or not files.record.has_outputs:
        return None
    return files.record.call(files.undo.first_step_after_changes)


def has_compared_inputs() -> bool:
    """Return True if `changed_inputs` had an earlier start to compare with."""
    record = launch_record()
    return record is not None and record.has_compared


def has_newer_save(weight_bytes: int) -> bool:
    """Return True if the script has saved its weights by itself since our last checkpoint."""
    files = job_files()
    return files is not None and bool(files.record.call(files.own_saves.is_newer, weight_bytes))


class LaunchObserver(Observer):
    """Passes a session's events on to the launch record and to the job's files.

    Args:
        is_own_loop: False for a script that uses `Run`, which looks after its own files.

    Attributes:
        keeper: The launcher's backup of this training's files, if it makes one.
    """

    def __init__(self, *, is_own_loop: bool) -> None:
        self._is_own_loop = is_own_loop
        self.keeper: KeeperClient | None = None

    def restoring(self) -> None:
        """Show the job's real files again, because the restore may need them."""
        if files := job_files():
            files.record.call(files.end_set_up)

    def opened(self, directory: str, plan: Plan, rank: int) -> None:
        """Record the run, and tell the launcher, which backs up the job's files."""
        expect_training(has_stepped=True)
        if files := job_files():
            record = files.record
            training = nearest_training()
            # A branch lies inside its training's run folder, which holds the launch record.
            root = (
                training.directory
                if training is not None and directory.startswith(f"{training.directory}/")
                else directory
            )
            record.call(
                record.opened,
                root,
                is_new=plan.source == "fresh",
                has_outputs=self._is_own_loop,
                is_branch=root != directory,
            )
            record.call(files.opened)
            if rank == 0 and record.has_outputs:
                record.call(
                    files.background.warn_of_interrupted, Boundary(plan.step, not plan.early)
                )
            if training is None:
                return
            # The launcher backs up the files of a training whose run folder it has chosen.
            if self._is_own_loop and training.is_in_numbered_folder and root == training.directory:
                self.keeper = KeeperClient(files, training.number, plan.step, rank)
                self.keeper.opened(is_new=plan.source == "fresh", has_one_node=has_one_node())
            else:
                record.process.ask(HandedOver())

    def all_ranks_opened(self) -> None:
        """Let the other ranks add to the launch record."""
        if record := launch_record():
            record.storage.share_later()

    def reached(self, step: int, *, early: bool) -> None:
        """Note the script's saves that go on in the background, in case a failure ends them."""
        if (files := job_files()) and not files.background.is_idle:
            files.record.call(files.background.reached, Boundary(step, not early))

    def holds_snapshots(self) -> bool:
        """Return True during such a save, because only an older snapshot would repeat it."""
        files = job_files()
        if files is None or files.background.is_idle:
            return False
        return bool(files.record.call(files.background.holds_snapshots))

    def wants_checkpoint(self, weight_bytes: int) -> bool:
        return has_newer_save(weight_bytes)

    def checkpointing(self) -> None:
        if files := job_files():
            files.own_saves.forget()

    def delays_stop(self) -> bool:
        """Return True while any save goes on in the background."""
        files = job_files()
        return files is not None and bool(files.record.call(files.background.running))

    def stopping(self) -> None:
        """Name the saves that are still running."""
        if files := job_files():
            files.record.call(files.background.warn_of_running)

    def finished(self, step: int) -> None:
        if files := job_files():
            files.is_finished = True
            if self.keeper is not None:
                self.keeper.finished(step)

    def closed(self) -> None:
        if files := job_files():
            files.record.call(files.closed)
