"""Find out whether the tasks of a Slurm step are a sweep or one job, if `--nnodes` does not say.

Each task starts its workers as a job of its own. A worker that opens a run waits before it writes
anything. The first two tasks to get there decide for all. If they name the same run, the second is
refused, because a run has one writer. A sweep may expect that and take another folder, so only if
the refusal ends the script do all tasks start again as one job. In every other case they continue,
also if they cannot reach each other. They talk through a `TaskBoard`.
"""

from __future__ import annotations

import contextlib
import os
import signal
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from unbroken.cluster.launcher.signals import Interrupted
from unbroken.cluster.launcher.task_board import MAX_POLLS_PER_S, TaskBoard
from unbroken.cluster.leader.endpoint import Endpoint
from unbroken.cluster.leader.job_state import JobState
from unbroken.cluster.leader.mailbox import ERRORS
from unbroken.cluster.leader.meeting import JobOfOne
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.slurm import TASK_TIMEOUT_S, Step
from unbroken.core.codec.digest import text_digest
from unbroken.core.host.hosts import Timeouts
from unbroken.core.ports import Clock, SystemClock
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.restart_policy import Options

POLL_S = 0.25
_TOGETHER, _APART = "together", "apart"


class TaskVote:
    """One Slurm task's side of the decision whether the tasks are one job. `voting` creates it.

    It runs in a thread from `start` on. Workers that open a run wait until it has decided.

    Attributes:
        is_one_job: The tasks must train together. The workers then keep waiting until they are
            killed.
    """

    def __init__(
        self, step: Step, argv: Sequence[str], links: WorkerLinks, timeouts: Timeouts, clock: Clock
    ) -> None:
        self.is_one_job = False
        self._step = step
        self._timeouts = timeouts
        self._clock = clock
        self._command = text_digest(*map(ascii, argv))
        self._launch = links.launch
        self._wanted = links.wanted
        self._opened_s: float | None = None
        self._has_ended = threading.Event()
        self._has_failed = threading.Event()
        self._is_decided = threading.Event()
        self._thread = threading.Thread(target=self._run, name="task-vote", daemon=True)

    def start(self) -> None:
        """Make workers wait when they open a run."""
        self._launch.is_undecided = True
        self._thread.start()

    def report_failure(self) -> None:
        """Report that a worker has failed.

        If it had been refused its run, wait for the decision.
        """
        if self._launch.refused:
            self._has_failed.set()
            self._is_decided.wait(self._timeouts.node_s)

    def close(self) -> None:
        """Tell the others that this task will open no run."""
        self._has_ended.set()
        if self._thread.is_alive() and not self.is_one_job:
            self._thread.join(4 * POLL_S)  # the others have yet to fetch that

    def _run(self) -> None:
        board = None
        try:
            with contextlib.suppress(*ERRORS):
                board = TaskBoard(self._step, "vote", self._timeouts, self._clock)
                self.is_one_job = self._decide(board) == _TOGETHER
        finally:
            if not self.is_one_job:
                self._launch.refused = b""
                self._launch.is_undecided = False
            self._is_decided.set()
        if board is not None:
            board.close(self._clock.monotonic() + TASK_TIMEOUT_S)

    def _decide(self, board: TaskBoard) -> str:
        """Return _TOGETHER or _APART. The first two tasks that open a run post, in this order:

        1. "opened": each names its run.
        2. "proof": the second has made a file near the run folder.
        3. "shared": the first sees that file, so both mean the same folder.

        The second then refuses the run to its workers, and waits for what the script does.
        """
        if self._step.is_first:
            board.post("command", self._command)
        run, has_proof = "", False
        with contextlib.ExitStack() as stack:
            while True:
                board.refresh()
                if board["result"] or board["command"].value not in ("", self._command):
                    return board.propose(_APART)
                if self._wanted and not run:
                    run = os.fsdecode(self._wanted[0])
                    board.post("opened", text_digest(run))
                first_two = [task for task, _ in board["opened"].first]
                # 1 or 2 if this task was the first or the second to open a run, else 0.
                turn = first_two.index(self._step.task) + 1 if self._step.task in first_two else 0
                if turn == 2 and board["opened"].value != text_digest(run):
                    return board.propose(_APART)
                if turn == 2 and not has_proof:
                    has_proof = True
                    board.post(
                        "proof", stack.enter_context(proof_of_sharing(run.partition("\0")[0]))
                    )
                if turn == 1 and board["proof"] and not has_proof:
                    if not os.path.exists(board["proof"].value or "/"):
                        return board.propose(_APART)
                    has_proof = True
                    board.post("shared")
                if turn == 2 and board["shared"]:
                    stack.close()
                    if result := self._refuse(run):
                        return board.propose(result)
                if run and (self._is_late() or len(board["ended"]) == board.num_tasks - 1):
                    return board.propose(_APART)
                if self._has_ended.wait(max(POLL_S, board.num_tasks / MAX_POLLS_PER_S)):
                    board.post("ended")
                    return board.propose(_APART) if self._step.is_first or turn == 2 else _APART

    def _refuse(self, run: str) -> str:
        """Refuse `run` to this task's workers.

        Returns the result once the script has failed or asked for another run, else "".
        """
        self._launch.refused = os.fsencode(run)
        if len(self._wanted) > 1:
            return _APART
        return _TOGETHER if self._has_failed.is_set() else ""

    def _is_late(self) -> bool:
        if self._opened_s is None and self._wanted:
            self._opened_s = self._clock.monotonic()
        return (
            self._opened_s is not None
            and self._clock.monotonic() - self._opened_s > 2 * self._timeouts.node_s
        )


