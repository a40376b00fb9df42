"""Connect a run to the launch record of its process (`worker/record`).

The session calls these functions when its run opens, reaches a boundary and closes. They tell
`worker/job_files`, so that a restart can *cut* (truncate) the job's logs to the resumed step. Until
then, the restarted script is *replaying*: it repeats code whose outputs are on the disk already. A
process without a launcher has no record, and then the functions do nothing.

Each call goes through `record.call`, which turns the file hooks off meanwhile, and keeps an error
of ours from the job.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

import msgspec

from unbroken.core.errors import StepLost
from unbroken.core.host.os import look_up_again
from unbroken.core.journal.inexact import Finding
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.protocol.messages import Plan
from unbroken.training.collectives.exchange import Exchange
from unbroken.worker.attach.placeholder import expect_training
from unbroken.worker.attach.trainings import has_one_node, nearest_training
from unbroken.worker.attached_link import HandedOver
from unbroken.worker.job_files.background import Boundary
from unbroken.worker.job_files.current import job_files
from unbroken.worker.job_files.keeper_client import KeeperClient
from unbroken.worker.job_files.logs import Length, merged
from unbroken.worker.job_files.undo import SavedFiles
from unbroken.worker.record.current import launch_record

_kept: KeeperClient | None = None
"""The launcher's file backup for the current training, or None."""


def end_set_up() -> None:
    """Show the job's real files again. Call before the restore, which may need them."""
    if files := job_files():
        files.record.call(files.end_set_up)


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


def run_opened(directory: str, plan: Plan, rank: int, *, is_own_loop: bool) -> None:
    """Record the run, and tell the launcher, which backs up the job's files.

    Call on all ranks, and follow it with a collective and `all_ranks_opened`. `is_own_loop` is
    False for a script that uses `Run`, which looks after its own files.
    """
    global _kept
    _kept = None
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
            has_outputs=is_own_loop,
            is_branch=root != directory,
        )
        record.call(files.opened)
        if rank == 0 and record.has_outputs:
            record.call(files.background.warn_of_interrupted, Boundary(plan.step, not plan.early))
        if training is None:
            return
        # The launcher backs up the files of a training whose run folder it has chosen.
        if is_own_loop and training.is_in_numbered_folder and root == training.directory:
            _kept = KeeperClient(files, training.number, plan.step, rank)
            _kept.opened(is_new=plan.source == "fresh", has_one_node=has_one_node())
        else:
            record.process.ask(HandedOver())


def all_ranks_opened() -> None:
    """Let the other ranks add to the launch record. Call once all ranks have left `run_opened`."""
    if record := launch_record():
        record.storage.share_later()


def has_newer_save(weight_bytes: int) -> bool:
    """Return True if this process has saved its weights by itself since `forget_saves`."""
    files = job_files()
    return files is not None and bool(files.record.call(files.own_saves.is_newer, weight_bytes))


def reached_boundary(step: int, *, early: bool) -> None:
    """Note the script's saves that go on in the background, in case that a failure ends them."""
    if (files := job_files()) and not files.background.is_idle:
        files.record.call(files.background.reached, Boundary(step, not early))


def holds_snapshots() -> bool:
    """Return True if snapshots should wait for a save that goes on in the background."""
    files = job_files()
    if files is None or files.background.is_idle:
        return False
    return bool(files.record.call(files.background.holds_snapshots))


def is_saving() -> bool:
    """Return True while any save goes on in the background. Any thread may ask."""
    files = job_files()
    return files is not None and bool(files.record.call(files.background.running))


def warn_of_running_saves() -> None:
    """Name the saves for which a stop cannot wait any longer."""
    if files := job_files():
        files.record.call(files.background.warn_of_running)


def forget_saves() -> None:
    if files := job_files():
        files.own_saves.forget()


def run_finished(step: int) -> None:
    """Record that the training has reached its end. Call before `run_closed`."""
    if files := job_files():
        files.is_finished = True
        if _kept is not None:
            _kept.finished(step)


def run_closed() -> None:
    if files := job_files():
        files.record.call(files.closed)


class _Saved(msgspec.Struct):
    """What `JobLogs` stores once training has changed a file. Until then it stores only lengths."""

    lengths: list[Length]
    files: SavedFiles
    temporary: list[str] = []


_DECODER: msgspec.msgpack.Decoder[list[Length] | _Saved] = msgspec.msgpack.Decoder(
    list[Length] | _Saved
)


