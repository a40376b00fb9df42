"""Real launchers in one process, on a virtual clock.

Their loop, worker pool, leader and restart policy are the product's code.

A worker is a generator that advances once per tick, with its own environment variables. It may open
a real run of one rank, whose agent is a thread. Several launchers reach each other through the
simulated network of `VirtualJob`.
"""

import contextlib
import dataclasses
import itertools
import math
import os
import signal
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest import mock

from tests.rigs import virtual_job
from unbroken.cluster.flags.command import parse
from unbroken.cluster.launcher.budget import BudgetWatch
from unbroken.cluster.launcher.loop import Launcher
from unbroken.cluster.launcher.progress import ProgressMonitor
from unbroken.cluster.launcher.signals import Interrupted, SignalInbox
from unbroken.cluster.launcher.surroundings import Surroundings
from unbroken.cluster.leader.job_state import JobState
from unbroken.cluster.leader.meeting import JobOfOne, Meeting
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.pool.workers import Setup, WorkerPool
from unbroken.core.host.mounts import mounts
from unbroken.core.launch.attachment import Attachment
from unbroken.reporting.launches import LaunchRecorder
from unbroken.worker import exits, rank_errors
from unbroken.worker.link import Report

_numbers = itertools.count(1 << 23)  # above every real pid


class Worker:
    """Stands in for a process. Its script gets it as the only argument, and returns its exit code.

    Attributes:
        signals: The signals that it has got. Unless it `handles_signals`, the first one ends it.
        notices: What its launcher has announced.
    """

    def __init__(self, node, env):
        self.node, self.env, self.pid, self.fd = node, env, next(_numbers), os.eventfd(0)
        self.rank, self.attempt = int(env["RANK"]), int(env["TORCHELASTIC_RESTART_COUNT"])
        self.code, self.handles_signals, self.signals, self.notices = None, False, [], []
        self._steps = node.world.script(self)

    @property
    def device(self):
        return self.env["CUDA_VISIBLE_DEVICES"].split(",")[int(self.env["LOCAL_RANK"])]

    def report(self, state, attempt=None):
        self.node.links.take(self.pid, Report(state, self.attempt if attempt is None else attempt))

    def tick(self):
        with mock.patch.object(os, "environ", self.env):
            try:
                next(self._steps)
            except StopIteration as end:
                self._exit(end.value or 0)
            except Exception as error:
                rank_errors._processes.clear()  # all workers share this process with earlier tests
                exits.write_error_file(error, error.__traceback__)
                self._exit(exits.exit_code_of(error))

    def exit_code(self):
        return self.code

    def send(self, sig):
        self.signals.append(sig)
        if not self.handles_signals:
            self._exit(-sig)

    def kill(self):
        self._exit(-signal.SIGKILL)

    def reap(self):
        os.close(self.fd)

    def _exit(self, code):
        if self.code is None:
            self.code = int(code)
            self._steps.close()
            os.eventfd_write(self.fd, 1)


class Pool(WorkerPool):
    can_fork = True

    def __init__(self, node, *args):
        super().__init__(*args)
        self._node = node

    def wait(self, fds, timeout_s):
        self._node.world.advance()

    def end_strays(self):
        pass

    def _create(self, local, env, *, appends=False):
        self._node.world.workers.append(worker := Worker(self._node, self._node.env | env))
        return worker


class InMemory(Meeting):
    """The launcher's end of the simulated network."""

    heard = None

    def job(self):
        return self.heard

    peek = job


