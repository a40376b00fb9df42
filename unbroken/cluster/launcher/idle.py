"""What a launcher does while it has no workers: prepare the next round, take part in tests, wait as
a spare, or leave.
"""

from __future__ import annotations

import signal

from unbroken.cluster.launcher.announcer import Announcer
from unbroken.cluster.launcher.leader_contact import LeaderContact
from unbroken.cluster.launcher.rounds import Rounds
from unbroken.cluster.launcher.spare import Spare
from unbroken.cluster.launcher.standbys import StandbyKeeper
from unbroken.cluster.launcher.stop_request import StopRequest
from unbroken.cluster.launcher.surroundings import LOOK_INTERVAL_S, Surroundings
from unbroken.cluster.leader.job_state import JobState
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.leader.placement import excluded_nodes
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.errors import GaveUp
from unbroken.core.host.hosts import is_loopback
from unbroken.core.readable.amounts import counted

LOOPBACK_ONLY = (
    ". Only this host can reach that address. For nodes on other hosts, give node 0 the address "
    "that they use"
)

_OTHER_SIZE = (
    "this node has {workers}, and a job of a fixed size takes it only in place of its like"
)


class Idle:
    """What one launcher does between two rounds. `Launcher._await_round` calls it on each turn.

    Attributes:
        tester: Runs this node's part in node tests, if it takes part.
        standbys: Keeps this node's hot standbys.
    """

    def __init__(
        self,
        meeting: Meeting,
        pool: WorkerPool,
        around: Surroundings,
        *,
        rounds: Rounds,
        leader: LeaderContact,
        stop: StopRequest,
        announcer: Announcer,
    ) -> None:
        self._meeting = meeting
        self._rounds = rounds
        self._leader = leader
        self._stop = stop
        self._say_once = announcer.say_once
        self._around = around
        self._now = around.clock.monotonic
        self.spare = Spare(pool, around.monitor, around.clock)
        self.standbys = StandbyKeeper(meeting, pool, rounds, announcer)
        self.tester = around.tester and around.tester(pool, around.clock)
        self._idle_since_s = self._now()

    def begin(self) -> None:
        """Note that the workers have just stopped.

        The waits for the leader and for the other nodes count from here.
        """
        self._idle_since_s = self._now()
        self._leader.reset_silence()
        self.standbys.confirm()

    def end(self, job: JobState) -> None:
        """Note that workers have just started, and end the standbys that were meant for
        this round.
        """
        self.spare.started()
        self.standbys.started(job)

    def get_ready(self, job: JobState, *, is_skipped: bool) -> None:
        """Do what the next round needs of this node, or wait as a spare.

        `is_skipped`: the current round runs without this node.
        """
        meeting, node = self._meeting, self._meeting.node
        if is_skipped:  # other nodes' workers may have used the store
            meeting.publish(round=job.round, status="waiting", failure=None, store_port=0)
        if node.holds_run and job.first not in ("", node.id):
            # This node's agent holds the run's lease, which the next node of rank 0 needs.
            self._around.monitor.release(wait=True)
            meeting.publish(holds_run=False)
        if job.first == node.id or node.stays:
            self._rounds.open_store()
        is_spare = (
            job.index_of(node.id) is None and meeting.endpoint.rules.has_spares and not node.signal
        )
        if job.absent:
            advice = LOOPBACK_ONLY if job.round < 0 and is_loopback(meeting.endpoint.host) else ""
            self._say_once(f"waiting for other nodes at {meeting.endpoint}: {job.absent}{advice}")
        elif (
            job.phase == "stopping"
            and job.waiting is not None
            and job.waiting != self._rounds.job.waiting
        ):
            self._say_once(str(job.waiting))
        elif job.phase in ("running", "resizing") and is_spare:
            is_excluded = node.id in excluded_nodes(job.moves)
            role = "is left out" if is_excluded else "waits as a spare"
            self._say_once("this node is drained" if node.drain else f"this node {role}")
            sizes = {member.workers for member in job.members}
            if sizes != {node.workers} and not is_excluded:
                self._say_once(_OTHER_SIZE.format(workers=counted(node.workers, "worker")))
            is_wanted = not (node.drain or is_excluded)
            self.spare.wait(node, job, is_wanted=is_wanted)
            self.standbys.as_spare(job, is_wanted=is_wanted)
        if not self.spare.has_released:
            self._around.monitor.look()

    def test(self, job: JobState) -> None:
        """Start or poll the node test that the leader asks for, and stop an outdated one."""
        tester = self.tester
        test = job.test
        node = self._meeting.node
        if tester is None:
            return
        if tester.name and (test is None or test.name != tester.name):
            tester.stop()
        if test is None or test.name == node.tested.name:
            return
        if tester.name:
            if (result := tester.result()) is not None:
                self._meeting.publish(tested=result)
        elif (seat := test.seat_of(node.id, job.members)) is not None:
            self._say_once(
                "testing this node's devices"
                + (" and its connection to another node" if seat.num_nodes > 1 else "")
            )
            self._rounds.place_workers(job)
            with self._around.inbox.interrupting():
                tester.start(test, seat)

    def leave(self, job: JobState | None) -> JobState | None:
        """After a stop signal, return the state with which to exit, or None to keep waiting.

        The launcher waits only while the other nodes need it, and at most for the grace period.
        """
        node = self._meeting.node
        if not node.signal:
            return None
        is_late = job is None or self._now() > min(
            self._stop.kill_at_s, self._idle_since_s + self._around.grace_s
        )
        is_needed = job is not None and job.phase != "gathering" and job.needs(node)
        if node.is_leaving and (is_late or not is_needed):
            return ended(
                128 + node.signal,
                f"{signal.Signals(node.signal).name}: {node} has left the job, which is not "
                "finished",
            )
        if is_late:
            return ended(
                0 if node.status == "finished" else 128 + node.signal,
                "asked to stop, but other nodes have not stopped",
            )
        return None

    def give_up_on_leader(self) -> JobState | None:
        """Return the job's last state if the leader has been silent for too long."""
        meeting = self._meeting
        endpoint = self._meeting.endpoint
        silent_s = self._leader.silent_s
        timeout_s = (
            endpoint.rules.join_timeout_s
            if self._leader.has_reached
            else endpoint.connect_timeout_s
        )
        if silent_s > timeout_s:
            fix = "Check that node 0 is running and that the address and port are right"
            longer = "To wait longer, pass --rdzv-conf read_timeout=S,join_timeout=S"
            problem = (
                f"{meeting.node} could not reach node 0 at {endpoint} within {timeout_s:g} s "
                f"({meeting.error})"
            )
            return ended(GaveUp.exit_code, f"{problem}. {fix}. {longer}")
        if silent_s >= LOOK_INTERVAL_S:
            self._say_once(f"waiting up to {timeout_s:g} s for node 0 at {endpoint}")
        if not self.spare.has_released:
            self._around.monitor.look()
        return None


def ended(code: int, reason: str) -> JobState:
    """Return the last state of a launcher that exits without its leader's word."""
    return JobState(phase="ended", exit_code=code, reason=reason)
