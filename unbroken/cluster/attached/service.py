"""Answer what the processes of an attached command ask of the outermost launcher on their node.

They ask about two things (`worker/attached_link.py`). A training asks for its *number*, which
selects its run folder: `x`, `x-2` and so on. A restart repeats the script's set-up, which may
delete or overwrite results, so it asks to have the job's files backed up, and then *settled*:
compared with the backup, and repaired (`worker/job_files/keeper.py`).

For example, `train.py` fails at step 500, and its set-up empties `log.csv`. Its restart sends:

    Repeating   the set-up is about to run again, so the job's files are backed up
    RunOpened   it has opened its unfinished run
    Resumed     it is at step 500 again, so the files are settled: `log.csv` gets its rows back

A run's *note* (`RunNote`) is stored, so that a later launch can tell which training it belongs to.
A *preparation* is a program that runs before a training, and may write its data.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import threading
from collections.abc import Callable, Sequence
from datetime import date
from pathlib import Path

from msgspec import structs

from unbroken.cluster.attached import second_launch, stopped_set_up
from unbroken.cluster.attached.events import Ending
from unbroken.cluster.attached.state import NOT_REOPENED
from unbroken.core.errors import Refused
from unbroken.core.host.os import descendants, in_groups, is_alive
from unbroken.core.host.runtime import runtime_directory
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.launch.attachment import Attachment
from unbroken.core.options.permissions import (
    Permission,
    allowing,
    permissions_in_force,
)
from unbroken.core.ports import Clock, environment, unix_time, whole_environment
from unbroken.core.scheduler.scheduler_job import is_requeued, launch_of_job
from unbroken.same_training.numbering import Numbering, Program
from unbroken.same_training.preparations import Preparations
from unbroken.same_training.programs import describe
from unbroken.same_training.runs import RunNote, Runs, run_is_finished
from unbroken.store.tiers.choose import local_folder
from unbroken.worker import attached_link as messages
from unbroken.worker.attached_link import Answer
from unbroken.worker.job_files.comparison import Comparison
from unbroken.worker.job_files.keeper import FileKeeper, detach, put_back_displaced
from unbroken.worker.job_files.known_files import KnownFiles, open_for_writing
from unbroken.worker.job_files.unfinished import set_aside_half_made
from unbroken.worker.job_files.versions import SMALL_BYTES, VersionStore, spare_bytes
from unbroken.worker.record.storage import FOLDER

SCRATCH_PREFIX = "unbroken-run-"
"""Begins the name of a launcher's private folder."""

CUT_SHORT = (
    "the run in {directory} was not opened, although its program was interrupted after that "
    "training. If the script skips it because its output exists, remove that check. If nothing is "
    "missing, set {allowing}"
)

CLOSE_TIMEOUT_S = 10.0
"""A request may hang on a file server. The next launch then finishes its work."""