class Node(virtual_job.Launcher):
    """One launcher.

    Attributes:
        said: The lines that it has printed.
        end: The job's last state, once it has exited.
    """

    bulletin = None
    monitor_type = ProgressMonitor

    def __init__(self, world, name, **fields):
        folder = world.folder / name
        folder.mkdir()
        with mock.patch.dict(os.environ, world.env):
            command = parse([*world.flags, "-m", "train"], str(folder))
            self.env = (
                dict(os.environ)
                | command.policy.environment()
                | {"UNBROKEN_KEEPER_PID": str(os.getpid())}
            )
        self.links = WorkerLinks(
            str(folder / "launch"), keeps_survivors=command.survivors == "stay"
        )
        self.links.send = lambda pid, notice: next(
            one for one in world.workers if one.pid == pid
        ).notices.append(notice)
        self.links.launch.replaces_signalled = command.replaces_signalled
        self.env["UNBROKEN_LAUNCH_FILE"] = self.links.path
        self.said, self.end = [], None
        endpoint = dataclasses.replace(command.endpoint, given_name=f"host-{name}")
        world.rules, world.options = endpoint.rules, command.options
        self.meeting = (InMemory if command.has_rendezvous else JobOfOne)(
            endpoint, command.options, world
        )
        self.meeting.open_store = lambda: SimpleNamespace(port=next(_numbers))
        self.meeting.choose_interface = lambda host: None
        if command.has_rendezvous:
            super().__init__(
                world,
                name,
                1,
                workers=endpoint.node.workers,
                min_workers=command.options.min_workers,
                **fields,
            )
        else:
            self.world, self.name = world, name
            self.set(host=endpoint.given_name)
        self.inbox_of_signals, self.monitor = SignalInbox(()), self.monitor_type(self.links)
        setup = Setup(
            config=command.config,
            python="",
            argv=command.program,
            links=self.links,
            devices=command.devices,
            grace_s=command.grace_s,
        )
        attached = Attachment(directory=str(world.folder / "run"))
        self.budget = command.budget and BudgetWatch(
            command.budget, attached, world, self.said.append, lambda alert: None
        )
        around = Surroundings(
            budget=self.budget,
            bulletin=self.bulletin,
            monitor=self.monitor,
            launches=LaunchRecorder(world, None),
            inbox=self.inbox_of_signals,
            clock=world,
            say=self.said.append,
            grace_s=command.grace_s,
        )
        with mock.patch.object(os, "environ", self.env):
            self.pool = Pool(self, setup, world, self.said.append)
            self.launcher = Launcher(self.meeting, self.pool, around)

    node = property(
        lambda self: self.meeting.node, lambda self, state: setattr(self.meeting, "node", state)
    )

    def signal(self, sig):
        self.inbox_of_signals._arrive(sig, None)

    def tick(self):
        if isinstance(self.meeting, JobOfOne):
            self.obey(None)
        else:
            super().tick()

    def obey(self, job):
        """Run the loop until it would wait."""
        self.meeting.heard, before = job, None
        with mock.patch.object(os, "environ", self.env):
            while self.end is None and self.node != before:
                before = self.node
                try:
                    self.end = self.launcher.step()
                except Interrupted as error:
                    self.launcher.end_signal = error.signal
                    self.end = JobState(phase="ended", exit_code=128 + error.signal)
        if self.budget:
            self.budget.wait()

    def close(self):
        if self.pool.is_started:
            self.pool.stop()
        if self.budget:
            self.budget.close()
        self.monitor.close()
        self.links.close()
        os.close(self.inbox_of_signals.fd)
        os.close(self.inbox_of_signals._wake)


class SimulatedJob(virtual_job.VirtualJob):
    """`unbroken run FLAGS` on the nodes with these one-letter names. It is also their clock.

    Attributes:
        workers: All workers that were ever started, in that order.
    """

    def __init__(self, folder, script, flags, names="a", env=None):
        self.folder, self.script, self.flags, self.env, self.workers = (
            folder,
            script,
            flags.split(),
            env or {},
            [],
        )
        super().__init__(names)

    def add(self, name, **fields):
        self.launchers[name] = Node(self, name, **fields)

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds

    def utc(self):
        return datetime.fromtimestamp(1e9 + self.now_s, UTC).isoformat()

    def advance(self):
        self.now_s += self.tick_s
        for worker in list(self.workers):
            if worker.code is None and worker.node in self.active:
                worker.tick()

    def run(self, seconds):
        end_s = self.now_s + seconds
        while self.now_s < end_s and any(node.end is None for node in self.active):
            self.advance()
            for node in self.active:
                node.tick()

    def finish(self, within_s=120):
        """Run to the end, and return the job's last state, on which all launchers must agree."""
        self.run(within_s)
        ends = [node.end for node in self.active]
        assert None not in ends and len({(end.exit_code, end.reason) for end in ends}) == 1, [
            node.said for node in self.active
        ]
        return ends[0]

    def started(self, attempt):
        """Return the workers that a round has started, by rank."""
        return sorted(
            (worker for worker in self.workers if worker.attempt == attempt),
            key=lambda worker: worker.rank,
        )

    def close(self):
        for node in self.launchers.values():
            node.close()


def simulated(*args, **kwargs):
    # A file system that another test has unmounted would make each failed set-up an outage.
    mounts._seen -= mounts.refresh()
    return contextlib.closing(SimulatedJob(*args, **kwargs))


def ticks(count=math.inf):
    """Let a worker's script run on for this many ticks: `yield from ticks(4)`."""
    while count > 0:
        count -= 1
        yield
