"""Hold what one process knows about the job's files, and act on them as its run goes on.

`JobFiles` has three groups of methods. The file hooks ask it for the process's phase and for facts
about a path. They report reads and writes to it. And the training session tells it when a run is
opened, has a snapshot, is resumed and is closed.

The *set-up* is the script's code before a training, which each restart runs again.
A *start* is one execution of the script from its first line. A *launch* is one `unbroken run`
command with all its restarts. The *replay* is all that a restart runs before the interrupted
training goes on. A *section* counts where the program is: 0 before its first training, 1 in it, 2
after it, and so on. A *result* is a file that the job has written in or after a training.
"""

from __future__ import annotations

import os
import re
import tempfile
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from unbroken.core.errors import Refused
from unbroken.core.log import logger
from unbroken.core.options.permissions import Permission
from unbroken.core.ports import SystemClock, unix_time
from unbroken.patching.phase import ProcessPhase
from unbroken.worker.attached_link import Continuing, HandedOver, Overwriting, Repeating, Updating
from unbroken.worker.job_files.background import BackgroundSaves
from unbroken.worker.job_files.classify import Kind, is_of_kind, parents
from unbroken.worker.job_files.killed_attempt import KilledAttempt
from unbroken.worker.job_files.known_files import open_for_writing
from unbroken.worker.job_files.locks import Locks
from unbroken.worker.job_files.logs import Length, Logs
from unbroken.worker.job_files.outputs import Outputs
from unbroken.worker.job_files.own_saves import OwnSaves
from unbroken.worker.job_files.phase import STEPS, ProcessFacts, phase_of
from unbroken.worker.job_files.recreated import Recreated
from unbroken.worker.job_files.repeats import Repeats
from unbroken.worker.job_files.side_effects import StandbyGuard
from unbroken.worker.job_files.temporary import TemporaryFiles
from unbroken.worker.job_files.undo import MAX_READS, SavedFiles, Undo
from unbroken.worker.job_files.unfinished import UnfinishedWrites
from unbroken.worker.job_files.versions import Displaced
from unbroken.worker.record.callers import job_caller
from unbroken.worker.record.entries import Before, Started, is_training
from unbroken.worker.record.launch_record import LaunchRecord, short_digest

_RESUME_VARIABLE = re.compile(rb"RESUME|CKPT|CHECKPOINT|LOAD|MODEL")