class AttachedCommand:
    """Numbers the trainings of one launch, and protects its files. Any thread may call it.

    It knows each program by the pid of its placeholder (`state.py`). 0 stands for the command.

    Args:
        argv: The command.
        scratch: The launcher's private folder.
    """

    def __init__(
        self,
        attachment: Attachment,
        argv: Sequence[str],
        scratch: str,
        clock: Clock,
        say: Callable[[str], None],
    ) -> None:
        self._directory = attachment.directory
        self._scratch = os.path.realpath(scratch)
        self._skipped = {self._scratch}
        self._clock = clock
        self._say = say
        self._launched_s = unix_time(clock)
        self._inherited = open_for_writing([os.getpid()])
        self._records = Path(scratch, "record")
        self._runs = Runs(attachment, self._records)
        self._allowed = permissions_in_force()
        today = date.fromtimestamp(self._launched_s)
        is_automatic = self._is_automatic = is_requeued() or bool(launch_of_job())
        self._numbering = Numbering(
            argv, self._runs, self._allowed, requeued_on=today if is_automatic else None
        )
        self._preparations = Preparations(attachment.directory)
        if Permission.PREPARATION in self._allowed:
            self._preparations.forget_all()
        self._launch_lock = second_launch.LaunchLock(attachment.directory)
        self._mutex = threading.Lock()
        self._restarted: list[int] = []
        self._groups: set[int] = set()
        """The programs' process groups. After `(train.py | tee) &`, tee is no descendant."""
        self._is_waiting = False
        self._keeping = OptionalPart(
            "the keeping of the job's files", is_own=lambda error: not isinstance(error, Refused)
        )
        self._awaited: dict[int, int] = {}
        """The placeholder of each run whose set-up is being repeated."""
        self._live: dict[int, int] = {}
        """The placeholder of each run that is being trained."""
        self._inputs: dict[str, VersionStore] = {}
        """The first versions of the files that a set-up has read and the job has overwritten."""

    def refuse_second_launch(self, *, has_one_node: bool) -> None:
        """Raise Fenced if the job is running already. Call before the command starts."""
        second_launch.refuse_on_this_host(self._directory, self._clock)
        alone = [number for number, note in self._runs.notes().items() if note.has_one_node]
        second_launch.refuse_on_other_hosts(map(self._runs.directory_of, alone), self._clock)
        if has_one_node:
            self._launch_lock.take()

    def continue_first_set_up(self) -> None:
        """Take over from a launch that has ended before any training, if no person has intervened.

        Call before the command starts. The processes of a scheduler's relaunch find their record
        by themselves.
        """
        if self._is_automatic:  # another node's launcher may have begun already
            is_next = is_requeued() and environment("SLURM_JOB_NUM_NODES", "1") == "1"
        else:
            is_next = stopped_set_up.take_record(self._directory, self._records)
        if is_next and not self._runs.notes():
            with contextlib.suppress(OSError):
                set_aside_half_made(self._kept_folder(1))

    def _kept_folder(self, number: int) -> str:
        folder = local_folder(self._runs.directory_of(number), FOLDER)
        return os.path.realpath(f"{folder}/{FOLDER}/kept")

    def restart(self, placeholder: int) -> None:
        """Note that a program starts again. It never waits, although a file server may hang."""
        self._restarted.append(placeholder)

    def answer(self, pid: int, request: messages.Request) -> Answer:
        """Serve a request. Its sender waits, unless it is a launcher that reports an outage."""
        if isinstance(request, messages.Waiting):
            self._is_waiting = True
            threading.Thread(target=self._end_failed_set_up, daemon=True).start()
            return Answer()
        self._end_failed_set_up()
        with self._mutex:
            while self._restarted:
                self._numbering.restart(self._restarted.pop(0))
            with contextlib.suppress(ProcessLookupError):
                self._groups |= {os.getpgid(request.placeholder)} - {os.getpgrp()}
            try:
                if isinstance(request, messages.AboutTraining):
                    return self._answer_about_training(pid, request)
                return self._keeping.call(lambda: self._try_files(pid, request)) or Answer()
            except Refused as error:
                return Answer(refusal=str(error))

    def _end_failed_set_up(self) -> None:
        """Drop the backup during an outage, so that a person can free space by deleting files."""
        with self._mutex:
            is_due = self._is_waiting and "_keeper" in vars(self)  # do not create the keeper
            self._is_waiting = False
            if is_due and not self._is_job_running():
                try:
                    with self._keeping.guard(), contextlib.suppress(OSError):
                        self._keeper.settle(Comparison(open_files=self._open_files()))
                except Refused as loss:
                    self._say(f"WARNING: {loss}")

    def left_out(self, *, has_trained: bool, has_opened: bool) -> str:
        """Return why a command that has ended by itself has not done its work (I25), or "".

        Args:
            has_trained: A training has ended under the numbering of this launcher.
            has_opened: The command has opened any run.
        """
        if skipped := self._skipped_run(has_trained=has_trained, has_opened=has_opened):
            return f"the run in {skipped} was not opened. {NOT_REOPENED}"
        for directory in self._numbering.cut_short():
            return CUT_SHORT.format(directory=directory, allowing=allowing(Permission.SKIPPED))
        # What was killed may have been the training itself, before it had loaded a trainer.
        is_exempt = has_opened or Permission.PREPARATION in self._allowed
        return "" if is_exempt else self._preparations.refusal()

    def _skipped_run(self, *, has_trained: bool, has_opened: bool) -> str:
        if has_trained:
            return next(iter(self._numbering.skipped()), "")
        if has_opened:
            return ""
        runs = map(self._runs.directory_of, itertools.count(1))
        first = next(directory for directory in runs if not run_is_finished(directory))
        return "" if run_is_finished(first) is None else first

    def close(self, *, is_finished: bool, is_stopped_in_set_up: bool = False) -> None:
        """Put the job's files in order, and free the folder. Call after the last process."""
        with self._launch_lock, self._keeping.guard(), contextlib.suppress(OSError):
            if not self._mutex.acquire(timeout=CLOSE_TIMEOUT_S):
                return
            if is_finished:
                self._preparations.forget_all()
            if is_stopped_in_set_up and not self._runs.notes():
                stopped_set_up.leave_record(self._directory, self._records)
            for backup in self._inputs.values():
                backup.remove()
            if "_keeper" in vars(self):
                is_running = self._keeper.has_full_backup and self._is_job_running()
                self._keeper.close(is_finished=is_finished, is_job_running=is_running)
            for number, note in self._runs.notes().items():
                if note.has_one_node:  # otherwise the other nodes may be repeating those steps
                    put_back_displaced(self._kept_folder(number), self._say)

    def program_ended(self, placeholder: int, ending: Ending) -> None:
        """Note a program's end for later launches. Call before its parent goes on."""
        with self._mutex:
            program = self._numbering.program(placeholder)
            if ending is Ending.KILLED_PREPARATION:
                self._preparations.killed(program.description.key, program.description.script)
            elif ending is Ending.BY_ITSELF:
                for number in self._runs.notes().keys() & {*program.numbers, *program.tasks}:
                    note = self._runs.notes()[number]
                    self._runs.write_note(number, structs.replace(note, is_running=False))

    def _answer_about_training(self, pid: int, request: messages.AboutTraining) -> Answer:
        numbering = self._numbering
        placeholder = request.placeholder
        match request:
            case messages.Starting():
                stored = {word for note in self._runs.notes().values() for word in note.words}
                description = describe(request.argv, request.variables, whole_environment(), stored)
                numbering.programs[pid] = Program(description, parent=placeholder)
                self._preparations.started(description.key)
            case messages.Recording():
                return Answer(index=numbering.index_of_record(placeholder, request.name))
            case messages.TrainingEnded():
                numbering.ended(placeholder, request.index)
            case messages.Delegating():
                return Answer(has_trained=numbering.program(placeholder).has_trained)
            case messages.Training() if request.task:
                self._launch_lock.take()
                number = numbering.number_of_task(placeholder, request.task)
                # A pool's worker has no launch record, and so never reports its run.
                before = self._runs.notes().get(number, RunNote(has_one_node=True))
                words = numbering.words_of(placeholder, number).all
                note = structs.replace(
                    before,
                    words=words,
                    command=numbering.command,
                    is_task=True,
                    is_trial=request.is_trial,
                )
                self._runs.write_note(number, note)
                self._require_prepared(number)
                return Answer(number=number)
            case messages.Training():
                index = request.index
                if index is None:
                    index = numbering.next_index(placeholder)
                    if request.begins and not request.is_managed:
                        numbering.program(placeholder).trainer = pid
                choice = numbering.choose(
                    placeholder, index, takes=request.begins, by_order=not request.has_one_node
                )
                if request.begins and request.has_one_node:
                    self._launch_lock.take()
                if request.begins:
                    self._require_prepared(choice.number)
                if request.begins and choice.remark:
                    self._say(choice.remark)
                return Answer(
                    index=index,
                    number=choice.number,
                    is_guess=choice.is_guess,
                    repeats_set_up=choice.repeats_set_up,
                )
        return Answer()

    def _require_prepared(self, number: int) -> None:
        """Raise Refused after a killed preparation. A finished training may come before it."""
        refusal = "" if Permission.PREPARATION in self._allowed else self._preparations.refusal()
        if refusal and not self._runs.is_finished(number):
            raise Refused(refusal)

    # Files

    @functools.cached_property
    def _store(self) -> str:
        folder = os.path.join(os.path.realpath(local_folder(self._directory, FOLDER)), FOLDER)
        with contextlib.suppress(OSError):
            os.mkdir(folder)
        return os.path.join(folder, "kept")

    @functools.cached_property
    def _keeper(self) -> FileKeeper:
        """The keeper of the job's files. Use it only once a run exists."""
        return FileKeeper(self._store, self._skipped, self._say)

    def _try_files(self, pid: int, request: messages.Request) -> Answer | None:
        try:
            return self._answer_about_files(pid, request)
        except OSError as error:
            self._say(
                f"WARNING: could not keep or put back the job's files in {self._store}: {error}"
            )
            return None

    def _answer_about_files(self, pid: int, request: messages.Request) -> Answer | None:
        match request:
            case messages.Repeating():
                return self._repeating(request)
            case messages.RunOpened():
                return self._opened(pid, request)
            case messages.Resumed() if request.number not in self._live:
                return self._resumed(pid, request, is_repeat=True)
            case messages.RunFinished():
                self._finished(request)
            case messages.HandedOver() if self._runs.notes():
                self._awaited.clear()
                self._keeper.settle(
                    Comparison(
                        is_same_code=False,
                        is_job_running=self._is_job_running(),
                        open_files=self._open_files(),
                    )
                )
            case messages.Continuing() if self._runs.notes():
                self._keeper.put_back_log(request.path)
            case messages.Clearing() if self._runs.notes():
                self._keeper.remove_new(request.path)
            case messages.Updating() if self._runs.notes():
                self._keeper.before_update(
                    request.path,
                    is_target=request.is_target,
                    is_own=request.is_own,
                    table=request.table,
                )
            case messages.Disowning():
                self._skipped.add(os.path.realpath(request.path))
            case messages.Overwriting():
                self._overwriting(request)
        return None

    def _repeating(self, request: messages.Repeating) -> Answer:
        """Back up the job's files before a set-up is repeated, and name the inputs to read instead.

        The backup of an earlier repeat that failed is kept, because it is older and so better.
        """
        is_anothers = self._live.get(request.number, request.placeholder) != request.placeholder
        if request.placeholder and is_anothers:
            return Answer()
        if request.number in self._runs.notes() and request.keeps:
            self._live = {
                number: placeholder
                for number, placeholder in self._live.items()
                if request.placeholder not in (0, placeholder)
            }
            if self._numbering.has_trained(request.placeholder, request.number):
                self._awaited[request.number] = request.placeholder
            self._keep()
        first = self._inputs.get(request.command)
        files = () if first is None else first.files.values()
        return Answer(versions={kept.path: kept.copy for kept in files if kept.is_whole})

    def _keep(self) -> None:
        if not self._keeper.has_full_backup:
            idle = [number for number in self._runs.notes() if number not in self._live]
            is_strict = Permission.OVERWRITTEN not in self._allowed
            self._keeper.back_up(self._files_of(idle), self._open_files(), is_strict=is_strict)

    def _opened(self, pid: int, request: messages.RunOpened) -> Answer:
        """Note that a run is open. If no earlier start has got this far, settle the files now.

        If its training had finished in an earlier start, restore the outputs of that training.
        """
        keeper = self._keeper
        number = request.number
        self._live.pop(number, None)
        self._write_note(pid, request)
        if not request.is_repeat:
            keeper.forget_training_outputs(number)
            return self._resumed(pid, request, is_repeat=False)
        keeper.put_back_removed()
        if not keeper.has_training_outputs(number, request.step):
            return Answer()
        self._awaited.pop(number, None)
        has_later = self._numbering.comes_later(request.placeholder, number)
        answer = Answer() if has_later else self._settle(pid, request, is_repeat=True)
        answer.is_finished = True
        is_strict = has_later and Permission.OVERWRITTEN not in self._allowed
        answer.versions = keeper.restore_training_outputs(
            number, request.step, self._open_files(pid), is_strict=is_strict
        )
        return answer

    def _write_note(self, pid: int, request: messages.RunOpened) -> None:
        before = self._runs.notes().get(request.number, RunNote())
        others = [note.streams for one, note in self._runs.notes().items() if one in self._live]
        words = self._numbering.words_of(request.placeholder, request.number)
        if before.command == self._numbering.command and before.words <= words.all:
            words = before.stored_words  # a flag that the script adds to resume is not kept
        note = RunNote(
            words=words.all,
            variables=dict(words.variables),
            undated=dict(words.undated),
            command=self._numbering.command,
            is_task=before.is_task,
            is_trial=before.is_trial,
            is_running=bool(request.placeholder),
            has_one_node=request.has_one_node,
            launched_s=before.launched_s or self._launched_s,
            opened_s=before.opened_s or unix_time(self._clock),
            folders=before.folders | {os.getcwd(), request.folder},
            streams=before.streams | self._open_files(pid).difference(*others),
        )
        self._runs.write_note(request.number, note)

    def _resumed(self, pid: int, request: messages.AboutRun, *, is_repeat: bool) -> Answer:
        self._live[request.number] = request.placeholder
        answer = self._settle(pid, request, is_repeat=is_repeat)
        self._keeper.drop_large_links()
        return answer

    def _settle(self, pid: int, request: messages.AboutRun, *, is_repeat: bool) -> Answer:
        comparison = Comparison(
            is_repeat=is_repeat,
            is_same_code=not request.is_changed,
            may_convert_twice=Permission.REWRITES in self._allowed,
            open_files=self._open_files(pid),
            seekable=self._open_files(pid, alone=True),
        )
        self._awaited.pop(request.number, None)
        self._keeper.settle(comparison)
        # Another program that is still repeating its set-up needs a new backup.
        others = set(self._awaited.values()) - {request.placeholder}
        if any(map(is_alive, others)):
            self._keep()
        return Answer(joined=comparison.joined)

    def _finished(self, request: messages.RunFinished) -> None:
        number = request.number
        self._live.pop(number, None)
        if not self._keeper.has_training_outputs(number, request.step):
            since_s = self._runs.notes()[number].opened_s
            self._keeper.back_up_training_outputs(
                number, request.step, self._files_of([number]), since_s
            )
        if self._numbering.comes_later(request.placeholder, number):
            self._keep()

    def _overwriting(self, request: messages.Overwriting) -> None:
        path = request.path
        has_run = bool(self._runs.notes())
        if request.is_removal and has_run:
            self._keeper.before_removal(path, self._launched_s)
            return
        if request.is_unseen and has_run:
            self._keeper.set_aside(path)
        if request.is_converted and has_run:
            self._keeper.note_input(path)
        if request.input_of:
            self._keep_input(request, has_run=has_run)
        if has_run:
            self._keeper.before_overwrite(path, in_place=request.in_place)

    def _keep_input(self, request: messages.Overwriting, *, has_run: bool) -> None:
        """Keep the first version of a file that a set-up has read and the job now overwrites."""
        name = f"inputs-{request.input_of}"
        if request.input_of not in self._inputs:
            folder = os.path.join(self._store if has_run else self._scratch, name)
            VersionStore(folder).remove()  # of a launcher that was killed
            self._inputs[request.input_of] = VersionStore(folder)
        backup = self._inputs[request.input_of]
        status = os.lstat(request.path)
        limit = max(SMALL_BYTES, spare_bytes(request.path))
        if request.path not in backup.files and status.st_size <= limit:
            kept = backup.describe(request.path, status)
            backup.add([kept])
            if request.in_place and kept.is_linked:
                detach(request.path)

    def _is_job_running(self) -> bool:
        """Return True if other nodes are probably training, as when a spare starts the command."""
        shared = [number for number, note in self._runs.notes().items() if not note.has_one_node]
        directories = map(self._runs.directory_of, shared)
        return any(second_launch.was_renewed(one, self._launched_s) for one in directories)

    def _files_of(self, numbers: Sequence[int]) -> KnownFiles:
        files = KnownFiles()
        for number in numbers:
            note = self._runs.notes()[number]
            files.add(self._runs.entries(number), note.streams, note.folders, note.launched_s)
        return files

    def _open_files(self, *pids: int, alone: bool = False) -> set[str]:
        """Return the job's files that `pids` and, unless `alone`, the whole command are writing."""
        if not alone:
            pids += (*descendants(os.getpid()), *in_groups(self._groups))
        runs = [os.path.realpath(self._runs.directory_of(one)) for one in self._runs.notes()]
        ours = tuple(folder + os.sep for folder in (*self._skipped, runtime_directory(), *runs))
        return {
            path
            for path in open_for_writing(pids) - self._inherited
            if not path.startswith(ours) and SCRATCH_PREFIX not in path
        }
