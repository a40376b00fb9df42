"""Find out whether the tasks of a Slurm step are a sweep or one job, if `--nnodes` does not say.

Each task starts its workers as a job of its own. A worker that opens a run waits before it writes
anything. The first two tasks to get there decide for all. If they name the same run, the second is
refused, because a run has one writer. A sweep may expect that and take another folder, so only if
the refusal ends the script do all tasks start again as one job. In every other case they continue,
also if they cannot reach each other. They meet at a `TCPStore` on the first task, which holds no
secret and no command.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from unbroken.cluster.launcher.signals import Interrupted
from unbroken.cluster.leader.endpoint import Endpoint
from unbroken.cluster.leader.job_state import JobState
from unbroken.cluster.leader.mailbox import ERRORS
from unbroken.cluster.leader.meeting import JobOfOne
from unbroken.cluster.leader.roles import serve
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.slurm import TASK_TIMEOUT_S, Step
from unbroken.compat.torchrun import distributed
from unbroken.core.codec.digest import text_digest
from unbroken.core.host.hosts import Timeouts
from unbroken.core.ports import Clock, SystemClock
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.restart_policy import Options
from unbroken.worker.restarting import StoreThread

POLL_S = 0.25
_TOGETHER, _APART = "together", "apart"


class TaskVote:
    """One task's part in the decision.

    It runs in a thread from `start` on, and releases the workers at its end.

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
        self._thread = StoreThread(self._run, name="task-vote")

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
            # The others would log an error if the store vanished before they have read it.
            self._thread.join(4 * POLL_S)

    def _run(self) -> None:
        with contextlib.suppress(*ERRORS):
            try:
                store = self._connect()
                self.is_one_job = self._decide(store) == _TOGETHER
            finally:
                if not self.is_one_job:
                    self._launch.refused = b""
                    self._launch.is_undecided = False
                self._is_decided.set()
            informed, deadline_s = (
                store.add("informed", 1),
                self._clock.monotonic() + TASK_TIMEOUT_S,
            )
            while (
                self._step.is_first
                and informed < sum(self._step.tasks)
                and self._clock.monotonic() < deadline_s
            ):
                self._clock.sleep(POLL_S)
                informed = store.add("informed", 0)

    def _connect(self) -> Any:
        host, port = self._step.first_address(), self._step.port(1)
        if self._step.is_first:
            return distributed().PrefixStore(self._step.name, serve(host, port, self._timeouts))
        while True:
            # The store may have started since, and the others wait until they hear of the end.
            is_last_attempt = self._has_ended.is_set()
            try:
                # TCPStore would log each attempt.
                socket.create_connection((host, port), self._timeouts.suspect_s).close()
                break
            except OSError:
                if is_last_attempt or self._is_late():
                    raise
                self._has_ended.wait(POLL_S)
        return distributed().PrefixStore(
            self._step.name,
            distributed().TCPStore(
                host, port, wait_for_workers=False, timeout=timedelta(seconds=self._timeouts.node_s)
            ),
        )

    def _decide(self, store: Any) -> str:
        def propose(result: str) -> str:
            return str(store.compare_set("result", "", result).decode())

        if store.compare_set("command", "", self._command).decode() != self._command:
            return propose(_APART)
        turn, run = 0, ""
        with contextlib.ExitStack() as stack:
            while not store.check(["result"]):
                if not turn and self._wanted:
                    turn, run = store.add("opened", 1), os.fsdecode(self._wanted[0])
                    if turn == 1:
                        store.set("run", text_digest(run))
                    elif turn == 2 and store.get("run").decode() != text_digest(run):
                        return propose(_APART)
                    elif turn == 2:
                        store.set(
                            "proof", stack.enter_context(proof_of_sharing(run.partition("\0")[0]))
                        )
                if turn == 1 and store.check(["proof"]) and not store.check(["shared"]):
                    if not os.path.exists(store.get("proof") or b"/"):
                        return propose(_APART)
                    store.set("shared", "")
                if turn == 2 and store.check(["shared"]):
                    stack.close()
                    if result := self._refuse(run):
                        return propose(result)
                if turn and (self._is_late() or store.add("ended", 0) == sum(self._step.tasks) - 1):
                    return propose(_APART)
                if self._has_ended.wait(POLL_S):
                    store.add("ended", 1)
                    return propose(_APART) if self._step.is_first or turn == 2 else _APART
            return propose(_APART)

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
    """Yield a temporary file near a run folder, or "" for a bucket.

    On each node's own disk, equal paths are different folders.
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
    """One task as a job of its own. It stands still once the tasks have decided otherwise."""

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
        # The failure that has decided it is none of the job's.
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
