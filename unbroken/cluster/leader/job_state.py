"""The records that the launchers of a job exchange.

Each publishes a `NodeState`, and the leader publishes the `JobState`.

`action_for` turns the two into a launcher's next action. `membership.py` has the job's phases. A
*store* is a `TCPStore`, and the job's *views* are `unbroken status` and the dashboard.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from typing import Literal, NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from unbroken.core.protocol.pace import Pace
from unbroken.core.restarts.board import Waiting
from unbroken.core.restarts.failures import Failure, Move
from unbroken.core.restarts.silence import Transport
from unbroken.core.restarts.step_down import StepDown
from unbroken.diagnosis.hangs import Late
from unbroken.worker.link import Fits, Stage

NODE_TEST_S = 60.0
"""A launcher ends its part in a node test after this long."""

SCRIPT_ARGUMENT = "script argument"
"""The prefix of the keys in `NodeState.config` that hold the digest of a script's argument."""


class Leader(Struct, frozen=True, kw_only=True):
    """The launcher that decides, and the address of its store. `id` is empty until it has answered.

    Attributes:
        job: The id of the job's first leader.
        term: The number of leaders before this one.
    """

    id: str = ""
    host: str = ""
    port: int = 0
    job: str = ""
    term: int = 0


class TestResult(Struct, frozen=True):
    """A node's result in the test `name`.

    If it `is_own_fault`, it has failed before the collective, and perhaps on one `device`.
    """

    __test__ = False

    name: str = ""
    error: str = ""
    is_own_fault: bool = False
    device: str = ""


class Idleness(Struct, frozen=True, kw_only=True):
    """A launcher's report that its workers are outside their training loop, and that none of them
    computes or transfers data. The leader times this in `standstills.py`.

    Attributes:
        stage: The earliest stage that one of the workers is in.
        late: Where the workers are. It names no rank if all of them wait for others.
        least_s: The user's `hang_timeout`, or 0.
        has_limit: If False, the leader only measures how long this lasts.
    """

    stage: Stage
    late: Late
    least_s: float = 0.0
    has_limit: bool = True


class Standstill(Struct, frozen=True, kw_only=True):
    """All nodes have been idle for `lasted_s`.

    `cause` is the report of the launcher `node`, which acts once the job `is_overdue`.
    """

    node: str
    cause: Idleness
    lasted_s: float
    limit_s: float

    @property
    def is_overdue(self) -> bool:
        return self.lasted_s >= self.limit_s

    @property
    def waiting(self) -> Waiting:
        """What the job's views show."""
        late = self.cause.late
        who = f"rank {late.rank}" if late.rank >= 0 else "the workers"
        return Waiting(
            subject=f"{who} to {self.cause.stage}",
            error=late.text,
            lasted_s=self.lasted_s,
            limit_s=self.limit_s,
        )


class Silence(Struct, frozen=True, kw_only=True):
    """The launcher on `here` has not heard those on `nodes` for `lasted_s`, and keeps its workers
    until `limit_s`.

    Attributes:
        is_alive: They still write to the storage, so it is the network that has failed.
        gives_way: This leader cannot restart the job, but another one could.
    """

    here: str
    nodes: tuple[str, ...]
    is_alive: bool
    lasted_s: float
    limit_s: float
    gives_way: bool = False

    @property
    def link(self) -> str:
        return f"the link between {self.here} and {', '.join(self.nodes)}"

    @property
    def waiting(self) -> Waiting:
        """What the job's views show."""
        return Waiting(
            subject="the network" if self.is_alive else ", ".join(self.nodes),
            error=f"{self.link} is down" if self.is_alive else f"nothing arrives on {self.link}",
            lasted_s=self.lasted_s,
            limit_s=self.limit_s,
        )


class Member(Struct, frozen=True, array_like=True):
    """A node that has ranks.

    `id` is that of its launcher. `role_rank` is its first rank and `role_size` the number of all
    ranks, both counted only over the nodes with the same torchrun `--role`.
    """

    id: str
    host: str
    workers: int
    role_rank: int = 0
    role_size: int = 0


