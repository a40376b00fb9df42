"""The launcher of one node.

It runs its workers round by round, reports how they ended, and does what the leader decides.

Each turn of the loop calls `step`, which finds the node in one of three states:

    no workers    `_await_round` starts them when the leader begins a round
    running       `_may_keep_running` watches them, and obeys the leader
    releasing     they are killed, and `_must_wait_for` waits until their devices are free

When a worker dies, the agent first rescues the last step from the others. They and their
descendants then get SIGKILL. The agent owns the memory snapshots, so those survive. On CPUs and one
node, the next workers start about 50 ms after detection.

`meeting` is the connection to the leader, which a single node calls in process. To *pause* is to
let the workers commit their step and exit, for a planned restart.
"""

from __future__ import annotations

import contextlib
import math
import signal
from collections.abc import Callable

from unbroken.cluster.attached.events import Pausing, RunExpected
from unbroken.cluster.launcher.announcer import Announcer
from unbroken.cluster.launcher.evidence import Evidence
from unbroken.cluster.launcher.idle import Idle, ended
from unbroken.cluster.launcher.idle_workers import IdleWorkers
from unbroken.cluster.launcher.leader_contact import LeaderContact
from unbroken.cluster.launcher.release import POLL_S, Release
from unbroken.cluster.launcher.rounds import Rounds
from unbroken.cluster.launcher.shortages import Shortages
from unbroken.cluster.launcher.signals import Interrupted
from unbroken.cluster.launcher.spare_core import SpareCore
from unbroken.cluster.launcher.stop_request import StopRequest
from unbroken.cluster.launcher.surroundings import LOOK_INTERVAL_S, Surroundings
from unbroken.cluster.leader.job_state import JobState, action_for
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.pool.forked import ServerLost
from unbroken.cluster.pool.replacement import WorkerReplacer
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.errors import Refused
from unbroken.core.host.os import HANG_EXIT_CODE, wait_any
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.restarts.failures import OUTAGES, Failure
from unbroken.diagnosis.causes import Cause
from unbroken.health.alerts.job_events import RecoveryAlerts
from unbroken.worker.attached_link import Waiting, ask
from unbroken.worker.link import Notice

LAST_WORDS_S = 2.0
"""How long to wait for the other ranks' errors.

Ranks that hit the same bug exit some tenths of a second apart.
"""

PAUSE_S = 300.0
"""How long workers may take to reach a step boundary and commit when the job is resized.

No scheduler is waiting for them, so they get the job's own timeout if that is longer.
"""

TRAINING_S = 60.0
"""An outage is shown as over once the workers have finished a step, or have run for this long."""


