"""The launcher's end of the placeholders (`worker/attach/placeholder.py`)."""

from __future__ import annotations

import signal
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from queue import SimpleQueue

from unbroken.core.errors import Refused
from unbroken.core.host.os import is_alive
from unbroken.core.ports import environment
from unbroken.worker.attached_link import (
    Answer,
    Exited,
    MayTrain,
    Request,
    Starting,
    Training,
    TrainingEnded,
)
from unbroken.worker.head_start import is_launcher

_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID")
_SIZE_VARIABLES = ("WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_NUM_TASKS")

MAX_SET_UP_KILLS = 2
"""A program that has only imported a trainer may be an evaluation, which is killed each time."""


@dataclass(eq=False)
class Placeholder:
    """One Python program of the command.

    Attributes:
        exited: How it has ended, while the placeholder waits for the answer.
        codes: The exit codes with which it has failed so far.
        is_expected: It has a training loop, a trainer or a launcher, or its script has trained.
        has_stepped: It has trained without a run, or in one of its own.
        has_ranks: It has started ranks itself.
    """

    starting: Starting
    is_training: bool = False
    is_expected: bool = False
    has_stepped: bool = False
    has_ranks: bool = False
    exited: Exited | None = None
    codes: list[int] = field(default_factory=list)
    answers: SimpleQueue[Answer] = field(default_factory=SimpleQueue)

    def answer(self, variables: dict[str, str] | None) -> None:
        """Start the program again with these variables, or pass its exit code on."""
        self.exited = None
        self.answers.put(Answer(variables=variables))


def is_restarted(
    program: Placeholder, exited: Exited, *, has_trained: bool, has_error: bool, is_helper: bool
) -> bool:
    """Decide whether a program that has ended starts again. Only a training program does.

    Otherwise its parent gets the exit code, as under the plain command.

    Args:
        has_trained: It has begun a training with a run.
        has_error: It has ended with an uncaught exception.
        is_helper: A training process has started it, and will notice.
    """
    if exited.is_wanted or exited.code in (0, -signal.SIGPIPE):
        return False
    # Its code is that of the rank that was killed, or of one that it has ended then.
    has_lost_rank = program.has_ranks and exited.code > 128
    if has_trained:
        return exited.code < 0 or has_lost_rank or program.is_training or has_error
    if is_helper or not program.is_expected:
        return False
    if exited.code == Refused.exit_code:  # the restart policy then ends the whole command
        return has_error
    is_killed = exited.code == -signal.SIGKILL or has_lost_rank
    return is_killed and (program.has_stepped or len(program.codes) < MAX_SET_UP_KILLS)


class Placeholders:
    """The placeholders of one start of the command, by pid.

    Args:
        others: Answers the other requests, and learns of a program that has ended by itself.
        wake: Makes the launcher's loop look at them.
    """

    def __init__(self, others: Callable[[int, Request], Answer], wake: Callable[[], None]) -> None:
        self._others = others
        self._wake = wake
        self.by_pid: dict[int, Placeholder] = {}
        self.has_command_stepped = False
        """The command has trained without a run, and in no program of its own."""
        self.has_ranks = False
        """The command or one of its programs has started ranks itself."""
        self._training_scripts: set[str] = set()

    def answer(self, pid: int, request: Request) -> Answer:
        """Runs in the thread of the request's connection."""
        known = self.by_pid.get(request.placeholder)
        if isinstance(request, Starting):
            if _is_one_of_several_ranks(request.variables):
                self.has_ranks = True
                if known is not None:
                    known.has_ranks = True
                return Answer()
            script = request.argv[0]
            is_expected = script in self._training_scripts or is_launcher(script)
            self.by_pid[pid] = Placeholder(request, is_expected=is_expected)
            self._others(pid, request)
            return Answer(variables={})
        if isinstance(request, Exited) and known is not None:
            known.exited = request
            self._wake()
            answer = known.answers.get()
            if answer.variables is None and (0 <= request.code < 128 or request.is_wanted):
                self._others(pid, request)
            return answer
        if isinstance(request, MayTrain):
            if known is not None:
                known.is_expected = True
                known.has_stepped |= request.has_stepped
            self.has_command_stepped |= request.has_stepped and not request.placeholder
            return Answer()
        if isinstance(request, Training) and request.begins and known is not None:
            known.is_training = known.is_expected = True
            self._training_scripts.add(known.starting.argv[0])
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