@contextlib.contextmanager
def voting(
    step: Step | None,
    argv: Sequence[str],
    links: WorkerLinks,
    timeouts: Timeouts,
    say: Callable[[str], None],
) -> Iterator[TaskVote | None]:
    """Take part in the decision while this task's workers run.

    Yields None if there is nothing to decide.
    """
    if step is None or not step.is_undecided:
        yield None
        return
    if step.is_first:
        at_once = (
            f"pass --nnodes {len(step.tasks)}"
            if len(step.tasks) > 1
            else "use one task and --nproc-per-node"
        )
        unless = "" if step.is_wrapped else " unless they open the same run"
        say(f"each Slurm task is a job of its own{unless}. To start as one job, {at_once}")
    if step.is_wrapped:  # the wrapper may expect a refusal's exit code and take another folder
        yield None
        return
    vote = TaskVote(step, argv, links, timeouts, SystemClock())
    vote.start()
    with contextlib.closing(vote):
        yield vote
        if vote.is_one_job and step.is_first:
            say("the Slurm tasks open the same run, so they start again as one job")


@contextlib.contextmanager
def proof_of_sharing(location: str) -> Iterator[str]:
    """Yield the path of a temporary file near a run folder, or "" for a bucket.

    A task that sees the file shares the folder. Equal paths may be on each node's own disk.
    """
    if not os.path.isabs(location):
        yield ""
        return
    nearest = next(
        folder for folder in (Path(location), *Path(location).parents) if folder.is_dir()
    )
    with tempfile.NamedTemporaryFile(dir=nearest, prefix=".unbroken-") as file:
        yield file.name


class TaskOfItsOwn(JobOfOne):
    """The leader of a Slurm task that runs alone. It stands still if the vote is for one job."""

    def __init__(self, endpoint: Endpoint, options: Options, clock: Clock, vote: TaskVote) -> None:
        super().__init__(endpoint, options, clock)
        self._vote = vote
        self._reported: Failure | None = None

    def job(self) -> JobState:
        node = self.node
        if (
            node.failure is not None
            and node.failure.codes
            and node.failure != self._reported
            and not node.signal
        ):
            self._reported = node.failure
            self._vote.report_failure()
        if self._vote.is_one_job and node.signal:
            raise Interrupted(node.signal)
        # Keep the last state, so that the refusal which has decided the vote counts as no failure.
        return (self._vote.is_one_job and self.peek()) or super().job()


def process_state() -> Callable[[], None]:
    """Return a function that restores the present environment variables and signal handlers."""
    variables = dict(os.environ)
    handlers = {number: signal.getsignal(number) for number in signal.valid_signals()}

    def restore() -> None:
        os.environ.clear()
        os.environ.update(variables)
        for number, handler in handlers.items():
            if handler is not None and signal.getsignal(number) != handler:
                signal.signal(number, handler)

    return restore
