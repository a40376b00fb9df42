"""Decide which run folder each training of an attached command gets.

`for lr in 0.1 0.2; do python train.py --lr $lr; done` has two trainings. They get the *numbers* 1
and 2, and with them the folders `x` and `x-2`. At a later launch, each must find its own again. The
outermost launcher asks `Numbering` (`cluster/attached/service.py`).

One process starts its trainings in a fixed order. A shell script does not: it may run them at the
same time, or skip those whose results exist. Its programs are therefore told apart by their
*words*: their arguments, and the variables that the script has set. A variable that a run's program
has not read does not count. Where no run has the same words, the choice is a guess, and `rule.py`
checks it.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path
from typing import NamedTuple

from unbroken.core.errors import Refused
from unbroken.core.host.os import is_alive
from unbroken.core.options.permissions import EVERYTHING, Permission, Permissions, allowing
from unbroken.same_training.programs import Description, Words
from unbroken.same_training.runs import Runs
from unbroken.worker.record.inputs import MAX_FILE_BYTES, sampled_digest
from unbroken.worker.record.launch_record import short_digest

AMBIGUOUS = (
    "the unfinished run in {directory} was begun with other arguments, although the command is the "
    "same. If the script has skipped that training because its output exists, remove that check. "
    "If this is that training, set {allowing}"
)
NEW_FOLDER = (
    "{script} gets the new run folder {directory}, because its arguments or variables are not "
    "those of the finished run in {other}"
)


class Choice(NamedTuple):
    """The run folder that was chosen for one training.

    Attributes:
        is_guess: The program has other words than that run has, so `rule.py` must check the choice.
        remark: Why it is not the run that a person might expect, or "".
        repeats_set_up: The program has run its set-up with the launch record of another run.
    """

    number: int
    is_guess: bool = False
    remark: str = ""
    repeats_set_up: bool = False


@dataclass
class Program:
    """A process that restarts as a whole, with the ranks that it starts.

    Attributes:
        description: Empty for the command itself.
        parent: The placeholder of the program that has started it.
        has_trained: Since its last start, it or a program below it has ended a training or has
            begun a task.
        choices: The runs of its trainings, in order. They outlive its restarts.
        foreseen: The existing runs that `choose` has named for its first training. It asks before
            its set-up, to find its launch record, and may get another run when it begins.
        records: The index of each of its launch records, by name (`Numbering.index_of_record`).
        num_ended: How many of its trainings have ended since its last start.
        trainer: The process that has begun the training in progress, or 0.
        tasks: The words of its children's trainings since its last start, by number.
    """

    description: Description = field(default_factory=Description)
    parent: int = 0
    has_trained: bool = False
    choices: list[Choice] = field(default_factory=list)
    foreseen: set[int] = field(default_factory=set)
    records: dict[str, int] = field(default_factory=dict)
    num_ended: int = 0
    trainer: int = 0
    tasks: dict[int, frozenset[str]] = field(default_factory=dict)

    @property
    def words(self) -> frozenset[str]:
        return self.description.words.all

    @property
    def numbers(self) -> list[int]:
        return [choice.number for choice in self.choices]


class Numbering:
    """Assigns the numbers of one command's trainings, counted from 1.

    A program is known by the pid of its *placeholder*: the process that stays behind for the shell
    to wait on, while the program restarts (`worker/attach/placeholder.py`).

    Args:
        argv: The command.
        requeued_on: The day of this launch, if a scheduler may have started it again.

    Attributes:
        command: A digest of the command and of its script.
        programs: By the pid of their placeholder. 0 is the command itself.
    """

    def __init__(
        self, argv: Sequence[str], runs: Runs, allowed: Permissions, requeued_on: date | None
    ) -> None:
        self.command = short_digest("\0".join(word + sampled_digest(word) for word in argv))
        self._argv = argv
        self._runs = runs
        self._notes = runs.notes
        self._allowed = allowed
        self._requeued_on = requeued_on
        self.programs = {0: Program()}
        self._taken: set[int] = set()

    def restart(self, placeholder: int) -> None:
        """Count from the beginning for a program, or the whole command, that starts again."""
        if not placeholder:
            self.programs = {0: Program()}
            self._taken = set()
        self.program(placeholder).num_ended = 0
        self.program(placeholder).trainer = 0
        self.program(placeholder).has_trained = False
        self._taken -= self.program(placeholder).tasks.keys()
        self.program(placeholder).tasks = {}

    def program(self, placeholder: int) -> Program:
        return self.programs.setdefault(placeholder, Program())

    def next_index(self, placeholder: int) -> int:
        """Return the place, among its program's trainings, of the next one of a new process."""
        program = self.program(placeholder)
        # The training's process has died and its parent has gone on, so that training is over.
        if program.trainer and not is_alive(program.trainer):
            self.ended(placeholder, program.num_ended)
        return program.num_ended

    def ended(self, placeholder: int, index: int) -> None:
        program = self.program(placeholder)
        if index >= program.num_ended:
            program.num_ended = index + 1
            program.trainer = 0
        self._note_training(placeholder)

    def _note_training(self, placeholder: int) -> None:
        seen = set()  # the command is its own parent
        while placeholder not in seen:
            seen.add(placeholder)
            self.program(placeholder).has_trained = True
            placeholder = self.program(placeholder).parent

    def choose(self, placeholder: int, index: int, *, takes: bool, by_order: bool) -> Choice:
        """Return the run of the program's training number `index`. All ranks get the same.

        Args:
            takes: The training begins. Otherwise the caller only looks ahead.
            by_order: Ignore the program's words, because other nodes must choose alike.

        Raises:
            Refused: The training may or may not be that of an unfinished run.
        """
        program = self.program(placeholder)
        if index < len(program.choices):
            return program.choices[index]._replace(remark="", repeats_set_up=False)
        if by_order or not program.words:
            choice = Choice(self._first_outside(self._taken | self._of_tasks()))
        else:
            choice = self._by_words(program.description, takes=takes)
            if not program.choices:
                program.foreseen |= self._notes().keys() & {choice.number}
                choice = choice._replace(repeats_set_up=bool(program.foreseen - {choice.number}))
        if takes:
            program.choices.append(choice)
            self._taken.add(choice.number)
        return choice

    def index_of_record(self, placeholder: int, name: str) -> int:
        """Return 0, unless another training may keep a launch record with that name.

        The name comes from the script, its arguments and its next run. Programs that start side by
        side all look ahead to the same run, and may differ only in a variable.
        """
        others = {
            one.records.get(name)
            for pid, one in self.programs.items()
            if name in one.records and (one.choices or is_alive(pid))
        }
        free = next(index for index in itertools.count() if index not in others)
        return self.program(placeholder).records.setdefault(name, free)

    def number_of_task(self, placeholder: int, task: str) -> int:
        """Begin a training in a child of `multiprocessing`, and return its number.

        A pool starts its tasks in any order, so `task` describes each by its arguments.
        """
        program = self.program(placeholder)
        words = program.words | {task}
        notes = self._notes()
        free = sorted(notes.keys() - self._taken)
        equal = [number for number in free if notes[number].words == words]
        # Up to 0.3.0, a program's children were numbered in order, and had no words of their own.
        unnamed = [number for number in free if notes[number].words <= program.words]
        number = min(equal or unnamed, default=self._unused())
        self._taken.add(number)
        program.tasks[number] = words
        self._note_training(placeholder)
        return number

    def words_of(self, placeholder: int, number: int) -> Words:
        program = self.program(placeholder)
        if number in program.tasks:
            return Words(all=program.tasks[number])
        return program.description.words

    def has_trained(self, placeholder: int, number: int) -> bool:
        """Return True if that run has this program's words, so an earlier start has opened it."""
        program = self.program(placeholder).description
        return bool(placeholder) and not any(self._differences(program, number))

    def comes_later(self, placeholder: int, number: int) -> bool:
        """Return True if the command will probably open an existing run after this one."""
        own = self.program(placeholder).numbers
        return any(
            other > number and (other in own or other not in self._taken) for other in self._notes()
        )

    def skipped(self) -> list[str]:
        """Return the unfinished runs of this same command that it has not opened again."""
        return [
            self._runs.directory_of(number)
            for number, note in self._notes().items()
            if number not in self._taken and note.command == self.command
            if not note.is_trial and not self._runs.is_finished(number)
        ]

    def cut_short(self) -> list[str]:
        """Like `skipped`, for the runs whose program was interrupted, perhaps after their end."""
        return [
            self._runs.directory_of(number)
            for number, note in self._notes().items()
            if number not in self._taken and note.command == self.command
            # A spare of a job with several nodes opens no run.
            if note.is_running and note.has_one_node and not note.is_trial
            if Permission.SKIPPED not in self._allowed
        ]

    def _by_words(self, program: Description, *, takes: bool) -> Choice:
        """Choose the nearest run, unless it has finished with other words.

        `new` are the words that only the program has, and `gone` those that only the run has.
        """
        number = self._nearest(program)
        note = self._notes().get(number)
        if note is None or not note.words:
            return Choice(number)
        new, gone = self._differences(program, number)
        if not (new or gone):
            return Choice(number)
        directory = self._runs.directory_of(number)
        if self._runs.is_finished(number) and not self._takes_finished(program, number):
            number = self._unused()
            unused = self._runs.directory_of(number)
            remark = NEW_FOLDER.format(script=program.script, directory=unused, other=directory)
            return Choice(number, remark=remark)
        if Permission.ARGUMENTS in self._allowed:
            return Choice(number)
        # A script may add a flag to resume. But if an unchanged one passes other values, it has
        # probably skipped a training.
        if takes and gone and note.command == self.command and not self._is_of_start(program, new):
            advice = allowing(Permission.ARGUMENTS)
            raise Refused(AMBIGUOUS.format(directory=directory, allowing=advice))
        # It is no guess if a person has typed all new values on the command line.
        typed = {word.rpartition("=")[2] for word in self._argv}
        return Choice(number, is_guess=not typed.issuperset(program.values(new)))

    def _nearest(self, program: Description) -> int:
        """Return the run whose program was most alike, or else a new number.

        Only *free* runs count: those that no other training of this launch has taken.
        """
        used = self._taken | self._of_tasks()
        free = {number: note for number, note in self._notes().items() if number not in used}
        equal = [number for number, note in free.items() if note.words == program.words.all]
        # In a parallel sweep, a run's own program may still be in its set-up.
        running = {one.words for pid, one in self.programs.items() if one.words and is_alive(pid)}
        free = {number: note for number, note in free.items() if note.words not in running}
        # Programs with equal words take the runs with those words in the order of their starts. An
        # earlier program may never train, so the last of these runs stays available to later ones.
        if equal:
            return sorted(equal)[min(self._num_ahead(program), len(equal) - 1)]
        if not free:
            return self._unused()
        if not all(note.words for note in free.values()):  # version 0.2.0 went by order
            return min(free)

        def distance(number: int) -> tuple[bool, int, int]:
            new, gone = self._differences(program, number)
            return not self._differs_only_in_dates(program, number), len(new | gone), number

        return min(free, key=distance)

    def _num_ahead(self, program: Description) -> int:
        """Count the equal programs that have started before this one, and are still in their
        set-up. Each has read the launch record of one run.
        """
        earlier = itertools.takewhile(
            lambda item: item[1].description is not program, self.programs.items()
        )
        return sum(
            one.words == program.words.all and not one.choices and is_alive(pid)
            for pid, one in earlier
        )

    def _differences(self, program: Description, number: int) -> tuple[frozenset[str], ...]:
        """Return the words that only the program has, and those that only the run has.

        There are none if only a launcher's flags differ, as in `torchrun --nproc-per-node $GPUS`.
        """
        stored = self._notes()[number].stored_words
        read = self._runs.variables_read(number) if stored.all != program.words.all else None
        new, gone = program.words.not_in(stored, read), stored.not_in(program.words, read)
        is_resized = len(new) == len(gone) and program.only_sets_size(new)
        return (frozenset(), frozenset()) if is_resized else (new, gone)

    def _differs_only_in_dates(self, program: Description, number: int) -> bool:
        new, gone = self._differences(program, number)
        now = {program.words.undated.get(word, word) for word in new}
        return now == {self._notes()[number].undated.get(word, word) for word in gone}

    def _takes_finished(self, program: Description, number: int) -> bool:
        """Return True if the program may open this finished run although its words differ.

        A person may make a finished training longer, and a requeue may change a date in a word.
        """
        new, _ = self._differences(program, number)
        if self._requeued_on is not None and self._differs_only_in_dates(program, number):
            return program.has_only_dates_since(new, self._requeued_on)
        is_edited = self._notes()[number].command != self.command
        return is_edited and (program.only_sets_length(new) or self._allowed == EVERYTHING)

    def _is_of_start(self, program: Description, new: frozenset[str]) -> bool:
        """Return True if the `new` words only belong to this requeue, as a temporary folder does.

        Such a start is not refused, because nobody is there to answer.
        """
        if self._requeued_on is None:
            return False
        scripts = filter(os.path.isfile, self._argv)
        small = [path for path in scripts if os.path.getsize(path) <= MAX_FILE_BYTES]
        texts = [Path(path).read_text(errors="replace") for path in small]
        return not program.is_chosen(new, " ".join([*self._argv, *texts]))

    def _of_tasks(self) -> set[int]:
        return {number for number, note in self._notes().items() if note.is_task}

    def _unused(self) -> int:
        return self._first_outside({*self._taken, *self._notes()})

    @staticmethod
    def _first_outside(numbers: set[int]) -> int:
        return next(number for number in itertools.count(1) if number not in numbers)
