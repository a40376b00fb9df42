"""A job of several launchers on a virtual clock.

The election, the membership, the launchers' rule and the lease are the real code.
"""

import math
import random

from msgspec.structs import replace

from tests.rigs.memory_tier import MemoryTier
from unbroken.cluster.leader.beacons import Beacons
from unbroken.cluster.leader.election import Election
from unbroken.cluster.leader.job_state import JobState, Leader, NodeState, action_for
from unbroken.cluster.leader.membership import Membership
from unbroken.cluster.leader.rules import Rules
from unbroken.cluster.leader.silent_nodes import known_job, missed_leader, should_hold_lease
from unbroken.core.errors import Transient
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.restart_policy import Options
from unbroken.diagnosis.errors import kind_of
from unbroken.store.logs.register import TierRegister

CONFIG = {"unbroken version": "1", "--rdzv-id": "job"}
STOPPED = Failure(at_s=0, codes=(), rank=-1, error="", step=7)
STORAGE = "storage"


class Unreachable:
    def read(self, *_):
        raise Transient("no route to the storage")

    def beside(self, name):
        return self

    swap = clear = read


class Launcher:
    def __init__(self, world, name, rate, **fields):
        self.world, self.name, self.rate, self.offset_s = (
            world,
            name,
            rate,
            random.Random(name).uniform(-1e5, 1e5),
        )
        self.node = NodeState(
            **{"id": name, "host": f"host-{name}", "address": name, "workers": 2, "config": CONFIG}
            | fields
        )
        self.election = Election(
            name,
            Leader(id="a", host="a", job="a"),
            lambda: Leader(id=name, host=name),
            world.rules.timeouts,
        )
        self.last, self.started, self.stores, self.starts = None, JobState(), 0, 0
        self.beacons = Beacons(name, world.rules.timeouts)
        self.last_s, self.is_closed = self.now_s, False
        self.take_role()

    @property
    def now_s(self):
        return self.offset_s + self.rate * self.world.now_s

    def set(self, **fields):
        self.node = replace(self.node, **fields)

    def take_role(self):
        self.leader, self.job, self.heard_s, self.inbox = self.election.leader, None, self.now_s, {}
        has_gone = self.is_closed or (self.last and self.last.lacks_lease)
        silent_s = None if has_gone else self.now_s - self.last_s
        self.membership = self.election.is_leader and Membership(
            self.node,
            self.world.rules,
            self.world.options,
            self.now_s,
            self.last,
            silent_s=silent_s,
        )

    def tick(self):
        world, now_s = self.world, self.now_s
        self.set(beat=self.node.beat + 1)
        self.is_closed = is_closed = self.lead() if self.membership else self.follow()
        if self.job:
            self.last, self.last_s = self.job, self.heard_s
        self.obey(None if is_closed else self.known_job())
        lease = self.lease()
        try:
            if self.membership and lease:
                self.election.renew(
                    now_s, lease, has_nodes=should_hold_lease(self.job, world.rules)
                )
            elif (
                not self.membership and self.election.leader == self.leader and not self.node.signal
            ):
                self.election.watch(
                    now_s,
                    lease,
                    silent_s=now_s - self.heard_s,
                    is_closed=is_closed,
                    has_resigned=bool(self.job and self.job.lacks_lease),
                )
            if lease:
                self.beacons.look(now_s, lease, self.missed())
        except Transient:
            pass
        if self.election.leader != self.leader:
            self.take_role()

    def lease(self):
        return self.world.lease if self.world.reaches(self.name, STORAGE) else Unreachable()

    def known_job(self):
        return self.last and known_job(
            self.last,
            self.node,
            self.world.rules,
            self.now_s - self.last_s,
            self.beacons.alive(self.now_s),
            has_answered=self.job is not None,
        )

    def missed(self):
        if self.membership:
            return self.membership.missed
        last = None if self.is_closed else self.last
        return missed_leader(last, self.name, self.now_s - self.last_s, self.world.rules)

    def lead(self):
        closed = [
            name
            for name in self.inbox
            if name in self.world.exited and self.world.reaches(name, self.name)
        ]
        job = self.membership.update(
            self.now_s,
            [self.node, *self.inbox.values()],
            closed,
            may_start=not self.lease() or self.election.is_confirmed(self.now_s),
            cut_off=self.beacons.alive(self.now_s),
        )
        self.job, self.heard_s = replace(job, leader=self.leader), self.now_s
        return False

    def follow(self):
        world, other = self.world, self.world.launchers[self.leader.id]
        if not world.reaches(self.name, other.name) or other.name in world.frozen:
            return False
        other.inbox[self.name] = self.node
        if not world.reaches(other.name, self.name):
            return False
        if other.name in world.exited:
            return True
        if not other.membership and other.leader.id != self.name:
            self.election.leader = other.leader
        elif other.membership and other.job:
            self.election.leader = self.leader = other.leader
            self.job, self.heard_s = other.job, self.now_s
        return False

    def obey(self, job):
        match action_for(self.node, job, self.started):
            case "start":
                self.started, self.starts = job, self.starts + 1
                self.set(
                    status="running",
                    round=job.round,
                    index=job.index_of(self.name),
                    failure=None,
                    store_port=0,
                )
            case "skip":
                self.set(status="waiting", round=job.round, failure=None, store_port=0)
            case "pause":
                self.set(status="finished", failure=STOPPED)
            case "kill":
                self.set(status="waiting", failure=self.node.failure or STOPPED, lost=())
            case "hold":
                self.set(failure=self.node.failure or STOPPED)
            case "replace":
                self.started = job
                self.set(round=job.round, failure=None, lost=(), store_port=0)
            case _ if self.node.stays and not self.node.store_port:
                self.stores += 1
                self.set(store_port=self.stores)
            case _ if (
                job
                and job.first == self.name
                and not self.node.store_port
                and self.node.status != "running"
            ):
                self.stores += 1
                self.set(store_port=self.stores)


