"""Spares, shrinking, growing and the loss of the leading launcher, with real launchers."""

import contextlib
import signal

import pytest

from tests.e2e.cluster.test_nodes import assert_exact, fault, halted, job, starts, whole  # noqa: F401
from tests.rigs.journals import journal
from tests.rigs.nodes import signal_all

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def start_in_order(cluster, count, size, *flags, envs=None):
    """Start launchers so that the first ones get the ranks.

    Returns the members by index, then the spares.
    """
    members = int(size.split(":")[1])

    def start(index):
        return cluster.start(index, *flags, nodes=size, env=envs and envs[index])

    nodes = [start(index) for index in range(members)]
    cluster.until(lambda: all(": ranks " in node.stderr for node in nodes), "the first round")
    spares = [start(index) for index in range(members, count)]
    cluster.until(lambda: all("waits as a spare" in node.stderr for node in spares), "spares")
    return sorted(nodes, key=lambda node: node.stderr.partition(": ranks ")[2][0]) + spares


def leased(cluster, tmp_path, count):
    worker = halted(cluster, tmp_path, count)
    cluster.until(lambda: list(tmp_path.glob("run/leaders/*/0*")), "the leader's lease")
    return worker


def test_I13_a_spare_replaces_the_leader_and_the_job_shrinks_and_grows(tmp_path, whole):  # noqa: F811
    faults = [fault("stop", 0, 5, 0), fault("stop", 0, 10, 1), fault("stop", 0, 15, 2)]
    with job(tmp_path, *faults, workers=1) as cluster:
        nodes = start_in_order(cluster, 4, "2:3")
        leased(cluster, tmp_path, 1)
        nodes[0].kill()
        halted(cluster, tmp_path, 2)
        assert "node 0 of 3" in nodes[3].stderr
        nodes[3].kill()
        worker = halted(cluster, tmp_path, 3)
        back = cluster.start(0, nodes="2:3")  # binds the endpoint, and must find the present leader
        cluster.until(
            lambda: all("the job grows from 2 to 3" in node.stderr for node in nodes[1:3]),
            "a planned stop",
        )
        worker.resume()
        assert [node.wait() for node in (nodes[1], nodes[2], back)] == [0, 0, 0]
    assert [size for _, size in starts(tmp_path)] == [3, 3, 2, 3]
    steps = [record["step"] for record in journal(tmp_path / "run") if "units" in record]
    assert all(steps.count(step) == 1 for step in range(15, 25)), "growing repeats no step"
    assert not list(tmp_path.glob("run/leaders/*/0*"))
    assert_exact(tmp_path, whole)


@contextlib.contextmanager
def frozen(nodes):
    processes = nodes[0].freeze()
    yield
    signal_all(processes, signal.SIGCONT)


def cut_off_the_leader(tmp_path, whole, outage, envs=None):  # noqa: F811
    """A spare must replace the leader during `outage(nodes)`.

    The old leader then becomes a spare, and the run ends exactly.
    """
    faults = fault("stop", 1, 5, 0), fault("stop", 0, 12, 1)
    with job(tmp_path, *faults, workers=1, env={"UNBROKEN_NODE_TIMEOUT_S": "18"}) as cluster:
        nodes = start_in_order(cluster, 3, "2:2", envs=envs)
        worker = leased(cluster, tmp_path, 1)
        with outage(nodes):
            worker.resume()
            worker = halted(cluster, tmp_path, 2)
        cluster.until(lambda: "waits as a spare" in nodes[0].stderr, "the old leader follows")
        worker.resume()
        assert [node.wait() for node in nodes] == [0, 0, 0]
    assert len(starts(tmp_path)) == 2
    assert_exact(tmp_path, whole)


def test_I16_a_frozen_leader_is_replaced_and_wakes_as_a_spare(tmp_path, whole):  # noqa: F811
    cut_off_the_leader(tmp_path, whole, frozen)


@pytest.mark.parametrize("index", [0, 1])
def test_a_preempted_node_hands_over_without_losing_a_step(tmp_path, whole, index):  # noqa: F811
    with job(tmp_path, fault("stop", 0, 5, 0), workers=1) as cluster:
        nodes = start_in_order(cluster, 3, "2:2")
        worker = leased(cluster, tmp_path, 1)
        nodes[index].process.send_signal(signal.SIGTERM)
        cluster.until(lambda: "leaves the job" in nodes[1 - index].stderr, "a planned stop")
        worker.resume()
        assert [node.wait() for node in nodes] == [143 * (number == index) for number in range(3)]
    assert [record["step"] for record in journal(tmp_path / "run") if "units" in record] == list(
        range(1, 25)
    )
    assert_exact(tmp_path, whole)
