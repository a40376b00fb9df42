"""The leader's plans for groups of hot standbys, on a virtual clock."""

import pytest
from msgspec.structs import replace

from tests.rigs.standing_by import prepare
from tests.rigs.virtual_job import VirtualJob


def test_a_killed_worker_is_followed_by_the_standbys_of_the_same_nodes():
    job = VirtualJob()
    (group,) = prepare(job).values()
    job.fail("b", -9, "SIGKILL")
    state = job.run(2)
    assert (state.round, state.promotes, state.store) == (
        1,
        group.number,
        ("a", 1000 + group.number),
    )


@pytest.mark.parametrize("lost", "abc")
def test_a_lost_node_is_followed_by_the_group_with_the_spare_in_its_place(lost):
    job = VirtualJob("abcd", has_spares=True)
    groups, index = prepare(job), job.order.index(lost)
    job.exited.add(lost)
    state = job.run(10)
    assert (state.round, job.order[index], state.promotes) == (
        1,
        "d",
        groups["abc".replace(lost, "d")].number,
    )
    assert state.store[0] == job.order[0]


@pytest.mark.parametrize(("lost", "following"), [("a", "cb"), ("b", "ac"), ("c", "ab")])
def test_without_a_spare_a_lost_node_is_followed_by_the_group_of_the_others(lost, following):
    job = VirtualJob(min_nodes=2, has_spares=True)
    groups = prepare(job)
    job.exited.add(lost)
    state = job.run(10)
    assert (state.round, job.order) == (1, list(following))
    assert (state.promotes, state.store) == (groups[following].number, groups[following].store)


def test_a_job_at_its_minimum_size_prepares_no_smaller_one():
    assert list(prepare(VirtualJob(has_spares=True))) == ["abc"]


def test_a_drain_takes_the_group_that_is_ready():
    job = VirtualJob("abcd", has_spares=True)
    for name in "abcd":
        job.set(name, prepare_s=120)
    groups = prepare(job)
    job.set("b", drain="ECC errors")
    assert job.run(3).promotes == groups["adc"].number


def test_a_large_job_prepares_the_spare_only_for_a_node_at_risk():
    job = VirtualJob("abcdefg", min_nodes=6, max_nodes=6, has_spares=True)
    assert list(prepare(job)) == ["abcdef"]
    job.set("c", risk=2)
    assert list(prepare(job)) == ["abcdef", "abgdef"]


@pytest.mark.parametrize(
    "change", [{"stage": "ended"}, {"stage": "planned"}, {"devices": ("1",)}, {"index": 0}]
)
def test_a_group_that_does_not_fit_on_one_node_is_used_on_none(change):
    job = VirtualJob()
    prepare(job)
    job.set(
        "b",
        standbys={
            number: replace(part, **change)
            for number, part in job.launchers["b"].node.standbys.items()
        },
    )
    job.fail("b", -9, "SIGKILL")
    state = job.run(2)
    assert (state.round, state.promotes) == (1, 0)


def test_no_group_is_planned_unless_all_nodes_have_room():
    job = VirtualJob()
    for name in "ab":
        job.set(name, wants_standbys=True)
    assert not job.run(3).standby_groups
