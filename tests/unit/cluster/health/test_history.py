"""Faults enter a node's history, and the history chooses among nodes."""

import contextlib

import pytest

from tests.rigs.monitors import MonitoredJob, SkippingClock, placement
from tests.rigs.standing_by import prepare
from tests.rigs.virtual_job import VirtualJob
from unbroken.agent.directory import Directory
from unbroken.cluster.health.drainer import Drainer
from unbroken.cluster.health.reviewer import LOST
from unbroken.core.ports import unix_time
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.restarts.failures import NODE_LOST, Failure
from unbroken.health.drains import read_drains
from unbroken.health.files import NODES
from unbroken.health.network.routes import Routes
from unbroken.health.options import HealthOptions
from unbroken.health.verdicts import daily_risks, update_verdict

DAY_S = 86400


def loss_of(rank):
    return Failure(at_s=1, codes=(), rank=rank, error=NODE_LOST, index=rank, node=f"n{rank}")


def publish_histories(job, run, **days_since_repair):
    """Store a repair of each named node, and let its launcher tell the leader what follows."""
    clock = SkippingClock()
    (run / NODES).mkdir(parents=True)
    (run / "run.json").touch()
    for name, days in days_since_repair.items():
        repaired_s = unix_time(clock) - days * DAY_S
        update_verdict(run / NODES, name, repaired_s - 600, [LOST])
        update_verdict(run / NODES, name, repaired_s, [])
        published = []
        Drainer(HealthOptions(), published.append, clock).tick(placement(run, -1, 3, node=name))
        for standing in published:
            job.set(name, **standing._asdict())


@pytest.mark.parametrize(
    ("days", "chosen"), [({"d": 3}, "e"), ({"d": 3, "e": 2, "f": 20}, "f"), ({"d": 40}, "d")]
)
def test_the_spare_with_the_oldest_repair_takes_over(tmp_path, days, chosen):
    job = VirtualJob("abcdef", has_spares=True)
    publish_histories(job, tmp_path, **days)
    job.run(1)
    job.exited.add("b")
    job.run(10)
    assert job.order == ["a", chosen, "c"]


def test_standbys_cover_the_members_that_were_repaired_last_and_none_is_drained(tmp_path):
    job = VirtualJob("abcdefghi", min_nodes=7, max_nodes=7, has_spares=True)
    members = job.order
    publish_histories(job, tmp_path, a=40, b=20, c=20, d=20, e=20, f=3, g=0, h=3)
    groups = prepare(job).values()
    replaced = [(group.spare, members[index]) for group in groups for index in group.changed]
    assert replaced == [("i", "g"), ("i", "f"), ("i", "b"), ("i", "c")]
    assert job.run(60).round == 0 and job.order == members


def test_a_lost_node_that_returns_has_a_risk_for_weeks_and_is_not_drained(tmp_path):
    with contextlib.closing(MonitoredJob(tmp_path, migrate=True)) as job:
        job.sample()
        job.sample(loss_of(2), without=2)
        job.start(2)
        assert job.sample() == {"n2": "probation"}
        job.clock.skipped_s += 10 * DAY_S
        assert job.sample() == {} and not read_drains(job.run)
        risks = daily_risks(job.run, unix_time(job.clock))
        assert risks == {"n0": 0.0028, "n1": 0.0028, "n2": 0.008}


@pytest.mark.parametrize("lost", [0, 2])
def test_a_node_gets_its_fault_although_the_job_shrinks_at_once(tmp_path, lost):
    with contextlib.closing(MonitoredJob(tmp_path)) as job:
        job.sample()
        job.monitors.pop(lost).close()
        for index, old in enumerate(sorted(job.monitors)):
            job.places[old] = placement(job.run, index, 2, node=f"n{old}")
        job.sample(loss_of(lost))
        assert daily_risks(job.run, unix_time(job.clock))[f"n{lost}"] == 1


def test_node_0_gets_its_fault_and_its_repair(tmp_path):
    with contextlib.closing(MonitoredJob(tmp_path)) as job:
        job.sample()
        job.sample(loss_of(0), without=0)
        job.start(0)
        assert job.sample() == {"n0": "probation"}


def test_only_the_coordinator_learns_the_risks_and_it_pairs_the_copies_by_them(tmp_path):
    with contextlib.closing(MonitoredJob(tmp_path)) as job:
        job.sample()
        job.sample(loss_of(2), without=2)
        job.start(2)
        job.sample()
        job.clock.skipped_s += 10 * DAY_S
        job.sample()
        routes = [Routes.load(str(job.run), "main", rank) for rank in range(3)]
    assert [one.risks for one in routes] == [{2: 1}, {}, {}]
    parts = [SnapshotPart(ranks=(rank,), domain=str(rank)) for rank in range(4)]
    orders = Directory(parts).copy_orders(None, "0123", 1.0, (), routes[0].risks | {0: 1})
    assert {agent for agent, order in orders if order.source in (0, 2)} == {"1", "3"}
