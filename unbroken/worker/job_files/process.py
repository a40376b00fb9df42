"""What one process knows about the job's files, and what it does to them as its run goes on."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack

from unbroken.core.interpreter.phase import ProcessPhase
from unbroken.core.log import logger
from unbroken.core.ports import SystemClock, unix_time
from unbroken.worker.attached_link import Repeating
from unbroken.worker.job_files.classify import Kind, is_of_kind
from unbroken.worker.job_files.decide import Start
from unbroken.worker.job_files.logs import Length, Logs
from unbroken.worker.job_files.outputs import Outputs
from unbroken.worker.job_files.own_saves import OwnSaves
from unbroken.worker.job_files.phase import ProcessFacts, phase_of
from unbroken.worker.job_files.repeats import Repeats
from unbroken.worker.job_files.side_effects import SideEffects
from unbroken.worker.job_files.undo import SavedFiles, Undo
from unbroken.worker.job_files.unfinished import UnfinishedWrites
from unbroken.worker.job_files.versions import Displaced
from unbroken.worker.record.entries import Before, Started, is_training
from unbroken.worker.record.launch_record import LaunchRecord, short_digest

_RESUME_VARIABLE = re.compile(rb"RESUME|CKPT|CHECKPOINT|LOAD|MODEL")


class JobFiles:
    """The hooks report to it, and the session tells it of runs and snapshots.

    All of them go through `LaunchRecord.call`.

    Attributes:
        is_replaying: The process is repeating code whose outputs exist already. That ends once the
            last training's state is restored.
        has_stepped_without_run: It trains unprotected, so it is in no set-up any more.
        is_finished: The training has reached its end.
        on_view_change: Called after the hidden paths have changed.
        after_replay: Is closed when the replay ends.
        effects: Holds back a hot standby.
        versions: The copies that repeated code reads in place of files that have changed since.
        unseen: The files that it has looked for, and was not shown as they are.
        put_results_back: Undoes the set-up's writes over the results of training.
    """

    def __init__(self, record: LaunchRecord) -> None:
        self.record = record
        self.has_stepped_without_run = False
        self._unprotected_section: int | None = None
        self._last_lost_step = 0
        self.is_finished = False
        self.on_view_change: Callable[[], None] = lambda: None
        self.after_replay = ExitStack()
        self.effects = SideEffects()
        self.own_saves = OwnSaves()
        self.versions: dict[str, str] = {}
        self.unseen: set[str] = set()
        self.put_results_back: Callable[[], None] = lambda: None
        process = record.process
        self.unfinished = UnfinishedWrites(
            process.shared or str(process.private / "writes"),
            short_digest(process.launch),
            record.call,
        )
        self._load()

    def _load(self) -> None:
        record = self.record
        storage, history = record.storage, record.history
        self._last_section = history.last_section
        self.is_replaying = record.has_outputs and bool(self._last_section)
        self.outputs = Outputs(
            storage, history, is_changed=record.differs, named=self._named_paths()
        )
        self.repeats = Repeats(storage, history, self.outputs)
        self.logs = Logs(storage, history)
        self.undo = Undo(storage, history, self.outputs.is_created, self._is_exempt_from_undo)
        if record.has_outputs:
            self.outputs.hide(record.section)

    def _is_exempt_from_undo(self, path: str) -> bool:
        return self.logs.is_log(path) or self.outputs.is_shown(path)

    @property
    def _lost_name(self) -> str:
        return f"lost-{self.record.storage.rank}"

    def _named_paths(self) -> set[str]:
        """Return the paths in the environment, and in the arguments that the run's first launch did
        not have.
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

    @property
    def start(self) -> Start:
        return Start.RESTART if self.is_replaying else Start.FIRST

    @property
    def is_surely_in_set_up(self) -> bool:
        """An unknown framework trains without a run, and resumes from the files that it writes."""
        record = self.record
        is_known = record.process.is_training_program() and not self.has_stepped_without_run
        return is_known and not record.section

    # The set-up

    def before_set_up(self, number: int, directory: str, *, keeps: bool) -> None:
        """Wait until the launcher has kept the job's files, if the run with this number exists."""
        record = self.record
        storage = record.storage
        if not storage.is_paused:
            if self.undo.has_earlier:  # the last start may have died in its repeated steps
                Displaced(os.path.join(storage.kept_folder(directory), self._lost_name)).put_back()
            name = f"unfinished-{record.process.private.name}-{storage.rank}"
            self.unfinished.undo(os.path.join(storage.kept_folder(directory), name))
        answer = record.process.ask(Repeating(number, record.process.private.name, keeps))
        self.show_versions(answer.versions)

    def show_versions(self, versions: dict[str, str]) -> None:
        self.versions = versions
        self.on_view_change()

    def promoted(self, round_: str, rank: int) -> None:
        """Call when a hot standby has become a worker. The job has written more since it began."""
        shown = self.outputs.earlier.keys() - self.outputs.hidden
        # A peer may have been promoted before it has heard of them.
        self.effects.recreated += shown
        self.record.promoted(round_, rank)
        self._load()
        self.outputs.hidden -= shown
        self.on_view_change()

    def before_collective(self) -> list[str]:
        """Call in the set-up of a present or former standby.

        Returns the outputs that the other standbys must stop hiding. Workers read them from the
        storage instead.
        """
        self.effects.before_collective()
        paths = self.effects.recreated
        self.effects.recreated = []
        if paths and self.record.process.has_other_nodes:
            self.record.call(self.record.storage.share)
        return paths

    def show(self, paths: set[str]) -> None:
        """Stop hiding the outputs that other standbys have made again."""
        self.outputs.hidden -= paths

    def stepped_without_run(self) -> None:
        self.has_stepped_without_run = True
        self._unprotected_section = self.record.section
        self.unfinished.end_all()
        self.unfinished.put_back()

    def end_set_up(self) -> None:
        """Show the real files, because the run is about to be restored."""
        self.outputs.hidden = set()
        if self.is_replaying:
            self.put_results_back()
        self.show_versions({})

    def abandon_replay(self) -> None:
        """Call if the process exits in its set-up."""
        if os.getpid() == self.record.pid:
            self.after_replay.close()

    # The run

    def opened(self) -> None:
        """Call after `LaunchRecord.opened`."""
        self.is_finished = False
        self._last_lost_step = 0
        self.own_saves.forget()
        self.undo.reads.clear()
        self.unfinished.end_all()
        if self.record.section > self.record.history.last_section:
            self.unfinished.put_back()
        self.on_view_change()

    @property
    def resumes_outputs(self) -> bool:
        """Whether this is the training that was interrupted.

        The earlier ones of a script are only restored.
        """
        return self.is_replaying and self.record.section >= self.record.history.last_section

    @property
    def has_any_to_resume(self) -> bool:
        """If so, no rank may write before all have called `resume_outputs`."""
        has_results = any(output.section for output in self.outputs.earlier.values())
        return self.logs.has_any_to_resume or self.undo.has_earlier or has_results

    def snapshot(self) -> tuple[list[Length], SavedFiles | None]:
        """Return what a snapshot holds of the job's logs, and of its other files."""
        section, step = self.record.moment
        self.unfinished.end_all()
        was_undone = bool(self.undo.unavailable)
        saved = self.undo.saved(step, lambda: int(unix_time(SystemClock()) * 1e9))
        if was_undone:
            self.on_view_change()
        return self.logs.lengths(section, step), saved

    def resume_outputs(
        self, lengths: list[Length], saved: SavedFiles, *, is_early: bool, last_step: int
    ) -> None:
        """End the replay, and put the outputs as they were at the restored step.

        Args:
            last_step: The newest step that an earlier start is known to have finished.
        """
        record = self.record
        history = record.history
        section, step = record.moment
        self.is_replaying = False
        self._last_lost_step = last_step
        self.after_replay.close()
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
        """Version 0.3.0 has recorded only new paths, and named a step's saves among the lengths."""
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
        record.closed(is_finished=self.is_finished)
        self.undo.finish()
        self.undo.reads.clear()
        self.unfinished.end_all()
        self.logs.flush()
        self.logs.tallies.share_final()
        if record.has_outputs:
            self.outputs.hide(record.section)
        self.on_view_change()
