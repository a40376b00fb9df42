"""The real coordinator and leader with simulated nodes, as in `make bench NAME=nodes`.

Only bytes are checked.
"""

import pytest

from bench.scale.nodes import agents, launchers

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_the_coordinator_sends_each_of_300_nodes_a_few_kilobytes():
    costs = agents.measure(300)
    assert all(
        costs[event]["sent_mb"] < 300 * 0.01
        for event in ("start-up", "retry vote", "lost node", "checkpoint", "lost rack")
    ), costs


def test_the_leader_sends_each_of_600_nodes_less_than_the_list_of_members():
    costs = launchers.measure(600)
    assert all(
        costs[event]["sent_mb"] < 600 * 0.02
        for event in ("start-up", "lost node", "lost rack", "lost leader")
    ), costs