class StandbyGroup(Struct, frozen=True, kw_only=True):
    """Hot standbys for all ranks of a next round, which meet at `store`.

    Every launcher receives it, so it lists only how that round differs from the present one.

    Attributes:
        num_nodes: The size of that round.
        changed: The members of that round whose index is new to them, by index.
        spare: One of those launchers that has no ranks now, if there is one.
        is_planned: The leader is going to switch to that round. Otherwise it may follow a failure.
        peer: The address of a node on another host than `store`, if there is one.
    """

    number: int
    num_nodes: int = 0
    changed: dict[int, Member] = field(default_factory=dict)
    spare: str = ""
    is_planned: bool = False
    store: tuple[str, int] | None = None
    peer: str = ""

    def index_of(self, launcher: str, job: JobState) -> int | None:
        """Return a launcher's node index in that round, or None if it has no part in it."""
        for new_index, member in self.changed.items():
            if member.id == launcher:
                return new_index
        index = job.index_of(launcher)
        return None if index is None or index in self.changed or index >= self.num_nodes else index

    def members_in(self, job: JobState) -> tuple[Member, ...]:
        """Return the members of that round. One of another size has only one role."""
        members = [self.changed.get(index) or job.members[index] for index in range(self.num_nodes)]
        sizes = [member.workers for member in members]
        if sizes == [member.workers for member in job.members]:
            return tuple(members)
        *firsts, world_size = accumulate(sizes, initial=0)
        return tuple(
            replace(member, role_rank=first, role_size=world_size)
            for member, first in zip(members, firsts, strict=True)
        )


class StandbyPart(Struct, frozen=True, kw_only=True):
    """One node's standbys in a group. The node with index 0 hosts the store.

    A node that cannot have them reports the stage "ended" too.
    """

    index: int
    devices: tuple[str, ...] = ()
    store_port: int = 0
    stage: Literal["planned", "started", "waiting", "ended"] = "planned"

    @property
    def is_running(self) -> bool:
        return self.stage in ("started", "waiting")


