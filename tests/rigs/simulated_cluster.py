"""A `SimulatedJob` that is attached to a folder and trains, with models of its workers and agents.

The workers behave as under NCCL: one that misses a peer waits, and gets no error. Each node has a
replica of the state. The launchers keep their lease and their board in the real folder.
"""

import contextlib
from types import SimpleNamespace
from unittest import mock

from tests.rigs.simulated_job import Node, SimulatedJob
from unbroken.agent.follower import MISSED_HEARTBEATS
from unbroken.agent.last_commit import GATHER_S
from unbroken.cluster.launcher import spare
from unbroken.cluster.launcher.bulletin import Bulletin
from unbroken.cluster.launcher.progress import Progress, ProgressMonitor
from unbroken.cluster.leader.election import LeaseFinder
from unbroken.core.host.mounts import mounts
from unbroken.core.limits import HEARTBEAT_S
from unbroken.core.ports import unix_time
from unbroken.core.restarts.silence import Transport
from unbroken.reporting.state import Status, with_board
from unbroken.store.logs.board import RENEW_S, read_board
from unbroken.store.logs.lease import EXPIRY_S
from unbroken.store.tiers.choose import tier_at
from unbroken.worker import link

SET_UP_S, RESTORE_S, STEP_S, SAVE_S, PREPARE_S = 6, 2, 1, 3, 12
SNAPSHOT_EVERY, SAVE_EVERY = 4, 8


class Agent(ProgressMonitor):
    """A node's agent, as its launcher sees it.

    Attributes:
        held: The step of its newest snapshot.
        worker: The last one that has opened the run.
    """

    held, worker = 0, None

    def progress(self):
        if (worker := self.worker) is None:
            return Progress()
        return Progress(run="run", generation=worker.attempt, base=worker.base, applied=worker.step)

    def rescue(self, gone=()):
        if self.worker is not None and self.worker.code is None:
            self.held = max(self.held, self.worker.step)

    def release(self, *, wait=False):
        self.worker = None

    def _with_agent(self, act):
        return None


class TickingBulletin(Bulletin):
    """Has `tick` in place of its thread."""

    def __init__(self, world):
        super().__init__(lambda: world.run_folder, None, world)
        self._thread = SimpleNamespace(ident=0, join=lambda timeout_s: self.deliver())
        self._due_s = 0

    def tick(self):
        if self._news.is_set() or self._clock.monotonic() >= self._due_s:
            self._news.clear()
            self._due_s = self._clock.monotonic() + RENEW_S
            self.deliver()


class AttachedNode(Node):
    monitor_type = Agent

    def __init__(self, world, name, **fields):
        self.bulletin = TickingBulletin(world)
        super().__init__(world, name, prepare_s=PREPARE_S, **fields)
        self.finder = LeaseFinder(self.meeting.endpoint, world.run_folder)
        # Its standbys are never ready, so a planned change waits for all of `prepare_s`.
        self.launcher._idle.standbys.as_spare = lambda job, is_wanted: None

    def lease(self):
        self.finder.look(self.now_s, self.last, is_leader=self.election.is_leader)
        return self.finder.register

    def tick(self):
        if self.end is None:
            self.ended_s = self.world.now_s
        super().tick()
        if self.end is None:
            self.bulletin.tick()
        elif self.node.status != "left":
            self.set(status="left")
            self.bulletin.close(self.launcher.stopped_by(self.end))
        elif not (
            self.membership and self.job.phase == "ended" and not self.membership.others_have_left
        ):
            self.world.exited.add(self.name)


