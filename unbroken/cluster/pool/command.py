"""Supervise the command of `unbroken run --attach` as a single worker.

The command runs without a rank, as it would in a shell. If it trains by itself, a failure restarts
all of it. If it starts a launcher, ours runs in that process and owns the restarts. This one then
only passes on signals and reports how that launcher ended. If that launcher dies, the command
starts again.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Callable, Sequence

import msgspec
import torch

from unbroken.cluster.pool.orphans import end_strays, wait_for_exits
from unbroken.cluster.pool.torchrun import Assignment
from unbroken.cluster.pool.workers import Setup, WorkerPool, as_stop_signal
from unbroken.core.failures import Failure
from unbroken.core.os import pidfd, processes_with, signal_process, wait_any
from unbroken.core.ports import Clock, environment
from unbroken.worker.forkserver.server import THREADS_VARIABLE
from unbroken.worker.link import ATTEMPT_VARIABLE, LAUNCH_FILE

LAUNCHER_MARGIN_S = 30.0
"""A launcher inside the command has the same grace period for its workers, and needs time
after it.
"""

SCRATCH_PREFIX = "unbroken-run-"
"""Of a launcher's private folder."""


class Delegated(BaseException):
    """A command that had started a launcher has ended with `code`.

    `failures` are those after which it was started again.
    """

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code
        self.failures: tuple[Failure, ...] = ()


class CommandPool(WorkerPool):
    """Runs a command. Its *members* are the launchers and trainers among its processes.

    `stop` raises Delegated if one was a launcher, unless that has died and the command can start
    again.

    Attributes:
        stand_down: Called when the command starts a launcher, to end the helper processes that the
            launcher brings itself.
    """

    def __init__(
        self, setup: Setup, clock: Clock, say: Callable[[str], None], grace_s: float
    ) -> None:
        super().__init__(setup, clock, say)
        self._grace_s = grace_s
        self.stand_down: Callable[[], None] = lambda: None
        self._exported[THREADS_VARIABLE] = environment("OMP_NUM_THREADS") or str(
            torch.get_num_threads()
        )
        self._has_delegated = self._has_stood_down = False
        self._is_in_grace = self._is_asked_to_end = False
        self._known: set[int] = set()
        self._members: dict[int, int] = {}
        """A pidfd for each running member, by pid."""

    @property
    def has_ended(self) -> bool:
        """After a stop signal, the members may commit although the wrapper that has started them is
        gone.
        """
        return super().has_ended and not (self._is_in_grace and self._members)

    @property
    def can_fork(self) -> bool:
        return super().can_fork and not self._has_stood_down

    @property
    def can_stand_by(self) -> bool:
        """Only for a command that trains in its own process, and in its first training.

        A launcher inside it has its own standbys.
        """
        return (
            self.can_fork
            and self._known == {self.processes[0].pid}
            and not self.links.launch.num_trained
        )

    def start(self, assignment: Assignment) -> None:
        self._has_delegated = False
        self.links.inner_paths = []
        self.links.members = []
        self.links.outcomes = []
        self.links.launch.num_trained = 0
        for fd in self._members.values():
            os.close(fd)
        self._known = set()
        self._members = {}
        super().start(assignment)

    def poll(self) -> None:
        super().poll()
        joined = list(self.links.members)
        for pid in {pid for pid, _ in joined} - self._known:
            self._known.add(pid)
            with contextlib.suppress(ProcessLookupError):
                self._members[pid] = pidfd(pid)
        ended = wait_any(list(self._members.values()), 0)
        for pid in [pid for pid, fd in self._members.items() if fd in ended]:
            os.close(self._members.pop(pid))
        launchers = [pid for pid, role in joined if role == "launcher"]
        if not launchers:
            return
        self._has_delegated = True
        if not self._has_stood_down:
            self._has_stood_down = True
            self.stand_down()
        # A launcher reports its outcome before it exits, so the outcomes are counted after the
        # exits.
        num_gone = sum(pid not in self._members for pid in launchers)
        if num_gone > len(self.links.outcomes):
            self._launcher_died()

    def _launcher_died(self) -> None:
        """Fail at once.

        A shell would go on as if the training had finished, and may exit with 0.
        """
        is_wrapper = self.processes[0].pid not in self._known
        if is_wrapper and not self._is_asked_to_end:
            self.kill()
            self.codes[0] = -signal.SIGKILL

    def wait(self, fds: Sequence[int], timeout_s: float) -> bool:
        return super().wait([*fds, *self._members.values()], timeout_s)

    def ask_to_end(self, sig: signal.Signals, grace_s: float) -> float:
        self._is_in_grace = self._is_asked_to_end = True
        if not self._has_delegated:
            return super().ask_to_end(sig, grace_s)
        self.send(sig)
        return grace_s + LAUNCHER_MARGIN_S

    def send(self, sig: signal.Signals) -> None:
        """Signal the members themselves, because wrappers do not.

        A wrapper is ended, so that it starts nothing more.
        """
        for pid, fd in self._members.items():
            if pid != self.processes[0].pid:
                signal_process(pid, fd, as_stop_signal(sig))
        super().send(sig)

    def kill(self) -> None:
        self._is_in_grace = False
        super().kill()

    def stop(self) -> None:
        is_wrapper = bool(self._known) and self.processes[0].pid not in self._known
        if is_wrapper and self._is_in_grace and self.codes.get(0) != -signal.SIGKILL:
            self.codes[0] = 0  # the signal has ended the wrapper, and the members have left in time
        super().stop()
        if not self._has_delegated or 0 not in self.codes:
            return
        has_died = len(self.links.outcomes) < sum(
            role == "launcher" for _, role in self.links.members
        )
        has_left = (
            not has_died
            and self.links.launch.replaces_signalled
            and msgspec.json.decode(self.links.outcomes[-1])["end_signal"]
        )
        if self._is_asked_to_end or not (has_died or has_left):
            raise Delegated(self.codes[0])
        self.codes[0] = self.codes[0] or 1
        self._say(
            "the launcher inside the command has " + ("died" if has_died else "left after a signal")
        )

    def end_strays(self) -> None:
        """Let the workers of a dead launcher commit their step, and then remove what it
        has left.
        """
        for path in self.links.inner_paths[len(self.links.outcomes) :]:
            mark = f"{LAUNCH_FILE}={path}"
            fds = [fd for _, fd in processes_with(mark)]
            wait_for_exits(fds, self._grace_s, self._clock)
            for fd in fds:
                os.close(fd)
            end_strays(mark, (), self._clock)
            if os.path.basename(folder := os.path.dirname(path)).startswith(SCRATCH_PREFIX):
                shutil.rmtree(folder, ignore_errors=True)
        super().end_strays()

    def prepare_restart(self, *, may_import: bool = True) -> None:
        """Wait until the command trains.

        Before that, it may be about to start a launcher, and its imports are not the workers'.
        """
        if self._known and not self._has_delegated:
            super().prepare_restart(may_import=may_import)

    def _argv(self, local: int) -> tuple[str, ...]:
        """Substitute nothing: `$$` and `${local_rank}` belong to a shell or a launcher inside the
        command.
        """
        return self.setup.argv

    def _variables(self, assignment: Assignment, local: int) -> dict[str, str]:
        """Leave out the rank and the addresses.

        Trainers would take them for a distributed job, and start no ranks of their own.
        """
        return self._exported | {ATTEMPT_VARIABLE: str(assignment.round)}