class NodeState(Struct, frozen=True, kw_only=True):
    """What one launcher tells the leader about its node and its workers.

    Attributes:
        host: The node's name.
        role: Its `--role`.
        workers, min_workers: The most and the fewest workers that it may have.
        devices: All of its devices, before any of the job's `moves`.
        has_fixed_order: Its runtime accepts only an ascending list of devices.
        has_fixed_ranks: The platform has given it its ranks, so it cannot exchange them.
        index: The node index that it has or asks for; None accepts any.
        config: Settings that must be equal on all nodes, by the name that an error gives them.
        address: Where other nodes reach it.
        alive_port: Closes when the launcher exits.
        store_port: Of an unused store for workers, or 0. The node of rank 0 needs one, and so do
            survivors.
        round: The last round in which it started workers. `status` and `failure` refer to that
            round.
        failure: Why its workers failed. `codes` is empty if they were only stopped; the step is
            then still known. While its status is "running", a failure means that its workers wait
            for a lost peer.
        awaits: Its workers are stopped, but have not released their devices. Its status stays
            "running" until then.
        stays: Its running workers, if it has any, can be kept while others are replaced.
        lost: The ranks of its workers that have failed and wait for a replacement.
        is_joining: Its workers have not yet completed the replacement that began `round`.
        risk: Its `NodeVerdict.risk_level`. Spares with a lower risk are used first.
        signal: The signal that asked this launcher to end, or 0.
        is_leaving: The job should continue without this node.
        drain: Why this node should give up its ranks, if the job can do without it.
        prepare_s: How long a planned change may wait for its standbys. None if it must not start
            any.
        notice_s: The time that was left until its preemption when it last looked, if one is due.
        run: The location of the run that its workers opened.
        holds_run: Its agent is the coordinator, and must exit before another node gets rank 0.
        tested: Its result in the last node test. A launcher takes part only if it `can_test`.
        paces: The speed of each of its workers, if the job has spares.
        start_s: How long its workers took to reach their first step.
        transport: How long its workers' connections outlast a network fault. Known after a step.
        has_looped: Its workers have entered their training loop in `round`.
        fits: The world sizes that keep the global batch, as its rank 0 has reported them.
        standbys: Its part in each of the job's `standby_groups`, by number. It `wants_standbys` if
            it has room for one more.
        budget: Whether it has a `--budget`, and whether that is spent and the job must stop.
        is_asked_to_stop, ended_round: As the leader, it has got a person's request to stop the job,
            or to start the workers of this round again.
        beat: The heartbeat: a number that changes for as long as the launcher lives.
    """

    id: str
    host: str
    workers: int
    role: str = ""
    min_workers: int = 1
    devices: tuple[str, ...] = ()
    has_fixed_order: bool = False
    has_fixed_ranks: bool = False
    index: int | None = None
    config: dict[str, str] = field(default_factory=dict)
    address: str = ""
    alive_port: int = 0
    store_port: int = 0
    round: int = -1
    status: Literal["waiting", "running", "finished", "left"] = "waiting"
    failure: Failure | None = None
    awaits: Waiting | None = None
    stays: bool = False
    lost: tuple[int, ...] = ()
    is_joining: bool = False
    risk: int = 0
    signal: int = 0
    is_leaving: bool = False
    drain: str = ""
    prepare_s: float | None = None
    notice_s: float | None = None
    run: str = ""
    holds_run: bool = False
    can_test: bool = False
    tested: TestResult = TestResult()
    paces: tuple[Pace, ...] = ()
    start_s: float = 0.0
    transport: Transport = Transport()
    has_looped: bool = False
    idleness: Idleness | None = None
    fits: Fits | None = None
    standbys: dict[int, StandbyPart] = field(default_factory=dict)
    wants_standbys: bool = False
    budget: Literal["none", "open", "spent"] = "none"
    is_asked_to_stop: bool = False
    ended_round: int | None = None
    beat: int = 0

    @property
    def is_prepared(self) -> bool:
        """True if its standbys in some group have run the script's set-up."""
        return any(part.stage == "waiting" for part in self.standbys.values())

    def __str__(self) -> str:
        return (
            f"the node on {self.host}" if self.index is None else f"node {self.index} ({self.host})"
        )


def members_of(states: Sequence[NodeState]) -> tuple[Member, ...]:
    """Return the members of a round of these nodes, in this order."""
    sizes: Counter[str] = Counter()
    firsts = []
    for state in states:
        firsts.append(sizes[state.role])
        sizes[state.role] += state.workers
    return tuple(
        Member(state.id, state.host, state.workers, first, sizes[state.role])
        for state, first in zip(states, firsts, strict=True)
    )


def peer_of(states: Sequence[NodeState]) -> str:
    """Return the address of a node on another host than the first, or ""."""
    return next((state.address for state in states if state.address != states[0].address), "")


class Seat(NamedTuple):
    """A node's part in a test: its group, its position there, and its ranks within the group."""

    group: int
    position: int
    num_nodes: int
    ranks: range
    world_size: int


class NodeTest(Struct, frozen=True, kw_only=True):
    """Asks idle nodes to test their devices, and a collective within each group.

    Without `groups`, all members form pairs.
    """

    name: str
    store: tuple[str, int]
    groups: tuple[tuple[Member, ...], ...] = ()

    def seat_of(self, launcher: str, members: Sequence[Member]) -> Seat | None:
        """Return a launcher's part, if it has one. `members` are the job's."""
        groups: dict[int, Sequence[Member]] = dict(enumerate(self.groups))
        if not groups:
            pairs = (
                pair_of(index, len(members))
                for index, member in enumerate(members)
                if member.id == launcher
            )
            groups = {pair.start: members[pair.start : pair.stop] for pair in pairs}
        for number, group in groups.items():
            sizes = [member.workers for member in group]
            for position, member in enumerate(group):
                if member.id == launcher:
                    first = sum(sizes[:position])
                    return Seat(
                        number,
                        position,
                        len(group),
                        range(first, first + member.workers),
                        sum(sizes),
                    )
        return None


