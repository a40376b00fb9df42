"""The budget of real launchers on a virtual clock. A device costs 1 per second."""

import signal

import pytest

from tests.rigs.simulated_job import simulated, ticks
from unbroken.reporting.spending import read_spending
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.usefixtures("runtime")

STOP = "--price 3600 --on-budget stop --budget"


def until_signalled(worker):
    worker.handles_signals = True
    while not worker.signals:
        yield


def stopped_nodes(job):
    return {node.name for node in job.active if node.end and node.links.launch.stop_cause}


def spent(folder):
    return read_spending(DiskTier(str(folder / "run")))


@pytest.mark.parametrize(
    ("flags", "names", "devices", "spares"),
    [
        ("--nproc-per-node 4", "a", 4, 0),
        ("--nnodes 2 --nproc-per-node 2", "ab", 4, 0),
        ("--nnodes 1:2 --nproc-per-node 2", "abc", 6, 2),
    ],
    ids=["one node", "two nodes", "a spare"],
)
def test_all_nodes_stop_when_the_budget_is_spent(tmp_path, flags, names, devices, spares):
    with simulated(tmp_path, until_signalled, f"{flags} {STOP} 240", names) as job:
        job.run(240 / devices - 2)
        assert not any(worker.signals for worker in job.workers)
        job.run(10)
        assert stopped_nodes(job) == set(names)
    assert [worker.signals for worker in job.workers] == [[signal.SIGTERM]] * 4
    assert spent(tmp_path).amount == pytest.approx(240, abs=3 * devices)
    assert spent(tmp_path).spare_hours * 3600 == pytest.approx(240 * spares / devices, abs=5)


def test_restarts_and_the_loss_of_the_leader_do_not_renew_the_budget(tmp_path):
    flags = f"--nnodes 2:2 --nproc-per-node 1 {STOP} 240"
    with simulated(tmp_path, until_signalled, flags, "abc") as job:
        job.run(20)
        job.workers[0].kill()
        job.run(20)
        job.exited.add("a")
        job.run(50)  # 3 devices for 40 s, and then 2 for 60 s
        assert not stopped_nodes(job)
        job.run(25)
        assert stopped_nodes(job) == {"b", "c"}


def test_a_job_that_waits_for_an_outage_stops_too(tmp_path):
    def script(worker):
        yield
        raise ConnectionError("Connection refused")

    with simulated(tmp_path, script, f"--nproc-per-node 1 {STOP} 100") as job:
        job.run(103)
        assert stopped_nodes(job) == {"a"}


def test_by_default_the_job_is_told_once_and_trains_on(tmp_path):
    flags = "--nproc-per-node 2 --price 3600 --budget 10"
    with simulated(tmp_path, lambda worker: ticks(200), flags) as job:
        assert job.finish().exit_code == 0 and not stopped_nodes(job)
        assert sum("budget" in line for line in job.launchers["a"].said) == 1


def test_a_job_without_a_budget_is_left_alone(tmp_path):
    with simulated(tmp_path, lambda worker: ticks(40), "--nnodes 1:2 --price 2", "abc") as job:
        assert job.finish().held_workers == 0
        assert [node.budget for node in job.active] == [None] * 3
    assert not (tmp_path / "run").exists()