class JobLogs:
    """The lengths of the job's own logs and the states of other files, as part of a rank's state.

    If a log had 500 bytes at the snapshot of step 10, a resume from there truncates it to 500
    bytes, so that the repeated steps are not logged twice.

    Create it on all ranks, after the restore.

    Args:
        saved: What `state` returned for the snapshot.
        completed: Returns the number of finished steps.
    """

    def __init__(
        self, saved: bytes, plan: Plan, exchange: Exchange, completed: Callable[[], int]
    ) -> None:
        self._saved = saved
        self._plan = plan
        self._exchange = exchange
        self._files = files = job_files()
        self._lengths: list[Length] = []
        self._saved_files = SavedFiles()
        self._temporary: list[str] = []
        self._needs_barriers = False
        if files is not None:
            files.record.completed = completed
        if plan.source != "fresh" or plan.generation > 0:
            own = _DECODER.decode(saved) if saved else []
            if isinstance(own, _Saved):
                self._saved_files = own.files
                self._temporary = own.temporary
                own = own.lengths
            has_files = files is not None and files.has_any_to_resume
            of_ranks = exchange.share((own, has_files), tuple[list[Length], bool])
            self._lengths = merged((lengths for lengths, _ in of_ranks), own)
            # The ranks wait for each other in `resume` only if one besides rank 0 has files.
            self._needs_barriers = any(has_files for _, has_files in of_ranks[1:])

    def state(self) -> bytes:
        files = self._files
        if files is None:
            return b""
        if _kept is not None:
            _kept.reached(files.record.completed())
        if files.is_replaying:
            return self._saved
        lengths, saved, temporary = files.record.call(files.snapshot) or ([], None, [])
        if saved is not None or temporary:
            return msgspec.msgpack.encode(_Saved(lengths, saved or SavedFiles(), temporary))
        return msgspec.msgpack.encode(lengths) if lengths else b""

    def resume(self) -> None:
        """Truncate the logs to their saved lengths, after the last code that a restart repeats.

        Call on all ranks. Only the first call has an effect.
        """
        needs_barriers = self._needs_barriers
        self._needs_barriers = False
        self._before_cut()
        if needs_barriers:  # the launcher would put back a log that is cut too early
            self._exchange.share(True, bool)
        self._cut(self._lengths)
        if needs_barriers:
            self._await_cuts()

    def lost_files(self) -> Finding | None:
        """Return the finding about the training's temporary files. Call after `resume`.

        Raises:
            StepLost: A hot standby has run its set-up with other names.
        """
        files = self._files
        if files is None or self._plan.source == "fresh":
            return None
        renamed = files.record.call(files.temporary.has_other_names) or []
        if renamed and files.temporary.was_standby:
            raise StepLost(f"a hot standby cannot take over {renamed[0]}")
        lost = renamed + (files.record.call(files.temporary.resume, self._temporary) or [])
        if not lost:
            return None
        return Finding.lost(f"the training's temporary file {lost[0]} is gone")

    def _await_cuts(self) -> None:
        """Wait until all ranks have truncated their logs, and all hosts see the removed folders."""
        files = self._files
        own = [] if files is None else sorted(files.undo.removed_folders)
        removed = set(chain.from_iterable(self._exchange.share(own, list[str])))
        if not removed:
            return
        if files is not None:
            for folder in removed:
                files.record.call(look_up_again, folder)
        self._exchange.share(True, bool)

    def _before_cut(self) -> None:
        files = self._files
        if files is not None and files.is_replaying:
            files.record.call(files.logs.flush)
        if files is not None and _kept is not None:
            _kept.resumed()

    def close(self) -> None:
        """Like `resume`, for a run that was finished already.

        It uses no collective, so a log of several ranks stays as it is.
        """
        lengths = [
            msgspec.structs.replace(one, has_other_writer=True) if one.num_ranks > 1 else one
            for one in self._lengths
        ]
        self._before_cut()
        self._cut(lengths)

    def _cut(self, lengths: list[Length]) -> None:
        self._lengths = []
        files, plan = self._files, self._plan
        if files is not None and files.resumes_outputs:
            trial = trial_in_force()
            files.record.call(
                files.resume_outputs,
                lengths,
                self._saved_files,
                is_early=plan.early,
                last_step=max(plan.last_step, plan.step + 1) if trial else plan.last_step,
            )