def pair_of(index: int, num_nodes: int) -> range:
    """Return the indexes that are tested together with this one.

    An odd node joins the last pair: five nodes form (0, 1) and (2, 3, 4).
    """
    last_start = max(0, num_nodes // 2 - 1) * 2
    start = min(index - index % 2, last_start)
    return range(start, num_nodes if start == last_start else start + 2)


class JobState(Struct, frozen=True, kw_only=True):
    """The leader's view of the job and its orders, which every launcher reads.

    Attributes:
        phase: "resizing" stops the workers at a step boundary, and "stopping" at once. "replacing"
            keeps them running until the `lost` ranks can start again. "moved" only points to
            another `leader`.
        members: The nodes of `round`, by index. In a large job, most launchers know only the
            `workers` of the others.
        first: The launcher that will have rank 0 in the next round, and must open a store for it.
        store: The host and port at which the workers of `round` meet.
        peer: The address of a member on another host than `store`, if there is one.
        lost: The ranks that are being replaced, or the only ones that `round` has started. Empty if
            it has started all.
        gone: While the workers stop: ranks that are dead or have lost their device, so that no
            node's rescue waits for them. It may lack some.
        continues: The `store` of the round whose other workers `round` has kept.
        survivors_store: Where the survivors can meet while ranks are `lost`.
        reason: Why the last round ended, or the job.
        failure: What ended the last round. None if that was planned.
        moves: Where ranks were moved, and which parts are left out, oldest first.
        step_downs: The parts of unbroken that the workers leave out, oldest first.
        test: The test that the next round waits for.
        waiting: What else the next round waits for. After an outage, this stays set during the
            round that tries again.
        standstill: Set while all ranks have been idle outside their training loop for a while.
        silence: The members that the running workers wait for.
        start_s: The longest that workers have taken to reach their first step.
        restart_s: What it would cost to go on without the silent nodes, or else without any one.
            None if the job cannot.
        idle_start_s: The longest that all ranks were idle on their way to the training loop. None
            until they have reached it once.
        absent: The nodes that the next round waits for. After the first round, `absence` is that
            wait as the job's views show it.
        missing: The names of the members that are silent or have exited, by index (up to 64).
        reporter: The launcher that writes the job's waits and excluded parts to the run folder (the
            board). It has rank 0, unless that node is missing.
        lacks_lease: The next round waits because the leader cannot read its lease. A launcher that
            can read it should take over.
        rejected: The launchers that must exit, with the reason.
        run: The location of the first run that the job opened.
        fits: The world sizes that keep the global batch.
        standby_groups: Those that prepare the next round. `last_standby_group` is the highest
            number so far.
        keeps_groups: The job has had groups that wait for a failure, so its spares keep no single
            standbys.
        promotes: The number of the group that has become the workers of `round`, or 0.
        held_workers: The workers that all launchers could run, spares included. Only with a budget.
        is_over_budget, is_asked_to_stop: All launchers must stop, as after a signal.
        has_signalled_members: A launcher with ranks has got a stop signal.
        was_asked_to_end: The job has ended after a signal to one of its launchers.
    """

    leader: Leader = field(default_factory=Leader)
    round: int = -1
    phase: Literal[
        "gathering", "running", "replacing", "resizing", "stopping", "ended", "moved"
    ] = "gathering"
    members: tuple[Member, ...] = ()
    first: str = ""
    store: tuple[str, int] = ("", 0)
    peer: str = ""
    lost: tuple[int, ...] = ()
    gone: tuple[int, ...] = ()
    continues: tuple[str, int] = ("", 0)
    survivors_store: tuple[str, int] = ("", 0)
    reason: str = ""
    failure: Failure | None = None
    exit_code: int = 0
    moves: tuple[Move, ...] = ()
    step_downs: tuple[StepDown, ...] = ()
    test: NodeTest | None = None
    waiting: Waiting | None = None
    standstill: Standstill | None = None
    silence: Silence | None = None
    start_s: float = 0
    restart_s: float | None = None
    idle_start_s: float | None = None
    absent: str = ""
    absence: Waiting | None = None
    missing: dict[int, str] = field(default_factory=dict)
    reporter: str = ""
    lacks_lease: bool = False
    rejected: dict[str, str] = field(default_factory=dict)
    run: str = ""
    fits: Fits = Fits()
    standby_groups: tuple[StandbyGroup, ...] = ()
    last_standby_group: int = 0
    keeps_groups: bool = False
    promotes: int = 0
    held_workers: int = 0
    is_over_budget: bool = False
    is_asked_to_stop: bool = False
    has_signalled_members: bool = False
    was_asked_to_end: bool = False

    @property
    def world_size(self) -> int:
        return sum(member.workers for member in self.members)

    @property
    def is_abridged(self) -> bool:
        """True in a large job for a follower that knows only its own entry in `members`."""
        return any(not member.id for member in self.members[:2])

    @property
    def leader_has_ranks(self) -> bool:
        """False if the leader is a spare or is left out, so that no worker depends on its node."""
        return self.index_of(self.leader.id) is not None

    def index_of(self, launcher: str) -> int | None:
        """Return a launcher's node index, or None if it has no ranks."""
        return next(
            (index for index, member in enumerate(self.members) if member.id == launcher), None
        )

    def index_of_rank(self, rank: int) -> int | None:
        """Return the index of the node that has a rank, or None."""
        ends = accumulate(member.workers for member in self.members)
        return next((index for index, end in enumerate(ends) if 0 <= rank < end), None)

    def needs(self, node: NodeState) -> bool:
        """Return True if the workers must reach a step boundary before this launcher leaves.

        That is so for every member. A leader without ranks is needed too if a change of leader
        would restart the workers, or if members are stopping, because those elect no other.
        """
        must_lead = self.has_signalled_members or not node.stays
        return self.index_of(node.id) is not None or (node.id == self.leader.id and must_lead)

    def ranks_of(self, index: int) -> range:
        """Return the global ranks of a node."""
        first = sum(member.workers for member in self.members[:index])
        return range(first, first + self.members[index].workers)


Action = Literal["continue", "start", "skip", "pause", "hold", "replace", "kill", "exit"]
_WHILE_RUNNING: dict[str, Action] = {
    "running": "continue",
    "resizing": "pause",
    "replacing": "hold",
}


def action_for(node: NodeState, job: JobState | None, started: JobState) -> Action:
    """Decide what a launcher does next.

    Args:
        node: The launcher's own state.
        job: The leader's state, or None if there is no contact.
        started: The state under which the launcher last started workers.

    Returns:
        "pause" stops the workers at a step boundary. "skip" acknowledges a round that ended before
        this launcher saw it start. "hold" announces the lost ranks to the workers, and "replace"
        takes the workers into the next round.
    """
    if node.status == "running":
        if job is None:  # the next leader may keep them
            return "continue" if node.stays or not started.leader_has_ranks else "kill"
        if (job.round, job.store) == (started.round, started.store):
            return _WHILE_RUNNING.get(job.phase, "kill")
        is_next = (job.phase, job.round, job.continues) == (
            "running",
            started.round + 1,
            started.store,
        )
        return "replace" if is_next and job.index_of(node.id) == node.index else "kill"
    if job is None:
        return "continue"
    if job.phase == "ended" or node.id in job.rejected:
        return "exit"
    if job.round > node.round and job.index_of(node.id) is not None:
        return "start" if job.phase == "running" and not node.signal else "skip"
    return "continue"