class JobFiles:
    """The state of the job's files in one process. Call its methods through `LaunchRecord.call`.

    Attributes:
        is_replaying: The process is repeating code whose outputs are on the disk already. That ends
            when the interrupted training goes on.
        is_finished: The training has reached its end.
        on_view_change: Called after the hidden paths have changed, so that `View` adds or removes
            its hooks.
        after_replay: Is closed when the replay ends.
        standby_guard: Makes a hot standby wait before a side effect.
        versions: For each file that has changed since repeated code first read it, the path of the
            copy to read instead.
        unseen: The files that the set-up has looked for, and has found hidden or in an old version.
        rewritten: The files whose whole content is from this start's repeated code.
        put_results_back: Undoes the set-up's writes over the results of training. `Writes` sets it.
    """

    def __init__(self, record: LaunchRecord) -> None:
        self.record = record
        self._unprotected_section: int | None = None
        self._last_lost_step = 0
        self.is_finished = False
        self.on_view_change: Callable[[], None] = lambda: None
        self.after_replay = ExitStack()
        self.standby_guard = StandbyGuard()
        self.own_saves = OwnSaves()
        self.versions: dict[str, str] = {}
        self.unseen: set[str] = set()
        self.rewritten: set[str] = set()
        self._announced: set[tuple[str, int]] = set()
        """Each path and section for which the launcher has heard of an overwrite."""
        self.put_results_back: Callable[..., None] = lambda *_: None
        process = record.process
        self.unfinished = UnfinishedWrites(
            process.shared or str(process.private / "writes"),
            short_digest(process.launch),
            record.call,
            process.is_training_program,
        )
        lists = os.path.join(os.path.dirname(process.shared or process.private), "held-locks")
        self.locks = Locks(lists, process.launch, process.private.name, record.call)
        self.temporary = TemporaryFiles(record)
        self.killed_attempt = KilledAttempt(record)
        self.background = BackgroundSaves(record, lambda path: self.outputs.is_own(path))  # noqa: PLW0108
        self._load()

    def _load(self) -> None:
        """Build the parts that depend on what the earlier starts have recorded."""
        record = self.record
        storage, history = record.storage, record.history
        self._last_section = history.last_section
        self.is_replaying = record.has_outputs and bool(self._last_section)
        self.outputs = Outputs(
            storage, history, is_changed=record.differs, named=self._named_paths()
        )
        self.repeats = Repeats(storage, history, self.outputs)
        self.recreated = Recreated(history, self.outputs)
        self.logs = Logs(storage, history, is_replaying=self.is_replaying)
        self.undo = Undo(storage, history, self.outputs.is_created, self._is_exempt_from_undo)
        self._hide_later_outputs()

    def _hide_later_outputs(self) -> None:
        record = self.record
        if record.has_outputs and not record.process.sees_all_outputs:
            self.outputs.hide(record.section)

    def _is_exempt_from_undo(self, path: str) -> bool:
        """Return True for a log, which is cut instead, and for a checkpoint that was asked for."""
        return self.logs.is_log(path) or self.outputs.is_shown(path)

    @property
    def _lost_name(self) -> str:
        """The name of this rank's folder for the files of lost steps."""
        return f"lost-{self.record.storage.rank}"

    def _named_paths(self) -> set[str]:
        """Return the paths with which a later launch may ask for one of the job's checkpoints.

        They are the values of variables such as `RESUME_FROM`, and the arguments that the run's
        first launch did not have. Such a path is not hidden.
        """
        first = next(self.record.history.entries(Started), None)
        if first is None or first.launch == self.record.process.launch:
            return set()
        unused = Counter(first.arguments)
        words = [
            os.fsdecode(value)
            for name, value in os.environb.items()
            if _RESUME_VARIABLE.search(name) or is_of_kind(os.fsdecode(value), Kind.CHECKPOINT)
        ]
        for word in self.record.process.arguments:
            unused[short_digest(word)] -= 1
            if unused[short_digest(word)] < 0:
                words += [word, word.partition("=")[2]]
        return {os.path.abspath(word) for word in words if word}

    @property
    def phase(self) -> ProcessPhase:
        """The phase that this process is in now."""
        record = self.record
        has_lost_steps = bool(self._last_lost_step) and record.completed() < self._last_lost_step
        facts = ProcessFacts(
            record.section,
            is_standby=record.process.is_standby,
            # A script that uses `Run` looks after its own outputs, and so never replays them.
            is_catching_up=self.is_replaying or record.section < self._last_section,
            # The step that the failure has interrupted may have removed a file too.
            has_lost_steps=has_lost_steps or bool(self.undo.unavailable),
            has_stepped_without_run=self._unprotected_section == record.section,
        )
        return phase_of(facts)

    # Facts about a path, for the rules in `decide.py`. They depend on where the program is.

    def is_hidden(self, path: str) -> bool:
        """Return True if the first attempt of the present code did not find this path."""
        return self.outputs.is_hidden(path, self.record.section)

    def may_hide(self, path: str) -> bool:
        """Like `is_hidden`, for a path that the job asks for by name, which may reveal a cache.

        Nothing is hidden from a forked child, or once the run is open.
        """
        self.outputs.looked_for(path, self.record.section)
        return self.is_hidden(path) and self.record.is_set_up()

    def is_left_out_of_listing(self, path: str) -> bool:
        """Return True if the listing of the folder above must not show this path."""
        return self.outputs.is_left_out_of_listing(path, self.record.section)

    def is_from_later(self, path: str) -> bool:
        """Return True if an earlier start has written this path after the present code."""
        return self.outputs.is_from_later(path, self.record.section)

    def is_result(self, path: str) -> bool:
        """Return True if repeated code would destroy a result by overwriting this file.

        A run that is being restored still counts as the set-up before it.
        """
        section = self.record.section
        set_up_section = section - 1 if is_training(section) else section
        return self.is_replaying and self.outputs.is_from_later(path, set_up_section)

    def holds_results(self, path: str) -> bool:
        """Return True if repeated code would destroy a result by removing this file or folder."""
        record = self.record
        if path in self.rewritten:  # a temporary name, which the training has used too
            return False
        is_repeated = self.is_replaying and record.is_set_up()
        return is_repeated and self.outputs.holds_later(path, record.section)

    def is_spared_data(self, path: str) -> bool:
        """Return True if the set-up runs again, and has left this file of the user's at first."""
        record = self.record
        is_wanted = record.is_changed or Permission.MOVES in record.process.allowed
        is_checked = self._repeats_first_set_up and not is_wanted
        return is_checked and self.repeats.is_spared_data(path)

    def was_removed_here(self, path: str) -> bool:
        """Return True if this missing path would be there, had the job not failed."""
        return self.repeats.was_removed(path, self.record.moment)

    def was_created_here(self, path: str) -> bool:
        """Return True, once, if the first attempt of the present code has created this path."""
        return self.repeats.was_created(path, self.record.moment)

    def is_left_over_folder(self, path: str) -> bool:
        """Return True if this folder exists only because the present code has run before."""
        section, outputs = self.record.section, self.outputs
        if not section:
            # Each rank may run `if not exists(out): makedirs(out)`. A rank that was not shown the
            # folder may still make it after another rank has, or each restart could lose that race.
            return (self.is_replaying or path in self.unseen) and self.was_created_here(path)
        is_repeated = outputs.is_new_to_process(path) and outputs.earlier[path].section == section
        return (is_repeated and bool(os.listdir(path))) or self.was_created_here(path)

    def may_be_input(self, path: str) -> bool:
        """Return False for the files of the system and of libraries, and for the job's outputs."""
        if not path or is_of_kind(path, Kind.SYSTEM, Kind.LIBRARY):
            return False
        return not self.outputs.is_own(path)

    @property
    def needs_view(self) -> bool:
        """True if some path may have to look different from what is on the disk."""
        record = self.record
        replays_inputs = record.inputs.is_restart and not record.section
        differs = bool(self.outputs.hidden or self.versions or self.undo.unavailable)
        is_repeated = self.is_replaying or self.killed_attempt.is_guarded
        return differs or replays_inputs or is_repeated or record.process.is_standby

    @property
    def _repeats_first_set_up(self) -> bool:
        return self.is_replaying and not self.record.section

    @property
    def _is_surely_in_set_up(self) -> bool:
        """False for an unknown framework, which trains without a run and resumes by itself."""
        record = self.record
        is_known = record.process.is_training_program() and self._unprotected_section is None
        return is_known and not record.section

    # What the hooks report

    def note_read(self, file: Any, path_of: Callable[[Any], str]) -> None:
        """Note that the job opens a file for reading.

        `path_of` makes its name absolute. That is put off, because a dataset may read many files.
        """
        record, logs = self.record, self.logs
        if len(self.undo.reads) >= MAX_READS:
            self.undo.reads.clear()
        self.undo.reads.add(os.path.basename(file))
        if self.unfinished.in_new_folders:  # a set-up reads a cache only once that is complete
            record.call(self.unfinished.end_folders, parents(path_of(file)))
        may_repeat_rows = self.is_replaying or logs.tallies.expected
        if may_repeat_rows and logs.is_from_earlier_start(path := path_of(file)):
            record.call(logs.read_again, path)

    def recorded_input(self, file: Any, path_of: Callable[[Any], str]) -> bytes | None:
        """Record a file that the job reads. Returns the content to read in its place, if any."""
        record = self.record
        is_new_input = record.is_set_up() and record.inputs.has_room_for(os.fsdecode(file))
        if is_new_input or os.path.basename(file) in record.inputs.names:
            return record.call(lambda: self._read_input(path_of(file)))
        return None

    def _read_input(self, path: str) -> bytes | None:
        record = self.record
        if not self.may_be_input(path):
            return None
        if path.endswith(".py") and record.inputs.is_held(path):  # as `inspect` reads a module
            return record.inputs.read_code(path)
        if os.getpid() != record.pid or job_caller() is None:
            return None
        return record.inputs.read_file(path, record.section)

    def list_as_unfinished(self, path: str, *, is_native: bool) -> bool:
        """List a file that is about to be written, if a restart would need its previous state.

        Returns True if it is listed. The caller must then report the end of the write.
        """
        record = self.record
        # An unprotected loop resumes from its own files, which must stay as they are.
        if record.storage.is_paused or self._unprotected_section is not None:
            return False
        if is_training(record.section):  # a new file is undone with its step
            is_rewrite = not is_native and os.path.exists(path)
            return is_rewrite and self.unfinished.begin(path, is_set_up=False)
        may_be_cache = self._is_surely_in_set_up and not self.is_replaying
        new = list(filter(self.outputs.is_new_folder, parents(path))) if may_be_cache else []
        is_new_log = is_of_kind(path, Kind.DESCRIPTION) and not (new or os.path.exists(path))
        if is_new_log or is_of_kind(path, Kind.TRACKER):
            return False
        return self.unfinished.begin(path, new[-1] if new else "")

    def note_temporary(self, path: str) -> None:
        """Have a restart remove a step's file from `tempfile`, unless a snapshot comes first.

        Outside a training, it may belong to a finished cache whose index names it.
        """
        is_repeated = not self.record.storage.is_paused and self._unprotected_section is None
        is_undone = is_repeated and is_training(self.record.section)
        if is_undone and os.path.dirname(path) != tempfile.gettempdir():
            self.unfinished.note_temporary(path)
            if self.phase in STEPS and threading.current_thread() is threading.main_thread():
                self.undo.created(path, *self.record.moment)

    def announce_overwrite(self, path: str, *, in_place: bool, had_old_version: bool) -> None:
        """Let the launcher keep a file that is about to be overwritten, once in each section.

        Args:
            path: The file.
            in_place: False if another file is renamed to this path.
            had_old_version: The job has been reading a kept version instead of the file.
        """
        record = self.record
        if (path, record.section) in self._announced:
            return
        self._announced.add((path, record.section))
        # A set-up may read the user's data, convert it, and write it to the same file.
        is_input = record.inputs.was_read(path) and not self.outputs.is_own(path)
        is_input = is_input and bool(record.section or self._is_surely_in_set_up)
        if is_input:
            self.unfinished.end_folders(self.unfinished.in_new_folders)
        was_read = os.path.basename(path) in self.undo.reads and not had_old_version
        is_users = not (self.outputs.is_created(path) or is_of_kind(path, Kind.DESCRIPTION))
        overwriting = Overwriting(
            os.path.realpath(path),
            in_place,
            input_of=record.process.private.name if is_input else "",
            is_converted=was_read and is_users and self._repeats_first_set_up,
            # The restored state takes the place of the script's own checkpoint.
            is_unseen=path in self.unseen and not is_of_kind(path, Kind.CHECKPOINT),
        )
        record.process.ask(overwriting)

    def announce_update(self, path: str) -> None:
        """Let the launcher copy a file that repeated code touches, or opens with mode "r+"."""
        self.record.process.ask(Updating(os.path.realpath(path)))

    def announce_removal(self, path: str) -> None:
        """Tell the launcher of a file that a repeated set-up removes, or code that has read it.

        If a later training fails, the code after this one runs again, and needs the file.
        """
        record = self.record
        is_after_training = bool(record.section) and record.is_set_up()
        is_repeated = not record.section and bool(self.outputs.earlier)
        if is_repeated or (is_after_training and os.path.basename(path) in self.undo.reads):
            record.process.ask(Overwriting(os.path.realpath(path), False, is_removal=True))

    def put_back_early(self, path: str) -> None:
        """Have the launcher put back a file that the repeated set-up has removed, and needs now."""
        if self.is_replaying:
            record = self.record
            record.process.ask(Continuing(record.call(os.path.realpath, path) or path))

    def kept_version(self, path: str) -> str:
        """Return the path of the old version that the job must read in place of a file, or ""."""
        version = self.versions.get(os.path.realpath(path), "") if job_caller() else ""
        if version and not self.record.section:
            self.unseen.add(path)
        return version

    def stop_showing_version(self, path: str) -> bool:
        """Let the job read a file itself again. Returns True if it had a kept version instead."""
        return bool(self.versions and self.versions.pop(os.path.realpath(path), ""))

    def show_to_other_ranks(self, path: str) -> None:
        """Spread the news that this rank has made a hidden output again. Others may wait for it."""
        process = self.record.process
        if process.is_standby:
            self.standby_guard.recreated.append(path)
        if process.has_other_nodes:
            self.record.storage.share()

    # The set-up

    def before_set_up(self, number: int, directory: str, *, keeps: bool) -> None:
        """Prepare the files for the script's first line.

        Interrupted writes are taken back. If the run exists, the launcher backs up the job's files.

        Args:
            number, directory: The training that the script is expected to begin, and its run
                folder.
            keeps: This node's launcher makes the backup.

        Raises:
            Refused: The backup cannot be made.
        """
        record = self.record
        storage = record.storage
        if not storage.is_paused:
            self.temporary.put_back(directory)
            if self.undo.has_earlier:  # the last start may have died in its repeated steps
                Displaced(os.path.join(storage.kept_folder(directory), self._lost_name)).put_back()
            name = f"unfinished-{record.process.private.name}-{storage.rank}"
            store = os.path.join(storage.kept_folder(directory), name)
            self.unfinished.undo(store)
            set_aside = partial(self.unfinished.set_aside, store)
            self.outputs.hidden -= self.killed_attempt.take_back(set_aside)
            if keeps:
                self.background.rename_incomplete(directory)
        answer = record.process.ask(Repeating(number, record.process.private.name, keeps))
        if answer.refusal:
            raise Refused(answer.refusal)
        self.show_versions(answer.versions)

    def show_versions(self, versions: dict[str, str]) -> None:
        """Let the job read these copies in place of their files, and no others."""
        self.versions = versions
        self.on_view_change()

    def promoted(self, round_: str, rank: int) -> None:
        """Make a hot standby a worker. The record is read again, because the job has gone on."""
        shown = self.outputs.earlier.keys() - self.outputs.hidden
        # A peer may have been promoted before it has heard of them.
        self.standby_guard.recreated += shown
        self.record.promoted(round_, rank)
        self._load()
        self.outputs.hidden -= shown
        self.on_view_change()

    def before_collective(self) -> list[str]:
        """Return the hidden outputs that this standby has made again, for the other standbys.

        Call before each collective in the set-up of a present or former standby. Ordinary workers
        read those paths from the record's storage instead.
        """
        self.standby_guard.before_collective()
        paths = self.standby_guard.recreated
        self.standby_guard.recreated = []
        if paths and self.record.process.has_other_nodes:
            self.record.call(self.record.storage.share)
        return paths

    def show(self, paths: set[str]) -> None:
        """Stop hiding the outputs that other standbys have made again."""
        self.outputs.hidden -= paths

    def stepped_without_run(self) -> None:
        """Note that a loop trains unprotected. Its set-up is over, although no run has opened."""
        self._unprotected_section = self.record.section
        self.locks.end_set_up()
        self.unfinished.end_all()
        self.unfinished.put_back()

    def continue_without_run(self) -> None:
        """End the replay, because the interrupted training goes on as the plain command.

        No log is cut and no step is undone, because only the program knows where it has resumed.
        """
        if not self.is_replaying:
            return
        self.end_set_up()
        self.is_replaying = False
        self._last_section = self.record.section
        self.after_replay.close()
        self.logs.flush()
        self.record.process.ask(HandedOver())
        self.logs.resume([], self.record.section + 1, 0, is_early=False, repeats_steps=False)
        self.on_view_change()

    def end_set_up(self) -> None:
        """Show the real files, because the run is about to be restored."""
        self.outputs.hidden = set()
        if self.is_replaying:
            self.put_results_back(self._is_read_after_training)
        self.show_versions({})

    def _is_read_after_training(self, path: str) -> bool:
        """Return True if the set-up's version of a file must outlast the coming training.

        Each fold's set-up may write `split.json`, which its evaluation reads. The newest version
        comes back only at the last training that has begun.
        """
        training = self.record.section | 1  # the present or next training: those sections are odd
        is_passed = training < self._last_section
        return is_passed and os.path.lexists(path) and not self.outputs.is_from(path, training)

    def abandon_replay(self) -> None:
        """Give the results their names back. Call if the process exits in its set-up."""
        if os.getpid() == self.record.pid:
            self.after_replay.close()

    # The run

    def opened(self) -> None:
        """Begin a training. Call after `LaunchRecord.opened`."""
        self.is_finished = False
        self._last_lost_step = 0
        self.own_saves.forget()
        self.locks.end_set_up()
        self.locks.is_cut_short = True
        if self.record.has_outputs:
            self.background.watch()
            self.outputs.note_open(lambda: open_for_writing([os.getpid()]), self.record.section)
        if not (self.record.is_other_training or self.record.differs):  # that may keep more
            self.recreated.begin_training(self.record.section)
        self.undo.reads.clear()
        self.unfinished.end_all()
        if self.record.section > self._last_section:  # the interrupted code has run again
            self.unfinished.put_back()
        self.on_view_change()

    @property
    def resumes_outputs(self) -> bool:
        """True if the open run is the training that was interrupted.

        The earlier trainings of a script have finished, and are only restored.
        """
        return self.is_replaying and self.record.section >= self.record.history.last_section

    @property
    def has_any_to_resume(self) -> bool:
        """True if `resume_outputs` may change a file. All ranks must then wait for each other."""
        has_results = any(output.section for output in self.outputs.earlier.values())
        return self.logs.has_any_to_resume or self.undo.has_earlier or has_results

    def snapshot(self) -> tuple[list[Length], SavedFiles | None, list[str]]:
        """Return what a snapshot holds of the job's logs, other files and temporary files."""
        section, step = self.record.moment
        self.unfinished.end_all()
        if step > self._last_lost_step and not self.is_replaying:
            self.recreated.remove_again()
        was_undone = bool(self.undo.unavailable)
        saved = self.undo.saved(step, lambda: int(unix_time(SystemClock()) * 1e9))
        if was_undone:
            self.on_view_change()
        return self.logs.lengths(section, step), saved, self.temporary.keep()

    def resume_outputs(
        self, lengths: list[Length], saved: SavedFiles, *, is_early: bool, last_step: int
    ) -> None:
        """End the replay, and put the outputs as they were at the restored step.

        Args:
            lengths: The lengths of the logs in the snapshot, of all ranks.
            saved: What this rank's snapshot holds of the other files.
            is_early: The snapshot is from before its step's logging and saves, so those are
                repeated too.
            last_step: The newest step that an earlier start is known to have finished.
        """
        record = self.record
        history = record.history
        section, step = record.moment
        self.is_replaying = False
        self._last_lost_step = last_step
        self.recreated.resume(section, step)
        self.after_replay.close()
        # After an orderly stop, the logs end at the snapshot. Later rows are somebody else's.
        was_stopped = history.is_new_launch and history.closing is not None
        repeats_steps = last_step > step or is_early or not was_stopped
        self.logs.resume(
            lengths,
            section,
            step,
            is_early=is_early,
            repeats_steps=repeats_steps and not record.is_other_training,
        )
        if self.logs.cut and record.storage.rank == 0:
            logger.info(
                f"Moved the rows of repeated steps from {', '.join(sorted(self.logs.cut))} to "
                f"{min(self.logs.cut.values())}."
            )
        # A launch with other settings may go back on purpose, and writes other files.
        is_other = record.is_other_training or record.differs
        is_finished = history.closing is not None and history.closing.is_finished
        if not is_other and (last_step > step or not is_finished):
            lost = self.undo.lost_changes(saved, section, step)
            lost = lost if self.undo.has_earlier else self._lost_saves(lengths)
            store = os.path.join(record.storage.kept_folder(), self._lost_name)
            self.undo.undo(saved, lost, last_step, store)
        self.on_view_change()

    def _lost_saves(self, lengths: list[Length]) -> list[Before]:
        """Return the checkpoint folders of the lost steps, for a run that version 0.3.0 has begun.

        That version recorded only new paths, and named a step's saves among the lengths of the
        logs.
        """
        section, step = self.record.moment
        in_snapshot = {length.path for length in lengths}
        return [
            Before(path, section, output.step, 0, None)
            for path, output in self.outputs.earlier.items()
            if output.section == section and output.step >= step and not output.existed
            if is_of_kind(path, Kind.CHECKPOINT) and os.path.isdir(path)
            if path not in in_snapshot and not self.record.storage.rank
        ]

    def closed(self) -> None:
        """End a training. What follows is the set-up of the next one."""
        record = self.record
        if not is_training(record.section):
            return
        if self.is_finished:
            self.recreated.remove_again()
        record.closed(is_finished=self.is_finished)
        self.locks.is_cut_short = not self.is_finished
        self.background.stop_watching()
        self.undo.finish()
        self.undo.reads.clear()
        self.unfinished.end_all()
        self.logs.flush()
        self.logs.tallies.share_final()
        self._hide_later_outputs()
        self.on_view_change()
