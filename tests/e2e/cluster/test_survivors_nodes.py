"""`--survivors stay` on several nodes: only the lost ranks start again, and the bits are
the same.
"""

import re

import pytest

from tests.rigs.launch import fault
from tests.rigs.nodes import start_in_order
from tests.rigs.torture_nodes import (
    assert_exact,
    torture_cluster,
    wait_for_halt,
    wait_for_lease,
    whole,  # noqa: F401
)

pytestmark = [pytest.mark.timeout(600), pytest.mark.long]


def restarts(node):
    """Who started again, as this node's launcher reports it."""
    return re.findall(r"(workers|rank [\d, ]+) started again", node.stderr)


@pytest.mark.real
def test_I13_survivors_stay_when_a_worker_dies_and_then_the_node_of_rank_0(tmp_path, whole):  # noqa: F811
    with torture_cluster(
        tmp_path, fault("kill", 2, 5, 0), fault("stop", 0, 12, 1), workers=2, loopback=True
    ) as cluster:
        nodes = start_in_order(cluster, 3, "2:2", "--survivors", "stay")
        wait_for_lease(cluster, tmp_path, 2)
        nodes[0].kill()
        assert [node.wait() for node in nodes[1:]] == [0, 0]
    assert restarts(nodes[1]) == ["rank 2", "rank 0, 1"]
    assert_exact(tmp_path, whole)


def test_I13_survivors_leave_a_collective_with_a_silent_node_and_wait_for_its_replacement(
    tmp_path,
    whole,  # noqa: F811
):
    with torture_cluster(
        tmp_path,
        fault("stop", 2, 7, 0),
        workers=1,
        env={"UNBROKEN_NODE_TIMEOUT_S": "12"},
        backend="static",
    ) as cluster:
        nodes = [cluster.start(index, "--survivors", "stay", nodes=3) for index in range(3)]
        wait_for_halt(cluster, tmp_path, 1)
        nodes[2].freeze()
        cluster.until(lambda: "the loss of its node" in nodes[1].stderr, "the node is lost")
        nodes[2] = cluster.start(2, "--survivors", "stay", nodes=3)
        assert [node.wait() for node in nodes] == [0, 0, 0]
    assert restarts(nodes[0]) == restarts(nodes[1]) == ["rank 2"]
    assert_exact(tmp_path, whole)
