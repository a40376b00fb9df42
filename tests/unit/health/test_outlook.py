"""Node risk and the batch rule."""

import pytest

from unbroken.core.order.scaling import BatchScaling
from unbroken.health.drains import Drain, Launcher, read_roster, write
from unbroken.health.job.outlook import outlook
from unbroken.health.job.reports import JobHealth
from unbroken.health.verdicts import NodeVerdict


def predict(state, spare, min_nodes):
    health = JobHealth(0, nodes=[NodeVerdict("n1", state)], ranks={"n0": (0, 1)})
    roster = [
        *(Launcher(f"n{n}", n, min_nodes) for n in range(4)),
        Launcher("n4", None, min_nodes, spare),
    ]
    return outlook(health, roster, BatchScaling(rule="linear", world_size=8, units=8, unit_size=4))


@pytest.mark.parametrize(
    ("spare", "min_nodes", "world_size", "lr_factor", "text"),
    [
        ("healthy", 4, 8, 1, "without n1: a spare takes over"),
        ("failing", 3, 6, 0.75, "shrinks to 3 of 4 nodes; global batch 24 instead of 32"),
        ("failing", 4, None, 1, "training waits"),
    ],
)
def test_a_risk_predicts_the_size_and_the_batch(spare, min_nodes, world_size, lr_factor, text):
    found = predict("suspect", spare, min_nodes)
    assert (found.nodes, found.world_size, found.lr_factor) == (
        ["n1"],
        world_size,
        lr_factor,
    ) and text in found.text
    assert predict("probation", spare, min_nodes) is None


def test_a_node_whose_index_is_taken_is_no_longer_counted_as_training(tmp_path):
    entries = [
        ("lost", 0, 1),
        ("drained", 1, 1),
        ("a", 0, 2),
        ("b", 1, 2),
        ("spare", None, 1),
        ("spare2", None, 2),
    ]
    for node, index, time_s in entries:
        write(tmp_path, Launcher(node, index, 2, time_s=time_s))
    write(tmp_path, Drain("drained", "fan", "user", 1))
    roster = read_roster(tmp_path, 3)
    assert [(one.node, one.index) for one in roster] == [
        ("a", 0),
        ("b", 1),
        ("drained", None),
        ("spare", None),
        ("spare2", None),
    ]
    assert (
        outlook(
            JobHealth(0, nodes=[NodeVerdict("lost", "failing")], ranks={"a": (0,)}), roster, None
        )
        is None
    )