class Launcher:
    """Runs one node until the job ends.

    All launchers of a job exit with the same code and reason.
    """

    def __init__(self, meeting: Meeting, pool: WorkerPool, around: Surroundings) -> None:
        self.announcer = Announcer(
            around.monitor, around.launches, around.bulletin, around.clock, around.say
        )
        self.meeting = meeting
        self._pool = pool
        self._around = around
        self._now = around.clock.monotonic
        self._say = around.say
        self._say_once = self.announcer.say_once
        self._is_alone = pool.setup.config.max_nodes == 1
        self._keeps_survivors = pool.links.launch.keeps_survivors

        self._evidence = Evidence(pool, around.monitor)
        self._replacer = WorkerReplacer(pool, around.clock)
        self._stop = StopRequest(pool, self._replacer, around)
        self._rounds = Rounds(meeting, pool, self.announcer, around.clock)
        self._leader = LeaderContact(meeting, pool, self._rounds, self.announcer, around)
        self._idle = Idle(
            meeting,
            pool,
            around,
            rounds=self._rounds,
            leader=self._leader,
            stop=self._stop,
            announcer=self.announcer,
        )
        self._idle_workers = IdleWorkers(meeting, pool, around)
        self._shortages = Shortages(pool, around)
        self._spare_core = SpareCore(around.clock)
        self._recovery_alerts = RecoveryAlerts(around.events_to, around.clock)
        self._release: Release | None = None
        self._detected_s: float | None = None
        self._pause_until_s = math.inf
        self._leads_until_s = math.inf  # finite while `_must_lead_stop` is undecided

        meeting.publish(
            stays=self._keeps_survivors,
            devices=pool.devices.names,
            has_fixed_order=pool.devices.has_fixed_order,
            can_test=self._idle.tester is not None,
        )
        rules, launch = meeting.endpoint.rules, pool.links.launch
        launch.has_spares = rules.has_spares or len(pool.devices.names) > meeting.node.workers
        launch.moves_ranks = rules.max_nodes > 1 or len(pool.devices.names) > 1
        pool.announce_standbys()

    @property
    def history(self) -> list[Failure]:
        """The job's failures, oldest first."""
        return self._leader.history

    @property
    def end_signal(self) -> signal.Signals | None:
        """The signal that has asked this launcher to end."""
        return self._stop.end_signal

    @end_signal.setter
    def end_signal(self, sig: signal.Signals | None) -> None:
        self._stop.end_signal = sig

    def stopped_by(self, last: JobState | None) -> str:
        """Name the request that has ended the job, or return "" if there was none."""
        if self.end_signal is not None:
            return self.end_signal.name
        return "a signal to another node" if last is not None and last.was_asked_to_end else ""

    def run(self, until: Callable[[], bool] = bool) -> JobState | None:
        """Return the job's last state, or None once `until` says that another job takes its place.

        Raises Interrupted if a signal arrives while no worker has anything to finish.
        """
        try:
            self.meeting.open()
        except OSError as error:
            fix = "Give each node its own --node-rank, or choose another port"
            return ended(Refused.exit_code, f"node 0 ({self.meeting.node.host}) {error}. {fix}")
        with contextlib.closing(self.meeting), contextlib.closing(self._shortages):
            try:
                while not until():
                    before = self.meeting.node
                    if (end := self.step()) is not None:
                        return end
                    # If this step has published a change, the leader may have answered already.
                    if self.meeting.node == before:
                        self._wait()
                return None
            finally:
                if self._idle.tester is not None:
                    self._idle.tester.stop()
                if self._pool.is_started:
                    self._pool.stop()
                    self._pool.end_strays()
                self._pool.leftovers.clear()

    def step(self) -> JobState | None:
        """Act on what has happened since the last call.

        Returns the job's last state once this launcher must exit.
        """
        if self._release is None and not self._pool.is_started:
            return self._await_round()
        if self._release is None and not self._may_keep_running():
            self._stop_workers()
        if self._release is not None and not self._must_wait_for(self._release):
            self._report_stop(self._release.failure)
        return None

    def _wait(self) -> None:
        around, pool = self._around, self._pool
        if self._release is not None:
            wait_any([around.inbox.fd, *pool.leftovers.fds], POLL_S)
            return
        if not pool.is_started:
            # The signal stays in the inbox, for `_await_round`.
            with contextlib.suppress(Interrupted), around.inbox.interrupting():
                wait_any(
                    [*self.meeting.fds, *(self._idle.tester.fds if self._idle.tester else ())],
                    LOOK_INTERVAL_S,
                )
            return
        fds = [around.inbox.fd, pool.links.fd, *self.meeting.fds]
        if pool.wait(fds, min(LOOK_INTERVAL_S, max(0.001, self._stop.kill_at_s - self._now()))):
            return
        pool.prepare_restart(may_import=self._may_import())
        self._keep_standbys()
        pool.announce_standbys()
        self._offer_imports()

    def _may_import(self) -> bool:
        """Return True if the fork server and its standbys may begin to import libraries.

        Hot standbys wait for those imports, and are worth their cost. So is a quicker restart, once
        the job has had one.
        """
        job = self.meeting.peek()
        is_awaited = job is not None and self._idle.standbys.has_work(job)
        has_no_run = self._around.monitor.directory is None  # so no step will be reported
        has_restarted = self._rounds.job.round > 0 and (has_no_run or self._evidence.has_stepped())
        workers = [process.pid for process in self._pool.living.values()]
        waited_s = self._now() - self._rounds.started_s
        return is_awaited or has_restarted or self._spare_core.allows(workers, waited_s=waited_s)

    def _offer_imports(self) -> None:
        imports, job = self._idle.spare.imports, self.meeting.peek()
        if imports is not None and job is not None and self.meeting.endpoint.rules.has_spares:
            imports.offer(self.meeting.node, job)

    def _keep_standbys(self) -> None:
        keeper, job = self._idle.standbys, self.meeting.peek()
        if job is None or self.end_signal is not None or self._replacer.notice is not None:
            return
        if job.phase == "running" and job.round == self._rounds.job.round and keeper.has_work(job):
            keeper.beside_workers(
                job, has_stepped=self._evidence.has_stepped(), can_stay=self._can_stay()
            )

    # While this node has no workers

    def _await_round(self) -> JobState | None:
        job = self._leader.hear()
        self._take_signal(job)
        if self._leads_until_s < math.inf and not self._must_lead_stop(job):
            return None
        self._stop.look(self.meeting)
        node = self.meeting.node
        if job is None:
            return self._idle.leave(job) or self._idle.give_up_on_leader()
        if node.id in job.rejected:
            return ended(Refused.exit_code, job.rejected[node.id])
        self._name_launch(job)
        self._leader.note_failure(job)
        self.announcer.show(job, node, is_training=False)
        self._idle.test(job)
        action = action_for(node, job, self._rounds.job)
        if action == "exit":
            return job
        if action == "start":
            self._start_workers(job)
            return None
        with self._around.inbox.interrupting():
            self._idle.get_ready(job, is_skipped=action == "skip")
        return self._idle.leave(job)

    def _take_signal(self, job: JobState | None) -> None:
        """Handle a stop signal that has come while this node has no workers.

        Raises Interrupted, so that the launcher exits at once, unless other nodes depend on it:
        they wait for its ranks, or it leads their running workers (`_must_lead_stop`).
        """
        if self.end_signal is not None:
            return
        node = self.meeting.node
        is_awaited = job is not None and bool(job.leader.job) and job.index_of(node.id) is not None
        try:
            with self._around.inbox.interrupting():
                return
        except Interrupted:
            if not is_awaited and self._is_leading_workers(job):
                self._stop.take_late()
                self._leads_until_s = self._now() + self.meeting.endpoint.rules.timeouts.missed_s
                return
            if not is_awaited or node.status != "waiting" or self.meeting.endpoint.leaves_on_signal:
                raise
        self._stop.take_late()
        self._idle.begin()
        self._leader.publish_progress(self.end_signal)

    def _is_leading_workers(self, job: JobState | None) -> bool:
        is_leader = job is not None and job.leader.id == self.meeting.node.id
        return is_leader and job is not None and job.phase in ("running", "resizing")

    def _must_lead_stop(self, job: JobState | None) -> bool:
        """Return True if this leader, which has no ranks and has got a stop signal, must stay.

        It stays if other launchers stop too, because only a leader tells them of a lost node.
        Returns False while their signal may still come. After that, this raises Interrupted, and
        the job goes on under another leader.
        """
        assert self.end_signal is not None
        if job is not None and job.has_signalled_members:
            self._leads_until_s = math.inf
            self._idle.begin()
            self._leader.publish_progress(self.end_signal)
            return True
        if self._now() >= self._leads_until_s or not self._is_leading_workers(job):
            raise Interrupted(self.end_signal)
        return False

    def _name_launch(self, job: JobState) -> None:
        """Tell workers and standbys which launch they belong to.

        A spare also learns which run they must find.
        """
        if not job.members:
            return
        launch = self._pool.links.launch
        name = job.leader.job or job.members[0].id
        launch.id = launch.id or name
        launch.round = f"{name}-{job.round}"
        if launch.step_downs != job.step_downs:
            launch.step_downs = job.step_downs
            self._pool.clear_standbys()
        is_founder = not job.round and job.index_of(self.meeting.node.id) is not None
        if not is_founder and not self._rounds.job.members:
            self._pool.links.apply(RunExpected(job.run))

    def _start_workers(self, job: JobState) -> None:
        pool = self._pool
        node = self.meeting.node
        before = self._rounds.job
        # A node that has missed a round has waited as a spare since its workers stopped.
        was_drained = job.round > node.round + 1
        self._rounds.close_stores()
        assignment, notice = self._rounds.enter(job, self._detected_s)
        index, ranks = assignment.index, assignment.ranks
        is_moved = (before.index_of(node.id), len(before.members), before.world_size) != (
            index,
            len(job.members),
            job.world_size,
        )
        if is_moved and not self._is_alone:
            self._say(
                f"node {index} of {len(job.members)}: ranks {ranks[0]} to {ranks[-1]} of "
                f"{job.world_size}"
            )
        self._rounds.place_workers(job)
        if is_moved and before.members and not self._idle.spare.has_released and not job.promotes:
            pool.clear_standbys()
        self._replacer.reset(notice)
        self._idle_workers.reset()
        self._shortages.give_back(job.failure)
        self._idle.spare.fetch_early(job, ranks, is_new=was_drained or not before.members)
        self._evidence.paths.prepare(pool.links.launch, self._around.monitor.directory or job.run)
        with self._around.inbox.interrupting():
            pool.warm_up()
        pool.start(assignment)
        self._evidence.started()
        self._around.launches.started(ranks=job.world_size, nodes=len(job.members), node=index)
        self._idle.end(job)
        if before.members and not was_drained:
            self._recovered(has_coordinator=node.holds_run)
        else:
            self.announcer.joined(job, self.meeting.node)
            self._note_restart()
        self._detected_s = None

    # While its workers run

    def _may_keep_running(self) -> bool:
        """Return False once the workers have ended or must be stopped."""
        pool = self._pool
        pool.links.poll()
        self._stop.look(self.meeting)
        pool.poll()
        if not pool.codes and not self._can_stay() and self._evidence.is_wedged(self._now()):
            for local in pool.living:
                pool.time_out(local, HANG_EXIT_CODE)
        self._idle_workers.look(self.meeting.peek())
        self._shortages.look()
        self._around.launches.running()
        if pool.has_failed and self.end_signal is None and not self._is_pausing:
            self._stop.recognise()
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
        self._stop.obey()
        if self._replacer.has_failed() or not self._obey_leader():
            return False
        self._around.monitor.look()
        self._alert_if_recovered()
        return True

    def _stop_workers(self) -> None:
        """End this node's part in the round.

        Every node comes here after a failure anywhere in the job.
        """
        pool = self._pool
        self._detected_s = self._detected_s or self._now()
        if self._replacer.why_not:
            self._say(self._replacer.why_not)
        # The survivors are still alive here. Exit codes that arrive from now on are not taken for
        # causes.
        if pool.living:
            self._around.monitor.rescue(self._leader.gone_ranks())
        pool.stop()
        self._stop.take_late()
        failure = self._failure()
        if self._will_restart:
            pool.end_strays()
            pool.leftovers.expect(list(pool.links.attempt.occupied.values()))
        if failure.kind in OUTAGES and (attachment := attachment_in_force()) is not None:
            ask(attachment.link, Waiting())
        self._release = Release(pool.leftovers, failure, self._around)

    @property
    def _will_restart(self) -> bool:
        return self._is_pausing or not self._pool.has_ended or self._pool.has_failed

    def _must_wait_for(self, release: Release) -> bool:
        """Return True while a restart must wait for the stopped workers to free their devices.

        The leader decides nothing until all nodes have reported, so no timeout runs meanwhile.
        """
        self._stop.take_late()
        if self.end_signal is not None or not self._will_restart or release.is_over():
            return False
        self._around.launches.running()
        if release.waiting is None:
            return True
        # The other nodes stop their workers now, and wait at the same time.
        self.meeting.publish(failure=release.failure, awaits=release.waiting, stays=False)
        job = self._leader.hear()
        if job is not None:
            self.announcer.show(job, self.meeting.node, is_training=False)
        return job is None or job.phase != "ended"

    def _report_stop(self, failure: Failure) -> None:
        """Tell the leader how the round has ended, and that this node is ready for the next."""
        pool = self._pool
        meeting = self.meeting
        self._release = None
        pool.leftovers.clear()
        is_finished = pool.has_ended and not pool.has_failed
        will_restart = self._will_restart
        if self._is_pausing:
            if meeting.node.drain and meeting.node.index == 0:
                # This launcher stays, so its agent must free the lease for the next coordinator.
                self._around.monitor.release(wait=True)
            pool.links.apply(Pausing())
        self._pause_until_s = math.inf
        self._idle.begin()
        self._leader.publish_progress(self.end_signal)
        if meeting.node.index == 0 and will_restart:
            self._rounds.open_store()
        idle = {"stays": self._keeps_survivors, "lost": (), "is_joining": False, "awaits": None}
        meeting.publish(status="finished" if is_finished else "waiting", failure=failure, **idle)

    def _obey_leader(self) -> bool:
        """Return False if the workers must stop because of the job's state."""
        pool, notice = self._pool, self._replacer.notice
        self._leader.publish_progress(self.end_signal)
        self._leader.publish_paces()
        if self._keeps_survivors and self.end_signal is None:
            # To replace a lost worker, the leader needs a store and `stays`, so publish them first.
            self._rounds.open_store()
            self.meeting.publish(
                stays=self._can_stay(), is_joining=notice is not None and notice.is_started
            )
        job = self._leader.hear()
        # The workers keep their grace period, unless they have no peer to finish their step with.
        if self.end_signal is not None:
            is_whole = not pool.vacant and (notice is None or notice.is_started)
            # A script without a run may be saving its own checkpoint.
            has_run = self._around.monitor.directory is not None
            return is_whole and not (has_run and self._has_lost_peer(job))
        if job is not None:
            self.announcer.show(job, self.meeting.node, is_training=self._is_training(job))
        action = action_for(self.meeting.node, job, self._rounds.job)
        if self._keeps_survivors:
            self._publish_waiting(is_held=action in ("hold", "replace"))
        if job is None:
            return (
                action != "kill"
                and self._leader.silent_s <= self.meeting.endpoint.rules.timeouts.node_s
            )
        if action in ("hold", "replace"):
            return self._keep_workers(job)
        if action == "pause" and not self._is_pausing:
            self._say(f"{job.reason}; workers finish their step and commit")
            self._pause_until_s = self._now() + max(PAUSE_S, pool.links.attempt.transport.timeout_s)
            pool.links.apply(Pausing(job.reason))
            pool.send(signal.SIGTERM)
        return action != "kill" and self._now() <= self._pause_until_s

    def _has_lost_peer(self, job: JobState | None) -> bool:
        if job is None:
            return self._rounds.job.leader_has_ranks
        return bool(job.gone) or job.silence is not None

    def _hear_all(self) -> None:
        """Give the other ranks time to report their errors before they are killed.

        This delays the restart, so it is done only where their errors change the decision:

        - The failure has come again, and ranks could be moved. If all ranks have the same error, no
          device or node is to blame.
        - All errors so far are mistakes in the program. If all ranks have one, no restart helps.
        """
        pool, deadline_s = self._pool, self._now() + LAST_WORDS_S
        is_repeat = (
            pool.links.launch.moves_ranks
            and self._rounds.job.waiting is None
            and self._evidence.is_repeat(self._rounds.job.failure)
        )
        is_repeat = is_repeat and not self._can_stay()
        while (
            not pool.has_ended
            and (is_repeat or self._evidence.only_mistakes(pool.codes))
            and self._now() < deadline_s
        ):
            pool.wait([], deadline_s - self._now())
            pool.poll()

    def _is_training(self, job: JobState) -> bool:
        return (
            job.waiting is None
            or self._now() - self._rounds.started_s > TRAINING_S
            or self._evidence.has_stepped()
        )

    @property
    def _is_pausing(self) -> bool:
        """True once this launcher has signalled its workers for a planned restart."""
        return self._pause_until_s < math.inf

    # Replacing some workers while the others stay (`--survivors stay`)

    def _can_stay(self) -> bool:
        return self.end_signal is None and self._replacer.can_stay()

    def _report_loss(self) -> None:
        """Publish this node's step and failed workers, while the others keep running."""
        self._detected_s = self._detected_s or self._now()
        failure = self._failure()
        self._replacer.end_pending()
        self.meeting.publish(
            failure=failure,
            lost=tuple(self._pool.assignment.ranks[local] for local in sorted(self._pool.vacant)),
        )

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
        """Act on a replacement that the leader has decided.

        Returns False if this node's workers cannot stay.
        """
        if not self._can_stay() or any(
            self._pool.assignment.ranks[local] in job.lost for local in self._pool.living
        ):
            return False
        if job.phase == "replacing":
            if job.lost:
                self._replacer.announce(
                    Notice(attempt=job.round + 1, lost=job.lost, store=job.survivors_store)
                )
            if job.absent:
                self._say_once(job.reason)
                self._say_once(f"waiting for other nodes at {self.meeting.endpoint}: {job.absent}")
            return True
        self._leader.note_failure(job)
        self._shortages.give_back(job.failure)
        _, notice = self._rounds.enter(job, self._detected_s)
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

    # Reports

    def _failure(self) -> Failure:
        causes = {
            local: code
            for local, code in self._pool.failures.items()
            if local not in self._replacer.cancelled
        }
        return self._evidence.failure(
            causes, self._detected_s or self._now(), self._idle_workers.hang
        )

    def _recovered(self, *, has_coordinator: bool) -> None:
        self.announcer.recovered(
            self._rounds.job,
            self.meeting.node,
            self._detected_s,
            is_alone=self._is_alone,
            has_coordinator=has_coordinator,
        )
        self._note_restart()

    def _note_restart(self) -> None:
        failure, node = self._rounds.job.failure, self.meeting.node
        if failure is not None and node.index == 0:
            self._recovery_alerts.restarted(Cause.of(failure, node.host))

    def _alert_if_recovered(self) -> None:
        if not self._recovery_alerts.is_due:
            return
        monitor = self._around.monitor
        if monitor.directory is not None:
            if self._evidence.has_stepped():
                self._recovery_alerts.resumed(monitor.directory, monitor.progress().base)
        # A script that opens no run reports no step.
        elif not self._rounds.job.run and self._now() - self._rounds.started_s > TRAINING_S:
            self._recovery_alerts.resumed(None, None)
