"""The launcher of one node. It runs its workers round by round, reports how they ended, and does what the leader decides.

A single node is a job of one, whose leader is called in process. When the kernel reports a worker's death, the other workers and their
descendants get SIGKILL. They hold nothing that is needed, because the node agent owns the memory snapshots. On one node, the next workers
start about 50 ms after detection.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from msgspec import structs

from unbroken.cluster.launcher.announcer import Announcer
from unbroken.cluster.launcher.bulletin import Bulletin
from unbroken.cluster.launcher.evidence import Evidence
from unbroken.cluster.launcher.node_tester import NodeTester
from unbroken.cluster.launcher.progress import ProgressMonitor
from unbroken.cluster.launcher.signals import SignalInbox
from unbroken.cluster.launcher.spare import Spare
from unbroken.cluster.leader.job_state import JobState, action_for
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.leader.membership import remembered
from unbroken.cluster.leader.placement import excluded_nodes
from unbroken.cluster.pool.forked import ServerLost
from unbroken.cluster.pool.hot_standby import Team
from unbroken.cluster.pool.replacement import WorkerReplacer
from unbroken.cluster.pool.torchrun import Assignment
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.errors import GaveUp, Refused
from unbroken.core.failures import Failure
from unbroken.core.hosts import NODE_NAME_VARIABLE, ROUND_VARIABLE
from unbroken.core.os import HANG_EXIT_CODE, wait_any
from unbroken.core.pace import Pace
from unbroken.core.ports import Clock, stop_signals
from unbroken.planner.launches import LaunchRecorder
from unbroken.worker.link import REPLACED_VARIABLE, Notice

LOOK_INTERVAL_S = 1.0
"""The longest wait between two steps of the loop."""

LAST_WORDS_S = 2.0
"""How long to wait for the other ranks' errors. Ranks that hit the same bug exit some tenths of a second apart."""

PAUSE_S = 300.0
"""How long workers may take to reach a step boundary and commit when the job is resized. No scheduler is waiting for them."""

TRAINING_S = 60.0
"""An outage is shown as over once the workers have finished a step, or have run for this long."""


@dataclass(frozen=True, kw_only=True)
class Surroundings:
    """The launcher's dependencies and settings.

    Attributes:
        say: Prints a line for the user.
        grace_s: How long workers get to exit after a signal.
        tester: Makes what runs node tests. Without it, the launcher takes part in none.
    """

    monitor: ProgressMonitor
    launches: LaunchRecorder
    inbox: SignalInbox
    clock: Clock
    say: Callable[[str], None]
    grace_s: float
    bulletin: Bulletin | None = None
    tester: Callable[[WorkerPool, Clock], NodeTester] | None = None