class SimulatedCluster(SimulatedJob):
    """Nodes with one worker each.

    Attributes:
        finished: The newest step that the workers have finished, at `stepped_s`.
        repeated: How many finished steps their restores have lost.
        earlier: The state in which an earlier launch has left the run, if there was one.
    """

    def __init__(self, folder, flags, names):
        self.run_folder = str(folder / "run")
        self.finished = self.repeated = 0
        self.stepped_s = self._renewed_s = self._coordinator = self.earlier = None
        self._meetings = {}
        mounts._seen -= mounts.refresh()  # see `simulated`
        super().__init__(folder, self._train, f"{flags} --nproc-per-node 1", names)

    def add(self, name, **fields):
        self.launchers[name] = node = AttachedNode(self, name, **fields)
        # At the endpoint, a launcher that has come back would learn who leads.
        if leaders := [one for one in self.active if one.membership and one is not node]:
            node.election.leader = leaders[-1].leader
            node.take_role()

    def doing(self):
        """Return what the living workers do."""
        return {one.doing for one in self.workers if one.code is None and one.node in self.active}

    def status(self):
        """Return what `unbroken status` shows, and the board. The status is None without a run."""
        board = read_board(tier_at(self.run_folder), unix_time(self))
        if self._coordinator is None:
            return self.earlier and with_board(self.earlier, board), board
        worker = self._coordinator.monitor.worker
        if worker is None or self._coordinator.end or self.now_s - self._renewed_s > EXPIRY_S:
            state = "dead"
        else:
            state = "running" if worker.code is None and worker.step > worker.base else "recovering"
        return with_board(Status(phase=state, detail="", step=self.finished), board), board

    def last_commit(self):
        """Return the step that the agents commit once their launchers have ended, and when.

        Without the coordinator, they wait for its lease, and must all meet within `GATHER_S`.
        """
        holders = [one for one in self.launchers.values() if one.end and one.monitor.held]
        step = max((one.monitor.held for one in holders), default=0)
        ends_s = [one.ended_s for one in holders] or [self.now_s]
        if not holders or self._coordinator.end:
            return step, max(ends_s)
        expired_s = self._renewed_s + MISSED_HEARTBEATS * HEARTBEAT_S + EXPIRY_S
        ready_s = [max(end_s, expired_s) for end_s in ends_s]
        return step if max(ready_s) - min(ready_s) < GATHER_S else 0, max(ready_s)

    def advance(self):
        super().advance()
        if self._coordinator in self.active:
            self._renewed_s = self.now_s

    def _train(self, worker):
        worker.doing = "set-up"
        return self._steps(worker)

    def _steps(self, worker):
        agent, links = worker.node.monitor, worker.node.links
        yield from self._compute(SET_UP_S)
        yield from self._meet(worker, "opened")
        worker.doing, worker.handles_signals = "restore", True
        worker.base = worker.step = max(one.monitor.held for one in self.launchers.values())
        agent.worker = worker
        links.take(worker.pid, link.Opened(self.run_folder, "main", worker.rank, worker.attempt))
        if worker.rank == 0:
            self._coordinator, self._renewed_s = worker.node, self.now_s
            self.repeated += self.finished - worker.step
        yield from self._compute(RESTORE_S)
        yield from self._meet(worker, "restored")
        links.take(worker.pid, link.Staged("loop"))
        while True:
            worker.doing = "step"
            yield from self._compute(STEP_S)
            must_stop = yield from self._meet(worker, worker.step)
            worker.step += 1
            self.finished, self.stepped_s = worker.step, self.now_s
            links.take(worker.pid, link.Stepped(Transport()))
            if must_stop or worker.step % SNAPSHOT_EVERY == 0:
                agent.held = worker.step
            if must_stop:
                return 0
            if worker.step % SAVE_EVERY == SAVE_EVERY - 1:  # the trainer's own save
                worker.doing = "save"
                yield from self._compute(SAVE_S)
                yield from self._meet(worker, ("saved", worker.step))

    def _compute(self, seconds):
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            yield

    def _meet(self, worker, name):
        """A collective. Returns True if any rank has got a signal."""
        arrived = self._meetings.setdefault((worker.env["MASTER_PORT"], name), {})
        arrived[worker.rank] = bool(worker.signals)
        while len(arrived) < int(worker.env["WORLD_SIZE"]):
            yield
        return any(arrived.values())


@contextlib.contextmanager
def simulated_cluster(folder, flags, names):
    with (
        mock.patch.object(spare, "start_warm"),
        contextlib.closing(SimulatedCluster(folder, flags, names)) as job,
    ):
        yield job
