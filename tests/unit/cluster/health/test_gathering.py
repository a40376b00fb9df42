"""In a large job, reports reach node 0 through the first node of each group."""

import pytest

from tests.rigs.monitors import MonitoredJob, SkippingClock, placement
from unbroken.cluster.health import drainer, reviewer
from unbroken.core.restarts.failures import NODE_LOST, Failure
from unbroken.health import drains
from unbroken.health.job import gathering, reports
from unbroken.health.job.gathering import Gatherer
from unbroken.health.job.reports import NodeReport, read_health, write_report
from unbroken.health.options import HealthOptions


def test_node_0_reads_one_file_per_group_unless_its_first_node_is_silent(tmp_path, monkeypatch):
    for index in range(200):
        write_report(tmp_path, NodeReport(f"n{index}", index))
    for first in (64, 128):
        Gatherer(tmp_path, first, 200).relay(0, is_due=True)
    singly, read = [], reports.read_json
    monkeypatch.setattr(
        reports, "read_json", lambda path, *args: singly.append(path.stem) or read(path, *args)
    )
    assert [
        report.index for report in Gatherer(tmp_path, 0, 200).others(0, newest_of=[70])
    ] == list(range(1, 200))
    assert singly == [f"node-{index}" for index in (*range(1, 64), 70, *range(192, 200))]


def test_news_passes_through_the_first_node_of_its_group(tmp_path):
    first, relay, other = (Gatherer(tmp_path, index, 100) for index in (0, 64, 65))
    write_report(tmp_path, NodeReport("n65", 65))
    other.announce()
    assert not first.take_news()
    relay.relay(0, is_due=False)
    assert first.take_news() and [report.node for report in first.others(0)] == ["n65"]
    relay.relay(0, is_due=False)
    assert not first.take_news()


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Node 2 is in a group of its own."""
    monkeypatch.setattr(gathering, "GROUP_NODES", 2)
    started = MonitoredJob(tmp_path)
    yield started
    started.close()


def test_a_relayed_node_stores_its_first_verdict_and_is_judged_like_any_other(job, monkeypatch):
    stored, update = [], reviewer.update_verdict
    monkeypatch.setattr(
        reviewer,
        "update_verdict",
        lambda root, node, *args: stored.append(node) or update(root, node, *args),
    )
    assert job.sample() == {} and stored == ["n0", "n1"]
    assert (
        len(read_health(str(job.run), "main", 0).nodes) == 3
        and (job.run / "health/nodes/n2/verdict.json").exists()
    )
    lost = Failure(at_s=0, codes=((2, -9),), rank=2, error=NODE_LOST)
    assert job.sample(lost, without=2) == job.sample(without=2) == {"n2": "failing"}


def test_the_launchers_of_a_large_job_look_for_drain_requests_less_often(tmp_path):
    (tmp_path / "run.json").touch()
    clock, published = SkippingClock(), []
    one, place = (
        drainer.Drainer(HealthOptions(), published.append, clock),
        placement(tmp_path, 1, 12_000),
    )
    one.tick(place)
    drains.write(tmp_path, drains.Drain("host1", "repair", "user", 0))
    one.tick(place)
    assert not published
    clock.skipped_s = 12
    one.tick(place)
    assert published[0].drain == "repair"
