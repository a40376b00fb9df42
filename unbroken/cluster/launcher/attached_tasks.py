"""Find out, before any worker starts, whether all tasks of a Slurm step attach the same command to
the same folder.

`task_vote` would find that out too late: a script that expects all its ranks, as Lightning's does,
fails before it opens a run. The tasks talk through a `TaskBoard`.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence

from unbroken.cluster.launcher.task_board import TaskBoard
from unbroken.cluster.launcher.task_vote import proof_of_sharing
from unbroken.cluster.leader.mailbox import ERRORS
from unbroken.cluster.slurm import Step
from unbroken.core.codec.digest import text_digest
from unbroken.core.host.hosts import Timeouts
from unbroken.core.ports import Clock

PATIENCE = 4
"""In units of `node_timeout_s`. The tasks start together, but import torch at different speeds."""

_TOGETHER = "together"
_APART = "apart"
_LATE = "late"


class AttachedTasks:
    """One Slurm task's side of the comparison. `launch.py` calls `are_one_job` on every task.

    The first task posts a digest of its command, and the path of a file that it has made near the
    run folder. Each other task agrees if it has the same command and can see that file.
    """

    def __init__(
        self, step: Step, argv: Sequence[str], directory: str, timeouts: Timeouts, clock: Clock
    ) -> None:
        self._step = step
        self._directory = directory
        self._timeouts = timeouts
        self._clock = clock
        self._command = text_digest(*map(ascii, (directory, *argv)))
        self._patience_s = PATIENCE * timeouts.node_s
        self._deadline_s = clock.monotonic() + self._patience_s

    def are_one_job(self, say: Callable[[str], None]) -> bool:
        """Wait for the other tasks, and return the decision.

        Tasks that cannot reach each other are separate jobs.
        """
        result, problem = _LATE, f"not all tasks answered within {self._patience_s:g} s"
        try:
            board = TaskBoard(self._step, "attach", self._timeouts, self._clock)
            with contextlib.ExitStack() as stack:
                stack.callback(board.close, self._deadline_s)
                result = self._host(board) if self._step.is_first else self._join(board)
        except ERRORS as error:
            problem = str(error).partition("\n")[0]
        if result == _LATE:
            fix = (
                f"Pass --nnodes {len(self._step.tasks)} for one job, or --standalone for separate "
                "ones"
            )
            say(f"the Slurm tasks could not compare their run folders ({problem}). {fix}")
        return result == _TOGETHER

    def _host(self, board: TaskBoard) -> str:
        def have_all_agreed() -> bool:
            return len(board["agreed"]) == board.num_tasks - 1

        with proof_of_sharing(self._directory) as proof:
            board.post("proof", proof)
            board.post("command", self._command)
            board.wait_until(lambda: board["result"] or have_all_agreed(), self._deadline_s)
            return board.propose(_TOGETHER if have_all_agreed() else _LATE)

    def _join(self, board: TaskBoard) -> str:
        if not board.wait_until(lambda: board["command"], self._deadline_s):
            return _LATE
        is_same = board["command"].value == self._command
        if not (is_same and os.path.exists(board["proof"].value or "/")):
            return board.propose(_APART)
        board.post("agreed")
        board.wait_until(lambda: board["result"], self._deadline_s)
        return board.propose(_LATE)
