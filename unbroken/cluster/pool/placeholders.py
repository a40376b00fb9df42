"""The launcher's end of the placeholders (`worker/attach/placeholder.py`)."""

from __future__ import annotations

import enum
import signal
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from queue import SimpleQueue

from unbroken.core.os import is_alive
from unbroken.core.ports import environment
from unbroken.worker.attached_link import Answer, Exited, Request, Starting, Training, TrainingEnded

_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID")
_SIZE_VARIABLES = ("WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_NUM_TASKS")


class Verdict(enum.Enum):
    PASS_ON = enum.auto()
    """The parent gets the exit code, as under the plain command."""
    RESTART_PROGRAM = enum.auto()
    RESTART_COMMAND = enum.auto()


@dataclass(eq=False)
class Placeholder:
    """One Python program of the command.

    Attributes:
        exited: How it has ended, while the placeholder waits for the answer.
        codes: The exit codes with which it has failed so far.
    """

    starting: Starting
    is_training: bool = False
    exited: Exited | None = None
    codes: list[int] = field(default_factory=list)
    answers: SimpleQueue[Answer] = field(default_factory=SimpleQueue)

    def answer(self, variables: dict[str, str] | None) -> None:
        """Start the program again with these variables, or pass its exit code on."""
        self.exited = None
        self.answers.put(Answer(variables=variables))


def judge(
    exited: Exited,
    *,
    has_trained: bool,
    is_unfinished: bool,
    is_helper: bool,
    is_known_to_train: bool,
) -> Verdict:
    """Decide what the end of a program means.

    Args:
        is_unfinished: It has ended in a training, or with an uncaught exception.
        is_helper: A training process has started it, and will notice.
        is_known_to_train: The command has trained with the same script before.
    """
    if exited.is_wanted or exited.code in (0, -signal.SIGPIPE):
        return Verdict.PASS_ON
    if has_trained:
        return Verdict.RESTART_PROGRAM if exited.code < 0 or is_unfinished else Verdict.PASS_ON
    if is_helper or exited.code != -signal.SIGKILL:
        return Verdict.PASS_ON
    if exited.has_passed_data and not is_known_to_train:
        return Verdict.RESTART_COMMAND
    return Verdict.RESTART_PROGRAM


class Placeholders:
    """The placeholders of one start of the command, by pid.

    Args:
        others: Answers all requests but `Exited`.
        wake: Makes the launcher's loop look at them.

    Attributes:
        training_scripts: The programs that have begun a training.
    """

    def __init__(self, others: Callable[[int, Request], Answer], wake: Callable[[], None]) -> None:
        self._others = others
        self._wake = wake
        self.by_pid: dict[int, Placeholder] = {}
        self.training_scripts: set[str] = set()

    def answer(self, pid: int, request: Request) -> Answer:
        """Runs in the thread of the request's connection."""
        known = self.by_pid.get(request.placeholder)
        if isinstance(request, Starting):
            if _is_one_of_several_ranks(request.variables):
                return Answer()
            self.by_pid[pid] = Placeholder(request)
            self._others(pid, request)
            return Answer(variables={})
        if isinstance(request, Exited) and known is not None:
            known.exited = request
            self._wake()
            return known.answers.get()
        if isinstance(request, Training) and request.begins and known is not None:
            known.is_training = True
            self.training_scripts.add(known.starting.argv[0])
        if isinstance(request, TrainingEnded) and known is not None:
            known.is_training = False
        return self._others(pid, request)

    def release(self, pid: int) -> None:
        """Let the parent of a program that has ended go on."""
        if (placeholder := self.by_pid.pop(pid, None)) is not None:
            placeholder.answer(None)

    def remove_dead(self) -> list[Placeholder]:
        """Return those that were killed themselves. Only the command knows their pid."""
        dead = {pid: one for pid, one in list(self.by_pid.items()) if not is_alive(pid)}
        for pid in dead:
            self.release(pid)
        return list(dead.values())


def _is_one_of_several_ranks(variables: Mapping[str, str]) -> bool:
    """Ranks that the command has started by itself can only restart together, with their parent."""
    has_peers = any(variables.get(name, "1") != "1" for name in _SIZE_VARIABLES)
    return has_peers and any(
        variables.get(name, "") != environment(name) for name in _RANK_VARIABLES
    )
