"""Spares, shrinking, growing and the loss of the leading launcher, with real launchers."""

import signal

import pytest

from tests.rigs.journals import journal
from tests.rigs.launch import fault
from tests.rigs.nodes import frozen, start_in_order
from tests.rigs.torture_nodes import (
    assert_exact,
    cut_off_the_leader,
    start_sources,
    torture_cluster,
    wait_for_halt,
    wait_for_lease,
    whole,  # noqa: F401
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_I13_a_spare_replaces_the_leader_and_the_job_shrinks_and_grows(tmp_path, whole):  # noqa: F811
    faults = [fault("stop", 0, 5, 0), fault("stop", 0, 10, 1), fault("stop", 0, 15, 2)]
    with torture_cluster(tmp_path, *faults, workers=1) as cluster:
        nodes = start_in_order(cluster, 4, "2:3")
        wait_for_lease(cluster, tmp_path, 1)
        nodes[0].kill()
        wait_for_halt(cluster, tmp_path, 2)
        assert "node 0 of 3" in nodes[3].stderr
        nodes[3].kill()
        worker = wait_for_halt(cluster, tmp_path, 3)
        back = cluster.start(0, nodes="2:3")  # binds the endpoint, and must find the present leader
        cluster.until(
            lambda: all("the job grows from 2 to 3" in node.stderr for node in nodes[1:3]),
            "a planned stop",
        )
        worker.resume()
        assert [node.wait() for node in (nodes[1], nodes[2], back)] == [0, 0, 0]
    assert [size for _, size in start_sources(tmp_path)] == [3, 3, 2, 3]
    steps = [record["step"] for record in journal(tmp_path / "run") if "units" in record]
    assert all(steps.count(step) == 1 for step in range(15, 25)), "growing repeats no step"
    assert not list(tmp_path.glob("run/.leaders/*/0*"))
    assert_exact(tmp_path, whole)


def test_I16_a_frozen_leader_is_replaced_and_wakes_as_a_spare(tmp_path, whole):  # noqa: F811
    cut_off_the_leader(tmp_path, whole, frozen)


@pytest.mark.parametrize("index", [0, 1])
def test_a_preempted_node_hands_over_without_losing_a_step(tmp_path, whole, index):  # noqa: F811
    with torture_cluster(tmp_path, fault("stop", 0, 5, 0), workers=1) as cluster:
        nodes = start_in_order(cluster, 3, "2:2")
        worker = wait_for_lease(cluster, tmp_path, 1)
        nodes[index].process.send_signal(signal.SIGTERM)
        cluster.until(lambda: "leaves the job" in nodes[1 - index].stderr, "a planned stop")
        worker.resume()
        assert [node.wait() for node in nodes] == [143 * (number == index) for number in range(3)]
    assert [record["step"] for record in journal(tmp_path / "run") if "units" in record] == list(
        range(1, 25)
    )
    assert_exact(tmp_path, whole)
