"""This node's workers: start them, see them exit within milliseconds, and kill them with their
descendants.

A worker is forked from the fork server (`forked.py`), which has imported torch already, or else
started as a new process. A *plain* standby is such a fork, made in advance. A *hot* one has also
run the script's set-up. `local` is a worker's local rank, and `links` has what the workers have
told the launcher.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from unbroken.cluster.attached.events import Stopping, WorkersStarting
from unbroken.cluster.pool.events import Events
from unbroken.cluster.pool.forked import ForkedProcess, ForkServer, ServerLost
from unbroken.cluster.pool.hot_standby import HotStandbys
from unbroken.cluster.pool.leftovers import Leftovers, end_strays, wait_for_exits
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.pool.no_run import NoRunWarning
from unbroken.cluster.pool.output import Output
from unbroken.cluster.pool.torchrun import Assignment, Logs, arguments, variables
from unbroken.cluster.without_torchrun import ERROR_FILE
from unbroken.compat.torchrun import LaunchConfig, newer_option, start_process
from unbroken.core.errors import Refused
from unbroken.core.host.cgroups import usable_cores
from unbroken.core.host.os import (
    exiting_code,
    group_members,
    kill_group,
    peek_exit,
    pidfd,
    wait_any,
)
from unbroken.core.launch.leaving import leave_request
from unbroken.core.ports import Clock, whole_environment
from unbroken.core.restarts.devices import VARIABLES, Devices
from unbroken.core.restarts.step_down import SHORTCUTS
from unbroken.worker.forkserver.server import Order
from unbroken.worker.link import ATTEMPT_VARIABLE, LAUNCH_FILE

REAP_TIMEOUT_S = 30
"""How long the surviving workers wait for a killed one to exit. After that, all are restarted."""

STOP_WAIT_S = 1.0
"""Killed workers that take longer to exit are left to `Leftovers`, which blocks nothing."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """How workers are started.

    Attributes:
        python: Their interpreter.
        argv: The arguments of `python -m unbroken.worker`.
        holds_context: Standby processes create their device context in advance.
        is_command: The only worker is an attached command.
        grace_s: How long they may take to commit after a stop signal.
    """

    config: LaunchConfig
    python: str
    argv: tuple[str, ...]
    links: WorkerLinks
    devices: Devices = field(default_factory=Devices)
    server: ForkServer | None = None
    hot_standbys: HotStandbys | None = None
    holds_context: bool = False
    is_command: bool = False
    grace_s: float = 0.0

    def can_fork(self, env: Mapping[str, str]) -> bool:
        """Return True if the workers run Python code in this interpreter, without NUMA options.

        Ranks also need a given thread count.
        """
        is_python = self.python == sys.executable and self.argv[0] != "--exec"
        has_threads = "OMP_NUM_THREADS" in env or self.is_command
        return (
            self.server is not None
            and is_python
            and has_threads
            and newer_option(self.config, "numa_options") is None
        )


class Process:
    """One worker's process, which the pool can signal and wait for.

    It is reaped only after its group has been killed, so that neither id can be reused before that.

    Attributes:
        fd: Becomes readable when it exits.
        is_spared: It has ended by itself, and the rest of its group lives on.
    """

    def __init__(self, child: subprocess.Popen[bytes] | ForkedProcess) -> None:
        self.pid = child.pid
        self.fd = pidfd(child.pid)
        self.is_spared = False
        self._child = child

    def exit_code(self) -> int | None:
        """Return the exit code, or None while the process runs.

        A failure shows as soon as the process begins to exit, which may take minutes.
        """
        code = peek_exit(self.pid)
        return (exiting_code(self.pid) or None) if code is None else code

    def send(self, sig: signal.Signals) -> None:
        os.kill(self.pid, sig)

    def kill(self) -> None:
        if not self.is_spared:
            kill_group(self.pid)

    def reap(self) -> None:
        self._child.poll()
        os.close(self.fd)


class WorkerPool:
    """This node's worker processes, by local rank.

    In each round, the launcher calls `start`, then `wait` and `poll` until the workers end or one
    fails, and then `stop`. What is known about the workers stays until the next `start`.

    Attributes:
        codes: The exit codes of the workers that `poll` has seen exit.
        vacant: Failed workers that wait for a replacement. They count as neither failed nor ended.
        left_early: The workers that have exited with 0 while the run was unfinished, in that order.
        leftovers: What has outlived `stop` and `end_strays`.
        close_helpers: Ends the launcher's helper processes, once they have no use.
    """

    assignment: Assignment
    logs: Logs
    _output: Output

    def __init__(self, setup: Setup, clock: Clock, say: Callable[[str], None]) -> None:
        self.setup = setup
        self.links = setup.links
        self.devices = setup.devices
        self.processes: dict[int, Process] = {}
        self.codes: dict[int, int] = {}
        self.vacant: set[int] = set()
        self.left_early: list[int] = []
        self.is_started = self.is_forked = False
        self.leftovers = Leftovers()
        self.close_helpers: Callable[[], None] = lambda: None
        self._unreopened: set[int] = set()
        self._clock = clock
        self._say = say
        self._slow_imports: list[str] = []
        self._no_run = NoRunWarning(self.links, clock, say)
        self._events = Events(setup.config, setup.python, clock)
        self._exported: dict[str, str] = {}
        if setup.hot_standbys is not None and setup.hot_standbys.count:
            self._exported |= setup.devices.sharing_defaults(whole_environment())
        self._envs: dict[int, dict[str, str]] = {}
        self._share_devices()

    @property
    def living(self) -> dict[int, Process]:
        return {
            local: process for local, process in self.processes.items() if local not in self.codes
        }

    @property
    def has_ended(self) -> bool:
        return not self.living and not self.vacant

    @property
    def failures(self) -> dict[int, int]:
        """The exits that the restart policy has to judge, each with the code that it goes by.

        A restart that ends with 0 before it has reopened its unfinished run is refused (I25).
        """
        failed = {local: code for local, code in self.codes.items() if code}
        return failed | dict.fromkeys(self._unreopened, Refused.exit_code)

    @property
    def has_failed(self) -> bool:
        return not self.failures.keys() <= self.vacant

    @property
    def can_fork(self) -> bool:
        is_allowed = SHORTCUTS not in self.links.launch.step_downs
        return is_allowed and self.setup.can_fork(self._inherited())

    @property
    def can_stand_by(self) -> bool:
        """True if a hot standby would run what a restart runs."""
        return self.is_forked

    def warm_up(self) -> None:
        """Wait for the fork server's imports, so that `start` does not block."""
        if self.setup.server is not None and self.can_fork:
            self.setup.server.warm_up()

    def start(self, assignment: Assignment) -> None:
        """Start all workers, from the fork server if possible."""
        self.assignment = assignment
        self.processes = {}
        self.codes = {}
        self.vacant = set()
        self.left_early = []
        self._unreopened = set()
        self.links.apply(WorkersStarting())
        self._envs = {
            local: self._variables(assignment, local) for local in range(len(assignment.ranks))
        }
        while self._slow_imports:  # a healthy job has no use for these lines
            self._say(self._slow_imports.pop(0))
        self._events.assigned(assignment)
        self._no_run.started()
        self.logs = Logs(self.setup.config, assignment.ranks, self._envs, self._events.timer)
        self._output = Output(self.logs.files, self.links.path)
        self.logs.callback(self._output.close)
        self.is_forked = self.can_fork
        self.is_started = True
        try:
            if assignment.standby_group and self.setup.hot_standbys is not None:
                self._promote_group(self.setup.hot_standbys)
            self._start_all()
        except ServerLost as error:
            self._say(f"the warm fork server is gone ({error}): workers are started without it")
            self._reap_all()
            self.processes = {}
            self.is_forked = False
            self._start_all()
        self.logs.follow()
        has_core_left = usable_cores() >= len(self.processes) + 1  # a worker imports on one
        if self.setup.server is not None and self.is_forked and has_core_left:
            self.setup.server.follow(self._argv(0), tuple(self._envs[0]))
        for local, process in self.processes.items():
            self._events.worker("START", local, process.pid)

    def replace(self, local: int, env: dict[str, str]) -> None:
        """Start a dead worker again with these further variables.

        Raises ServerLost if it cannot be forked.
        """
        with contextlib.suppress(OSError):
            if (error_file := self.logs.files.error_files[local]) != os.devnull:
                os.unlink(error_file)  # left by the previous worker
        dead = self.processes[local]
        self.processes[local] = self._create(local, self._envs[local] | env, appends=True)
        dead.reap()
        del self.codes[local]
        self.vacant.discard(local)
        self._unreopened.discard(local)
        self.left_early = []
        self._events.restarts = int(env[ATTEMPT_VARIABLE])
        self._events.worker("START", local, self.processes[local].pid)

    def poll(self) -> None:
        """Record the exit codes of workers that have exited."""
        self._no_run.look()
        self._observe()

    def _observe(self) -> None:
        for local, process in self.living.items():
            code = process.exit_code()
            if code is not None:
                self._exited(local, code)

    def time_out(self, local: int, code: int) -> None:
        """Count a worker that hangs as having exited with this code, so that it gets killed."""
        self._exited(local, code)

    def _exited(self, local: int, code: int) -> None:
        state = self.links.state
        self.codes[local] = code
        has_open_run = bool(state.runs.awaited or state.runs.unfinished)
        if not code and has_open_run and not (state.is_stopping or state.pause):
            self.left_early.append(local)
        if not code and state.is_early_exit:
            self._unreopened.add(local)
        self._output.ended(local, self.failures.get(local, 0))

    def last_lines(self, rank: int = -1) -> str:
        """Return the end of a rank's output, or else of this node's first worker's.

        Returns "" if no worker has been started.
        """
        if not self.processes:
            return ""
        ranks = self.assignment.ranks
        return self._output.last_lines(ranks.index(rank) if rank in ranks else 0)

    def wait(self, fds: Sequence[int], timeout_s: float) -> bool:
        """Wait until a worker exits or one of `fds` is readable.

        Returns False after the timeout.
        """
        return bool(wait_any([*(process.fd for process in self.living.values()), *fds], timeout_s))

    def ask_to_end(self, sig: signal.Signals) -> float:
        """Pass on a signal that ends the job, and return how long the workers may take."""
        grace_s = self.setup.grace_s
        # A budget, `unbroken stop` and `unbroken leave` only make use of a signal.
        if not self.links.launch.stop_cause and leave_request() is None:
            self._say(f"{sig.name}: workers finish their step and save (at most {grace_s:g} s)")
        self.links.apply(Stopping())
        self.send(sig)
        return grace_s

    def send(self, sig: signal.Signals) -> None:
        """Signal the workers but not their children."""
        for process in self.living.values():
            process.send(as_stop_signal(sig))

    def kill(self) -> None:
        """Kill all workers and the processes in their groups, without waiting."""
        for process in self.processes.values():
            process.kill()

    def wait_until_dead(self, locals_: Collection[int]) -> bool:
        """Wait for killed workers to exit.

        Returns False if one is still alive after REAP_TIMEOUT_S.
        """
        return not wait_for_exits(
            (self.processes[local].fd for local in locals_), REAP_TIMEOUT_S, self._clock
        )

    def stop(self) -> None:
        """Kill and reap the workers. Those that were still running get no exit code."""
        self.is_started = False
        self._reap_all()
        self.logs.close()
        self._events.stopped()

    def give_up(self) -> bool:
        """Make the next `start` give a failed program's exit code to the script that waits for it.

        Returns False if no script waits. Only an attached command can have one.
        """
        return False

    def await_job(self) -> bool:
        """Return True, once, if the running worker must join a larger job (`given_ranks.py`)."""
        return False

    def join(self, config: LaunchConfig) -> None:
        """Become a node of the larger job. The script chooses its devices, so none can be moved."""
        self.setup = replace(self.setup, config=config)
        self.devices = Devices()

    def close(self) -> None:
        """End the processes that wait for another round. Plain workers leave none."""

    def record_end(self, exit_code: int, reason: str) -> None:
        """Record the last events of the launch.

        As under torchrun, a worker's failure is an event only if no restart follows.
        """
        for local, process in self.processes.items():
            if not exit_code:
                self._events.worker("SUCCEEDED", local, process.pid)
            elif code := self.failures.get(local):
                self._events.worker(
                    "FAILED", local, process.pid, code, self.logs.files.error_files[local]
                )
            else:
                self._events.worker("TERMINATED", local, process.pid)
        if exit_code:
            self._events.launcher("FAILED", raw_error=reason)
        else:
            self._events.launcher("SUCCEEDED")

    def end_strays(self) -> None:
        """Kill leftover processes, so that none shares a port, the run folder or a device with the
        next workers.
        """
        mark = f"{LAUNCH_FILE}={self.links.path}"
        self.leftovers.add(end_strays(mark, self._helpers, self._clock))

    @property
    def _helpers(self) -> list[int]:
        """The pids of the fork server and the standbys."""
        owners = (self.setup.server, self.setup.hot_standbys)
        return [pid for owner in owners if owner is not None for pid in owner.pids]

    def use(self, devices: Devices) -> None:
        """Give all later workers these devices, in this order."""
        self.devices = devices
        self._exported |= self.devices.environment()
        self.clear_standbys()
        self._share_devices()

    def _share_devices(self) -> None:
        """Tell the fork server which devices all workers see."""
        if self.setup.server is not None and not newer_option(
            self.setup.config, "virtual_local_rank"
        ):
            self.setup.server.use_devices(
                {name: value for name, value in self._inherited().items() if name in VARIABLES}
            )

    def prepare_restart(self, *, may_import: bool = True) -> None:
        """Warm up what the next start needs. Call it when nothing is urgent."""
        server = self.setup.server
        if server is None or not self.is_forked:
            return
        say = self._slow_imports.append
        server.learn(self._argv(0), tuple(self._envs[0]), say, may_import=may_import)
        if server.has_importing_standbys and not may_import:
            return
        # A plain standby may import a library for its rank, at the expense of the hot ones.
        if self.setup.hot_standbys is not None and self.setup.hot_standbys.is_pending:
            return
        server.stand_by(
            len(self.processes),
            self.environments(self.assignment) if self.setup.holds_context else [],
        )

    def announce_standbys(self) -> None:
        """Let the workers know whether hot standbys compete with them for the cores."""
        standbys = self.setup.hot_standbys
        if standbys is not None and standbys.count:
            is_starting = standbys.is_pending or not standbys.is_ready()
            self.links.launch.standbys = "starting" if is_starting else "ready"

    def prepare_first_start(self, likely: Assignment) -> None:
        """Preload the imports that the fork server has adopted. Call periodically on a spare."""
        server = self.setup.server
        if server is not None and self.can_fork:
            server.warm_up()
            server.learn(self._argv(0), (*self._variables(likely, 0), ERROR_FILE), self._say)

    def clear_standbys(self) -> None:
        """End the hot standbys, which may have read their ranks and devices."""
        if self.setup.hot_standbys is not None:
            self.setup.hot_standbys.clear()

    def environments(self, assignment: Assignment) -> list[dict[str, str]]:
        """Return all variables that the workers would have under an assignment, by local rank."""
        inherited = self._inherited()
        return [
            inherited | self._variables(assignment, local) for local in range(len(assignment.ranks))
        ]

    def _inherited(self) -> dict[str, str]:
        return dict(whole_environment()) | self._exported

    def _variables(self, assignment: Assignment, local: int) -> dict[str, str]:
        return self._exported | variables(self.setup.config, assignment, local, self._inherited())

    def _argv(self, local: int) -> tuple[str, ...]:
        return arguments(self.setup.argv, local)

    def _promote_group(self, standbys: HotStandbys) -> None:
        """Make workers of the group of hot standbys that the leader has chosen.

        A new worker cannot join their process group, which has formed already. So the place of a
        missing standby goes to a process that is killed at once, and counts as a dead worker.
        """
        for local, env in self._envs.items():
            pid = standbys.promote_member(
                self.assignment.standby_group, local, self._order(local, env)
            )
            if pid is not None:
                self.processes[local] = Process(ForkedProcess(pid))
            else:
                self.processes[local] = self._create(local, env)
                self.processes[local].send(signal.SIGKILL)

    def _order(self, local: int, env: dict[str, str], *, appends: bool = False) -> Order:
        server, (stdout, stderr) = self.setup.server, self._output.streams(local)
        return Order(
            argv=self._argv(local),
            env=self._inherited() | env,
            stdout=stdout,
            stderr=stderr,
            appends=appends,
            import_log="" if local or server is None else server.import_log,
        )

    def _start_all(self) -> None:
        for local, env in self._envs.items():
            if local not in self.processes:
                self.processes[local] = self._create(local, env)

    def _create(self, local: int, env: dict[str, str], *, appends: bool = False) -> Process:
        setup, (stdout, stderr) = self.setup, self._output.streams(local)
        if setup.server is None or not self.is_forked:
            args = ("-u", "-m", "unbroken.worker", *self._argv(local))
            return Process(
                start_process(setup.config, (setup.python, *args), env, (stdout, stderr), local)
            )
        process = Process(
            ForkedProcess(setup.server.fork(self._order(local, env, appends=appends)))
        )
        while setup.server.dropped:
            name, reason = setup.server.dropped.popitem()
            self._say(f"--preload: {name} is left out: {reason}")
        return process

    def _reap_all(self) -> None:
        for process in self.processes.values():
            process.kill()
        # A dying process has no environment any more, so `end_strays` would not find it.
        members = group_members({process.pid for process in self.processes.values()})
        wait_for_exits((one.fd for one in self.processes.values()), STOP_WAIT_S, self._clock)
        for process in self.processes.values():
            process.reap()
        self.leftovers.add(members)


def as_stop_signal(sig: signal.Signals) -> signal.Signals:
    """Return the signal that workers get in place of the launcher's."""
    return sig if sig == signal.SIGUSR1 else signal.SIGTERM


class TaskPool(WorkerPool):
    """Workers that take the place of a node's Slurm tasks, under `srun unbroken run --attach` with
    one task per GPU.

    Each gets the variables of its task. An unchanged script may read its rank there, as Lightning's
    `SLURMEnvironment` does.
    """

    def _variables(self, assignment: Assignment, local: int) -> dict[str, str]:
        task = {
            "PROCID": assignment.ranks[local],
            "LOCALID": local,
            "NODEID": assignment.index,
            "NTASKS": assignment.world_size,
        }
        return super()._variables(assignment, local) | {
            f"SLURM_{name}": str(value) for name, value in task.items()
        }
