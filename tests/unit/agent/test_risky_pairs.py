"""Peer copies follow the nodes' risks."""

import random

import pytest

from unbroken.agent.peer_copy import divert, pair_up
from unbroken.agent.peer_messages import CopyPart
from unbroken.core.protocol.messages import SnapshotPart


def parts_in(domains):
    """Each node has two ranks."""
    return tuple(
        SnapshotPart(ranks=(2 * node, 2 * node + 1), domain=f"{domain:>05}")
        for node, domain in enumerate(domains)
    )


def paired(domains, levels):
    return pair_up(parts_in(domains), {2 * node: level for node, level in levels.items()})


@pytest.mark.parametrize(
    ("domains", "risky"),
    [
        ("abcd", [0, 2]),
        ("aabb", [0, 2]),
        ("aaaa", [1, 3]),
        ("abcde", [0, 2]),
        (range(12_500), random.Random(0).sample(range(12_500), 2000)),
        ([node // 250 for node in range(1000)], [*range(200), *range(500, 700)]),
    ],
)
def test_the_copy_of_a_risky_node_lies_on_a_safe_one(domains, risky):
    levels = dict.fromkeys(risky, 2)
    assert any(a in levels and b in levels for a, b in paired(domains, {}).items())
    assert not any(a in levels and b in levels for a, b in paired(domains, levels).items())


def test_the_riskiest_nodes_get_the_safest_holders_if_few_are_safe():
    pairs = paired("abcd", {0: 4, 1: 1, 2: 4})
    assert {pairs[1], pairs[3]} == {0, 2}


def test_no_risk_costs_a_node_its_copy_or_the_other_domain():
    chance = random.Random(0)
    for _ in range(2000):
        domains = chance.choices("abcd"[: chance.randint(1, 4)], k=chance.randint(2, 9))
        pairs = paired(domains, {node: chance.randint(0, 3) for node in range(len(domains))})
        assert sorted(pairs) == sorted(pairs.values()) == list(range(len(domains)))
        assert all(holder != source for holder, source in pairs.items())
        apart, apart_before = (
            {source for holder, source in one.items() if domains[holder] != domains[source]}
            for one in (pairs, paired(domains, {}))
        )
        assert apart >= apart_before


def test_copies_move_only_where_two_risky_nodes_meet():
    before = paired(range(1000), {})
    assert paired(range(1000), {3: 4, 4: 1, 700: 2}) == before
    after = paired(range(1000), {3: 4, 503: 2})
    assert sum(after[node] != before[node] for node in before) == 4
    assert paired(range(1000), {3: 2, 503: 1}) == after


def test_a_diverted_copy_goes_to_the_safest_node():
    parts, risks = parts_in("abcdef"), {0: 2, 6: 2, 10: 1}
    pairs = pair_up(parts, risks)
    orders = [(node, CopyPart(None, parts, source, 1.0)) for node, source in pairs.items()]
    holder_of = {order.source: node for node, order in divert(orders, {8}, risks) if order.total}
    assert pairs[4] == 0 and holder_of == {source: node for node, source in pairs.items()} | {0: 1}