class Launcher:
    """Runs one node until the job ends. All launchers of a job exit with the same code and reason.

    Attributes:
        history: The job's failures, oldest first.
        end_signal: The signal that has asked this launcher to end.
    """

    def __init__(self, meeting: Meeting, pool: WorkerPool, around: Surroundings) -> None:
        self.history: list[Failure] = []
        self.end_signal: signal.Signals | None = None
        self.announcer = Announcer(around.monitor, around.launches, around.bulletin, around.clock, around.say)
        self.meeting, self._pool, self._around = meeting, pool, around
        self._now, self._say = around.clock.monotonic, around.say
        self._is_alone = pool.setup.config.max_nodes == 1
        self._keeps_survivors = pool.links.launch.keeps_survivors
        self._evidence = Evidence(pool, around.monitor)
        self._replacer = WorkerReplacer(pool, around.clock)
        self._spare = Spare(pool, around.monitor)
        self._job = JobState()  # the state under which workers were last started
        self._say_once = self.announcer.say_once
        self._tester = around.tester and around.tester(pool, around.clock)
        self._devices = pool.devices
        self._stores: list[Any] = []
        self._next_store: Any = None
        self._has_reached = False
        self._reached_s = self._idle_since_s = self._started_s = self._now()
        self._detected_s: float | None = None
        self._kill_at_s = self._pause_until_s = math.inf
        meeting.publish(stays=self._keeps_survivors, devices=pool.devices.names, can_test=self._tester is not None)
        rules, launch = meeting.endpoint.rules, pool.links.launch
        launch.has_spares = rules.has_spares or len(pool.devices.names) > meeting.node.workers
        launch.moves_ranks = rules.max_nodes > 1 or len(pool.devices.names) > 1

    def run(self) -> JobState:
        """Return the job's last state. Raises Interrupted if a signal arrives while no worker has anything to finish."""
        try:
            self.meeting.open()
        except OSError as error:
            fix = "Give each node its own --node-rank, or choose another port"
            return _ended(Refused.exit_code, f"node 0 ({self.meeting.node.host}) {error}. {fix}")
        with contextlib.closing(self.meeting):
            try:
                while True:
                    before = self.meeting.node
                    if (end := self.step()) is not None:
                        return end
                    if self.meeting.node == before:  # otherwise the leader may have its answer already
                        self._wait()
            finally:
                if self._tester is not None:
                    self._tester.stop()
                if self._pool.is_started:
                    self._pool.stop()
                    self._pool.end_strays()

    def step(self) -> JobState | None:
        """Act on what has happened since the last call. Returns the job's last state once this launcher must exit."""
        if not self._pool.is_started:
            return self._await_round()
        if not self._may_keep_running():
            self._stop_workers()
        return None

    def _wait(self) -> None:
        around, pool = self._around, self._pool
        if not pool.is_started:
            with around.inbox.interrupting():
                wait_any([*self.meeting.fds, *(self._tester.fds if self._tester else ())], LOOK_INTERVAL_S)
            return
        fds = [around.inbox.fd, pool.links.fd, *self.meeting.fds]
        if pool.wait(fds, min(LOOK_INTERVAL_S, max(0.001, self._kill_at_s - self._now()))):
            return
        pool.prepare_restart()
        self._fill_standbys()

    def _fill_standbys(self) -> None:
        pool, standbys = self._pool, self._pool.setup.hot_standbys
        if standbys is None or not pool.is_forked or self.end_signal is not None or self._replacer.notice is not None:
            return
        # The workers' first step is more urgent, and a script that opens no run would never park.
        if not standbys.is_short() or not self._evidence.has_stepped():
            return
        if self._is_alone and standbys.count >= len(pool.processes) and not self._can_stay():
            # Any failure restarts all workers, so nothing about the next round is unknown.
            store = self.meeting.open_store()
            following = structs.replace(pool.assignment, round=self._job.round + 1, store=(self._job.store[0], store.port))
            standbys.start_team(pool.environments(following), Team(following, store))
        else:
            standbys.fill(pool.environments(pool.assignment))

    # While this node has no workers

    def _await_round(self) -> JobState | None:
        job, node = self._hear_leader(), self.meeting.node
        if job is None:
            return self._leave(job) or self._give_up_on_leader()
        if node.id in job.rejected:
            return _ended(Refused.exit_code, job.rejected[node.id])
        self._note_failure(job)
        self.announcer.show(job, node, is_training=False)
        self._test(job)
        action = action_for(node, job, self._job)
        if action == "exit":
            return job
        if action == "start":
            self._start_workers(job)
            return None
        with self._around.inbox.interrupting():
            self._get_ready(job, is_skipped=action == "skip")
        return self._leave(job)

    def _get_ready(self, job: JobState, *, is_skipped: bool) -> None:
        meeting, node = self.meeting, self.meeting.node
        if is_skipped:  # other nodes' workers may have used the store
            meeting.publish(round=job.round, status="waiting", failure=None, store_port=0)
        if node.holds_run and job.first not in ("", node.id):
            self._around.monitor.release(wait=True)  # its coordinator would keep the lease from the next one
            meeting.publish(holds_run=False)
        if job.first == node.id or node.stays:
            self._open_store()
        is_spare = job.index_of(node.id) is None and meeting.endpoint.rules.has_spares and not node.signal
        if job.absent:
            self._say_once(f"waiting for other nodes at {meeting.endpoint}: {job.absent}")
        elif job.phase == "stopping" and job.waiting is not None and job.waiting != self._job.waiting:
            self._say_once(str(job.waiting))
        elif job.phase in ("running", "resizing") and is_spare:
            is_excluded = node.id in excluded_nodes(job.moves)
            role = "is left out" if is_excluded else "waits as a spare"
            self._say_once("this node is drained" if node.drain else f"this node {role}")
            meeting.publish(is_prepared=self._spare.wait(node, job, is_wanted=not (node.drain or is_excluded)))
        if not self._spare.has_released:
            self._around.monitor.look()

    def _test(self, job: JobState) -> None:
        """Take part in the test that the leader has asked for, and in no other."""
        tester, test, node = self._tester, job.test, self.meeting.node
        if tester is None:
            return
        if tester.name and (test is None or test.name != tester.name):
            tester.stop()
        if test is None or test.name == node.tested.name:
            return
        if tester.name:
            if (result := tester.result()) is not None:
                self.meeting.publish(tested=result)
        elif (seat := test.seat_of(node.id, job.members)) is not None:
            self._say_once("testing this node's devices" + (" and its connection to another node" if seat.num_nodes > 1 else ""))
            self._place_workers(job)
            with self._around.inbox.interrupting():
                tester.start(test, seat)

    def _place_workers(self, job: JobState) -> None:
        """Choose the devices and the network interface of the workers that start next."""
        devices = self._devices.moved(job.moves, self.meeting.node.id)
        if devices != self._pool.devices:
            self._pool.use(devices)
        if not self._is_alone:
            self.meeting.choose_interface(job)

    def _leave(self, job: JobState | None) -> JobState | None:
        """After a stop signal, wait for the other nodes only as long as they need this one, and within the grace period."""
        node = self.meeting.node
        if not node.signal:
            return None
        is_late = job is None or self._now() > min(self._kill_at_s, self._idle_since_s + self._around.grace_s)
        is_needed = job is not None and job.phase != "gathering" and job.needs(node)
        if node.is_leaving and (is_late or not is_needed):
            return _ended(128 + node.signal, f"{signal.Signals(node.signal).name}: {node} has left the job, which is not finished")
        if is_late:
            return _ended(0 if node.status == "finished" else 128 + node.signal, "asked to stop, but other nodes have not stopped")
        return None

    def _give_up_on_leader(self) -> JobState | None:
        meeting, endpoint, silent_s = self.meeting, self.meeting.endpoint, self._now() - self._reached_s
        timeout_s = endpoint.rules.join_timeout_s if self._has_reached else endpoint.connect_timeout_s
        if silent_s > timeout_s:
            fix = "Check that node 0 is running and that the address and port are right"
            longer = "To wait longer, pass --rdzv-conf read_timeout=S,join_timeout=S"
            problem = f"{meeting.node} could not reach node 0 at {endpoint} within {timeout_s:g} s ({meeting.error})"
            return _ended(GaveUp.exit_code, f"{problem}. {fix}. {longer}")
        if silent_s >= LOOK_INTERVAL_S:
            self._say_once(f"waiting up to {timeout_s:g} s for node 0 at {endpoint}")
        if not self._spare.has_released:
            self._around.monitor.look()
        return None

    def _start_workers(self, job: JobState) -> None:
        pool, node, before = self._pool, self.meeting.node, self._job
        was_drained = job.round > node.round + 1  # it has waited as a spare since its workers stopped
        self._stores.clear()
        assignment, notice = self._enter_round(job)
        index, ranks = assignment.index, assignment.ranks
        is_moved = (before.index_of(node.id), len(before.members), before.world_size) != (index, len(job.members), job.world_size)
        if is_moved and not self._is_alone:
            self._say(f"node {index} of {len(job.members)}: ranks {ranks[0]} to {ranks[-1]} of {job.world_size}")
        self._place_workers(job)
        if is_moved and before.members and not self._spare.has_released:
            pool.clear_standbys()
        self._replacer.reset(notice)
        with self._around.inbox.interrupting():
            pool.warm_up()
        pool.start(assignment)
        self._evidence.started()
        self._around.launches.started(ranks=job.world_size, nodes=len(job.members), node=index)
        self._spare.started()
        if before.members and not was_drained:
            self._recovered(has_coordinator=node.holds_run)
        else:
            self.announcer.joined(job, self.meeting.node)
        self._detected_s = None

    def _enter_round(self, job: JobState) -> tuple[Assignment, Notice | None]:
        """Make `job` the current round. Returns this node's part, and the notice for the workers if the round starts only some ranks."""
        meeting, index = self.meeting, job.index_of(self.meeting.node.id)
        assert index is not None, "only members start workers"
        name = meeting.node.host if self._job.members else meeting.endpoint.node_name(index)
        fresh = {"failure": None, "stays": False, "lost": (), "is_joining": bool(job.lost), "store_port": 0, "is_prepared": False}
        meeting.publish(host=name, index=index, round=job.round, status="running", holds_run=index == 0, paces=(), start_s=0.0, **fresh)
        self._job, self._started_s = job, self._now()
        self.announcer.begin_round()
        self._pool.links.launch.bad_step = job.failure.step or 0 if job.failure is not None and job.failure.skips else 0
        # Survivors may still use the store of the last round, and a script's own process group that of its first.
        self._stores.append(self._next_store)
        self._next_store = None
        del self._stores[1:-2]
        env = {REPLACED_VARIABLE: ",".join(map(str, job.lost))}
        if job.leader.job:  # only on several nodes
            os.environ[NODE_NAME_VARIABLE] = name
            env[ROUND_VARIABLE] = f"{job.leader.job}/{job.leader.term:09d}/{job.round:09d}"
        assignment = Assignment(
            index=index,
            num_nodes=len(job.members),
            ranks=job.ranks_of(index),
            world_size=job.world_size,
            role_rank=job.members[index].role_rank,
            role_size=job.members[index].role_size,
            round=job.round,
            store=job.store,
            env=env,
        )
        if not job.lost:
            return assignment, None
        return assignment, Notice(attempt=job.round, lost=job.lost, store=job.survivors_store, env=assignment.round_variables())

    def _open_store(self) -> None:
        """Open the store for the next round's workers. Each round has its own, so that no worker reads the address of a dead one."""
        if not self.meeting.node.store_port:
            self._next_store = self.meeting.open_store()
            self.meeting.publish(store_port=self._next_store.port)

    # While its workers run

    def _may_keep_running(self) -> bool:
        """Return False once the workers have ended or must be stopped."""
        pool = self._pool
        pool.links.poll()
        pool.poll()
        if not pool.codes and not self._can_stay() and self._evidence.is_wedged(self._now()):
            pool.codes.update(dict.fromkeys(pool.living, HANG_EXIT_CODE))
        self._around.launches.running()
        if pool.has_failed and self.end_signal is None and not self._is_pausing:
            self._recognise_stop()
        if pool.has_failed and self.end_signal is None:
            self._detected_s = self._detected_s or self._now()
            self._hear_all()
            self._evidence.hear_late_ranks(self._around.clock)
            if self._is_pausing or not self._can_stay():
                return False
            pool.vacant.update(pool.codes)
            self._report_loss()
        if pool.has_ended:
            return False
        self._obey_signals()
        if self._replacer.has_failed() or not self._obey_leader():
            return False
        self._around.monitor.look()
        return True

    def _stop_workers(self) -> None:
        """End this node's part in the round, and report how it went. Every node comes here after a failure anywhere in the job."""
        pool, meeting, was_pausing = self._pool, self.meeting, self._is_pausing
        self._detected_s = self._detected_s or self._now()
        if self._replacer.why_not:
            self._say(self._replacer.why_not)
        # The survivors are still alive here. Exit codes that arrive from now on are not taken for causes.
        if pool.living and not was_pausing:
            self._around.monitor.rescue()
        pool.stop()
        is_finished = pool.has_ended and not pool.has_failed
        self.end_signal = self.end_signal or next(iter(self._around.inbox.take()), None)
        failure = self._failure()
        if will_restart := was_pausing or not is_finished:
            pool.end_strays()
        if was_pausing:
            if meeting.node.drain and meeting.node.index == 0:
                self._around.monitor.release(wait=True)  # this launcher stays, and its coordinator would keep the lease from the next one
            pool.links.launch.restart = ""
        self._pause_until_s = math.inf
        self._reached_s = self._idle_since_s = self._now()
        self._publish_progress()
        if meeting.node.index == 0 and will_restart:
            self._open_store()
        idle = {"stays": self._keeps_survivors, "lost": (), "is_joining": False}
        meeting.publish(status="finished" if is_finished else "waiting", failure=failure, **idle)

    def _obey_leader(self) -> bool:
        """Return False if the workers must stop because of the job's state."""
        pool, notice = self._pool, self._replacer.notice
        self._publish_progress()
        self._publish_paces()
        if self._keeps_survivors and self.end_signal is None:
            # The leader needs both to replace a lost worker, so they go out before it is asked.
            self._open_store()
            self.meeting.publish(stays=self._can_stay(), is_joining=notice is not None and notice.is_started)
        job = self._hear_leader()
        if self.end_signal is not None:  # the workers keep their grace period, unless they have no peer to finish their step with
            return not pool.vacant and (notice is None or notice.is_started)
        if job is not None:
            self.announcer.show(job, self.meeting.node, is_training=self._is_training(job))
        action = action_for(self.meeting.node, job, self._job)
        if self._keeps_survivors:
            self._publish_waiting(is_held=action in ("hold", "replace"))
        if job is None:
            return action != "kill" and self._now() - self._reached_s <= self.meeting.endpoint.rules.timeouts.node_s
        if action in ("hold", "replace"):
            return self._keep_workers(job)
        if action == "pause" and not self._is_pausing:
            self._say(f"{job.reason}; workers finish their step and commit")
            self._pause_until_s = self._now() + PAUSE_S
            pool.links.launch.restart = job.reason
            pool.send(signal.SIGTERM)
        return action != "kill" and self._now() <= self._pause_until_s

    def _hear_all(self) -> None:
        """Give the other ranks time to report their errors before they are killed. A bug that all of them have is no part's fault."""
        pool, deadline_s = self._pool, self._now() + LAST_WORDS_S
        is_repeat = pool.links.launch.moves_ranks and self._job.waiting is None and self._evidence.is_repeat(self._job.failure)
        is_repeat = is_repeat and not self._can_stay()
        while not pool.has_ended and (is_repeat or self._evidence.only_mistakes(pool.codes)) and self._now() < deadline_s:
            pool.wait([], deadline_s - self._now())
            pool.poll()

    def _is_training(self, job: JobState) -> bool:
        return job.waiting is None or self._now() - self._started_s > TRAINING_S or self._evidence.has_stepped()

    # Stop signals

    @property
    def _is_pausing(self) -> bool:
        """True once this launcher has signalled its workers for a planned restart."""
        return self._pause_until_s < math.inf

    def _obey_signals(self) -> None:
        """Forward the first signal and start the grace period. A second Ctrl-C, or the end of that period, kills the workers."""
        now_s = self._now()
        for sig in self._around.inbox.take():
            if self.end_signal is None:
                self._begin_end(sig)
            elif sig == signal.SIGINT:
                self._kill_at_s = now_s
        if now_s >= self._kill_at_s or (self.end_signal is not None and self._replacer.is_stuck):
            self._kill_at_s = now_s + LOOK_INTERVAL_S
            self._pool.kill()

    def _recognise_stop(self) -> None:
        """Treat a worker killed by a stop signal, before it had a step to finish, as a request to stop the whole job."""
        failed = set(self._pool.codes.values()) - {0}
        asked = [sig for sig in stop_signals() if failed & {-sig, 128 + sig}]
        if asked and not any(code < 0 and -code not in asked for code in failed):
            self._begin_end(asked[0])

    def _begin_end(self, sig: signal.Signals) -> None:
        self.end_signal = sig
        self._kill_at_s = self._now() + self._pool.ask_to_end(sig, self._around.grace_s)

    # Replacing some workers while the others stay

    def _can_stay(self) -> bool:
        return self.end_signal is None and self._replacer.can_stay()

    def _report_loss(self) -> None:
        """Publish this node's step and failed workers, while the others keep running."""
        self._detected_s = self._detected_s or self._now()
        failure = self._failure()
        self._replacer.end_pending()
        self.meeting.publish(failure=failure, lost=tuple(self._pool.assignment.ranks[local] for local in sorted(self._pool.vacant)))

    def _publish_waiting(self, *, is_held: bool) -> None:
        """Tell the leader whether the workers wait for a peer."""
        node = self.meeting.node
        is_waiting = is_held or bool(self._pool.vacant) or self._replacer.is_stalled()
        if is_waiting and node.failure is None and node.stays:
            self._report_loss()
        elif not is_waiting and node.failure is not None:  # the step was retried in place
            self._detected_s = None
            self.meeting.publish(failure=None)

    def _keep_workers(self, job: JobState) -> bool:
        """Act on a replacement that the leader has decided. Returns False if this node's workers cannot stay."""
        if not self._can_stay() or any(self._pool.assignment.ranks[local] in job.lost for local in self._pool.living):
            return False
        if job.phase == "replacing":
            if job.lost:
                self._replacer.announce(Notice(attempt=job.round + 1, lost=job.lost, store=job.survivors_store))
            if job.absent:
                self._say_once(job.reason)
                self._say_once(f"waiting for other nodes at {self.meeting.endpoint}: {job.absent}")
            return True
        self._note_failure(job)
        _, notice = self._enter_round(job)
        try:
            if notice is None or not self._replacer.start(notice):
                return False
        except ServerLost as error:
            self._say(f"the warm fork server is gone ({error}): all workers are started again")
            return False
        self._evidence.started()
        self._recovered(has_coordinator=self.meeting.node.holds_run)
        self._detected_s = None
        return True

    # Reports to the leader, the journal and the user

    def _hear_leader(self) -> JobState | None:
        if (job := self.meeting.job()) is not None:
            self._has_reached, self._reached_s = True, self._now()
            if job.leader.term and job.leader.id == self.meeting.node.id != self._job.leader.id:
                self._say_once(f"{self.meeting.node} now leads the job")
        return job

    def _failure(self) -> Failure:
        causes = {local: code for local, code in self._pool.codes.items() if code and local not in self._replacer.cancelled}
        return self._evidence.failure(causes, self._detected_s or self._now())

    def _publish_progress(self) -> None:
        meeting, monitor = self.meeting, self._around.monitor
        if self.end_signal is not None and not meeting.node.signal:
            meeting.publish(signal=int(self.end_signal), is_leaving=meeting.endpoint.leaves_on_signal)
        if not self._is_alone and meeting.node.index == 0 and not meeting.node.run and monitor.progress().generation is not None:
            meeting.publish(run=monitor.directory)

    def _publish_paces(self) -> None:
        attempt, node = self._pool.links.attempt, self.meeting.node
        if attempt.has_stepped and not node.start_s:
            self.meeting.publish(start_s=self._now() - self._started_s)
        paces = tuple(attempt.paces[rank] for rank in self._pool.assignment.ranks if rank in attempt.paces)
        is_known = bool(node.paces) and all(map(Pace.is_close_to, paces, node.paces))
        if len(paces) == len(self._pool.processes) and not is_known:
            self.meeting.publish(paces=paces)

    def _note_failure(self, job: JobState) -> None:
        """Take in the leader's verdict. Each failure passes here once, also the last one, with what follows in `job.reason`."""
        node = self.meeting.node
        if job.failure is not None and self.history[-1:] != [job.failure] and node.round >= 0:
            self.history = remembered(self.history, job.failure)
            if job.phase != "ended":
                self._say_once(job.reason)

    def _recovered(self, *, has_coordinator: bool) -> None:
        self.announcer.recovered(self._job, self.meeting.node, self._detected_s, is_alone=self._is_alone, has_coordinator=has_coordinator)


def _ended(code: int, reason: str) -> JobState:
    return JobState(phase="ended", exit_code=code, reason=reason)