class VirtualJob:
    """Launchers named by letters; "a" hosts the endpoint.

    Attributes:
        frozen: Launchers that do nothing and keep their connections open.
        exited: Launchers whose host resets their connections.
        cut: Directed pairs of names between which packets are lost.
    """

    def __init__(self, names="abc", *, tick_s=0.25, options=None, rates=None, stays=False, **rules):
        self.stays = stays
        self.rules, self.options = (
            Rules(**{"min_nodes": 3, "max_nodes": 3} | rules),
            options or Options(),
        )
        self.now_s, self.tick_s, self.launchers, self.rates = 0.0, tick_s, {}, rates or {}
        self.frozen, self.exited, self.cut = set(), set(), set()
        self.lease = TierRegister(MemoryTier(), "leaders/job")
        for name in names:
            self.add(name, index=0 if name == "a" else None)
        self.run(6 * tick_s)

    def add(self, name, **fields):
        self.launchers[name] = Launcher(
            self, name, self.rates.get(name, 1), **{"stays": self.stays} | fields
        )

    def set(self, name, **fields):
        self.launchers[name].set(**fields)

    def fail(self, name, code, error):
        rank = 2 * self.launchers[name].node.index
        kind = kind_of(error.partition(": ")[2]) if code > 0 else "unknown"
        self.set(
            name,
            status="waiting",
            failure=replace(STOPPED, codes=((rank, code),), rank=rank, error=error, kind=kind),
        )

    def reaches(self, source, target):
        return (source, target) not in self.cut

    def isolate(self, names, others):
        self.cut |= {
            pair
            for name in names
            for other in others
            if other not in names
            for pair in ((name, other), (other, name))
        }

    @property
    def active(self):
        return [
            one
            for name, one in self.launchers.items()
            if name not in self.frozen and name not in self.exited
        ]

    def run(self, seconds):
        for _ in range(math.ceil(seconds / self.tick_s)):
            self.now_s += self.tick_s
            for launcher in self.active:
                launcher.tick()
        return self.state

    @property
    def state(self):
        """As the newest leader has it."""
        return max(
            (one.last for one in self.launchers.values() if one.last),
            key=lambda job: (job.leader.term, self._is_current(job)),
        )

    def _is_current(self, job):
        return job is self.launchers[job.leader.id].last

    @property
    def order(self):
        return [member.id for member in self.state.members]

    def training(self):
        """The rounds whose workers all run and reach each other and the storage."""
        running = {one.name: one.started for one in self.active if one.node.status == "running"}
        found = []
        for name, job in running.items():
            names = [member.id for member in job.members]
            is_whole = name == names[0] and all(
                other in running and running[other].store == job.store for other in names
            )
            if is_whole and all(
                self.reaches(one, other) for one in names for other in (*names, STORAGE)
            ):
                found.append(job)
        return found
