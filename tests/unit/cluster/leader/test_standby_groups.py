"""The leader's plans for groups of hot standbys, on a virtual clock."""

import pytest
from msgspec.structs import replace

from tests.rigs.virtual_job import VirtualJob
from unbroken.cluster.leader.job_state import StandbyPart


def prepare(job):
    """Let every node start the standbys that the leader plans."""
    for _ in range(8):
        state = job.run(1)
        for launcher in job.active:
            indexes = {
                group.number: group.index_of(launcher.name, state) for group in state.standby_groups
            }
            parts = {
                n: StandbyPart(index=index, store_port=1000 + n, stage="waiting")
                for n, index in indexes.items()
                if index is not None
            }
            launcher.set(standbys=parts, wants_standbys=True)
    return {(group.spare, group.replaced): group for group in job.run(1).standby_groups}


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
    assert (state.round, job.order[index], state.promotes) == (1, "d", groups["d", index].number)
    assert state.store[0] == job.order[0]


def test_a_large_job_prepares_the_spare_only_for_a_node_at_risk():
    job = VirtualJob("abcdefg", min_nodes=6, max_nodes=6, has_spares=True)
    assert list(prepare(job)) == [("", -1)]
    job.set("c", risk=2)
    assert list(prepare(job)) == [("", -1), ("g", 2)]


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
