"""Decide which run folder each training of a command gets.

One process starts its trainings in a fixed order. A shell script does not: it may run them at the
same time, or skip those whose results exist. Its programs are therefore told apart by their
arguments and by the variables that the script has set.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from unbroken.core.errors import Refused
from unbroken.core.host.os import is_alive
from unbroken.same_training.runs import Runs
from unbroken.worker.record.command import OF_THE_HOST, without_addresses, without_launch
from unbroken.worker.record.credentials import has_credentials
from unbroken.worker.record.launch_record import short_digest

_LENGTH_FLAG = re.compile(r"(?:^|[-_.])(?:epochs?|steps|iters?|iterations)[ =]\S+$", re.IGNORECASE)

AMBIGUOUS = (
    "the unfinished run in {directory} was begun with other arguments, although the command is the "
    "same. If the script has skipped that training because its output exists, remove that check. "
    "If this is that training, set UNBROKEN_IF_CHANGED=continue"
)


def identity(
    argv: Sequence[str], variables: Mapping[str, str], inherited: Mapping[str, str]
) -> Program:
    """Describe a program by what tells it from the command's others, at any launch."""
    pairs = itertools.pairwise(["", *without_addresses(argv)])
    words = [word if word.startswith("--") else f"{before} {word}" for before, word in pairs]
    for name, value in variables.items():
        if inherited.get(name) != value and not OF_THE_HOST.match(name):
            word = f"{name}={value}"
            if not has_credentials(word.encode(errors="replace")):
                words.append(word)
    digests = {word: short_digest(without_launch(word, inherited)) for word in words}
    lengths = (digest for word, digest in digests.items() if _LENGTH_FLAG.search(word))
    return Program(frozenset(digests.values()), frozenset(lengths))


@dataclass
class Program:
    """A process that restarts as a whole, with the ranks that it starts.

    Attributes:
        words: Digests of its arguments and variables. Empty for the command itself.
        lengths: Those among them that say how long it trains.
        numbers: Those of its trainings, in order. They outlive its restarts.
        num_ended: How many of them have ended since its last start.
        trainer: The process that has begun the training in progress, or 0.
        tasks: The words of its children's trainings since its last start, by number.
    """

    words: frozenset[str] = frozenset()
    lengths: frozenset[str] = frozenset()
    numbers: list[int] = field(default_factory=list)
    num_ended: int = 0
    trainer: int = 0
    tasks: dict[int, frozenset[str]] = field(default_factory=dict)


class Numbering:
    """The numbers of one command's trainings, counted from 1.

    Args:
        command: A digest of the command and of its script.
        takes_edits: `if_changed` is "continue".

    Attributes:
        programs: By the pid of their placeholder. 0 is the command itself.
    """

    def __init__(self, command: str, runs: Runs, *, takes_edits: bool) -> None:
        self.command = command
        self._runs = runs
        self._notes = runs.notes
        self._takes_edits = takes_edits
        self.programs = {0: Program()}
        self._taken: set[int] = set()

    def restart(self, placeholder: int) -> None:
        """Call before a program, or the whole command, starts again."""
        if not placeholder:
            self.programs = {0: Program()}
            self._taken = set()
        self.program(placeholder).num_ended = 0
        self.program(placeholder).trainer = 0
        self._taken -= self.program(placeholder).tasks.keys()
        self.program(placeholder).tasks = {}

    def program(self, placeholder: int) -> Program:
        return self.programs.setdefault(placeholder, Program())

    def next_index(self, placeholder: int) -> int:
        """Return the place, among its program's trainings, of the next one of a new process."""
        program = self.program(placeholder)
        # Its parent has gone on without it, so the next training is another one.
        if program.trainer and not is_alive(program.trainer):
            self.ended(placeholder, program.num_ended)
        return program.num_ended

    def ended(self, placeholder: int, index: int) -> None:
        program = self.program(placeholder)
        if index >= program.num_ended:
            program.num_ended = index + 1
            program.trainer = 0

    def number(self, placeholder: int, index: int, *, takes: bool, by_order: bool) -> int:
        """Return the number of a training. All of its ranks get the same.

        Args:
            takes: The training begins. Otherwise the caller only looks ahead.
            by_order: Ignore the program's identity, because other nodes must choose alike.

        Raises:
            Refused: The training may or may not be that of an unfinished run.
        """
        program = self.program(placeholder)
        if index < len(program.numbers):
            return program.numbers[index]
        if by_order or not program.words:
            number = self._first_outside(self._taken | self._of_tasks())
        else:
            number = self._nearest(program.words)
            if self._is_anothers(number, program):
                if self._runs.is_finished(number):
                    number = self._unused()
                elif takes and not self._takes_edits:
                    raise Refused(AMBIGUOUS.format(directory=self._runs.directory_of(number)))
        if takes:
            program.numbers.append(number)
            self._taken.add(number)
        return number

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
        return number

    def words_of(self, placeholder: int, number: int) -> frozenset[str]:
        program = self.program(placeholder)
        return program.tasks.get(number, program.words)

    def has_trained(self, placeholder: int, number: int) -> bool:
        """Return True if an earlier start of this very program has opened that run."""
        return bool(placeholder) and self.program(placeholder).words == self._notes()[number].words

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
            if not self._runs.is_finished(number)
        ]

    def cut_short(self) -> list[str]:
        """Like `skipped`, for the runs whose program was interrupted, perhaps after their end."""
        return [
            self._runs.directory_of(number)
            for number, note in self._notes().items()
            if number not in self._taken and note.command == self.command
            # A spare of a job with several nodes opens no run.
            if note.is_running and note.has_one_node and not self._takes_edits
        ]

    def _nearest(self, words: frozenset[str]) -> int:
        """Return the free run whose program was most alike, or else a new number."""
        used = self._taken | self._of_tasks()
        free = {number: note for number, note in self._notes().items() if number not in used}
        equal = [number for number, note in free.items() if note.words == words]
        if equal or not free:
            return min(equal, default=self._unused())
        if not all(note.words for note in free.values()):  # version 0.2.0 went by order
            return min(free)
        return min(free, key=lambda number: (len(free[number].words ^ words), number))

    def _is_anothers(self, number: int, program: Program) -> bool:
        """A person may change an unfinished training's arguments, or make a finished one longer.

        A script may add one to resume it. But if an unchanged script passes other arguments, it has
        probably skipped a training.
        """
        note = self._notes().get(number)
        words = program.words
        if note is None or note.words in (words, frozenset()):
            return False
        if note.command == self.command:
            return not note.words <= words or self._runs.is_finished(number)
        is_longer = bool(words - note.words) and words - note.words <= program.lengths
        return not (is_longer or self._takes_edits) and self._runs.is_finished(number)

    def _of_tasks(self) -> set[int]:
        return {number for number, note in self._notes().items() if note.is_task}

    def _unused(self) -> int:
        return self._first_outside({*self._taken, *self._notes()})

    @staticmethod
    def _first_outside(numbers: set[int]) -> int:
        return next(number for number in itertools.count(1) if number not in numbers)
