"""The leader prepares a drain, a shrink or a growth while the job trains, on a virtual clock."""

import pytest

from tests.rigs.standing_by import answer_groups
from tests.rigs.virtual_job import VirtualJob
from unbroken.core.protocol.pace import Pace

LIMIT_S = 120


def started(names, **rules):
    job = VirtualJob(names, has_spares=True, **rules)
    job.run(35)
    for name in names:
        job.set(name, prepare_s=LIMIT_S)
    job.run(1)
    return job


def nodes_of(job):
    return [[one.id for one in group.members_in(job.state)] for group in job.state.standby_groups]


def test_a_healthy_job_without_a_plan_has_no_standbys():
    assert not started("abcd").run(60).standby_groups


@pytest.mark.parametrize(
    ("names", "drained", "following"),
    [
        ("abcd", "b", "adc"),
        ("abcd", "a", "dbc"),
        ("abcde", "ac", "dbe"),
        ("abc", "a", "cb"),
        ("abcd", "ab", "dc"),
        ("ab", "", "abd"),
    ],
)
def test_the_job_trains_until_the_standbys_of_its_next_nodes_are_ready(names, drained, following):
    job = started(names, min_nodes=2)
    for name in drained:
        job.set(name, drain="ECC errors")
    if not drained:
        job.add("d", prepare_s=LIMIT_S)
    state = answer_groups(job, "started", seconds=60)
    assert (state.phase, state.round, nodes_of(job)) == ("running", 0, [list(following)])
    (group,) = state.standby_groups
    state = answer_groups(job, "waiting", seconds=3)
    assert (job.order, state.promotes, state.failure) == (list(following), group.number, None)
    assert state.store == group.store and "without waiting" not in state.reason


def test_another_spare_prepares_if_the_first_is_lost():
    job = started("abcde")
    job.set("d", risk=1)
    job.set("b", drain="ECC errors")
    answer_groups(job, "started")
    assert nodes_of(job) == [list("aec")]
    job.exited.add("e")
    assert (answer_groups(job, "started").round, nodes_of(job)) == (0, [list("adc")])


def test_a_cancelled_plan_ends_its_group_and_does_not_count_against_the_next():
    job = started("abcd")
    job.set("b", drain="ECC errors")
    assert answer_groups(job, "started", seconds=100).standby_groups
    job.set("b", drain="")
    assert not job.run(1).standby_groups
    job.set("b", drain="too hot")
    assert answer_groups(job, "started", seconds=LIMIT_S - 5).round == 0
    state = answer_groups(job, "started", seconds=8)
    assert (job.order, bool(state.promotes)) == (list("adc"), True)
    assert "without waiting" in state.reason


@pytest.mark.parametrize("name", "abd")
def test_a_node_that_wants_no_preparation_makes_the_move_immediate(name):
    job = started("abcd")
    job.set(name, prepare_s=None)
    job.set("b", drain="ECC errors")
    assert (job.run(3).last_standby_group, job.order) == (0, list("adc"))


def test_the_job_moves_at_once_if_a_node_cannot_have_standbys():
    job = started("abcd")
    job.set("b", drain="ECC errors")
    answer_groups(job, "started")
    state = answer_groups(job, "started", seconds=3, c="ended")
    assert (job.order, state.promotes, state.failure) == (list("adc"), 0, None)


def test_the_standbys_take_over_if_the_drained_node_dies_first():
    job = started("abcd")
    job.set("b", drain="ECC errors")
    (group,) = answer_groups(job, "started").standby_groups
    job.exited.add("b")
    assert (job.run(10).promotes, job.order) == (group.number, list("adc"))


def test_a_short_silence_keeps_the_group():
    job = started("abcd")
    job.set("b", drain="ECC errors")
    groups = answer_groups(job, "started").standby_groups
    job.frozen.add("c")
    job.run(20)
    job.frozen.clear()
    assert answer_groups(job, "started").standby_groups == groups


def test_a_signal_does_not_wait_for_the_standbys():
    job = started("abcd")
    job.set("b", drain="ECC errors")
    answer_groups(job, "started")
    job.set("b", signal=15, is_leaving=True)
    assert job.run(3).promotes and job.order == list("adc")


@pytest.mark.parametrize(
    ("notice_s", "write_s", "switch_s"),
    [(30, 3, 15), (120, 3, 105), (900, 3, LIMIT_S), (120, 40, 31), (30, 40, 0), (120, 0, 61)],
)
def test_a_notice_leaves_twice_the_time_for_a_step_and_a_commit(notice_s, write_s, switch_s):
    job = started("abcd")
    for name in "abc":
        job.set(name, paces=(Pace(10, 0.5, step_s=2, write_s=write_s),) * 2)
    job.set("b", drain="preemption notice", notice_s=notice_s)
    began_s = job.now_s
    while not answer_groups(job, "started", seconds=1).round:
        pass
    assert switch_s <= job.now_s - began_s <= switch_s + 3


def test_a_notice_counts_from_its_arrival_although_the_spare_comes_later():
    job = started("abc")
    job.set("b", drain="preemption notice", notice_s=120, paces=(Pace(10, 0.5, 1, 0, None, 2, 3),))
    job.run(100)
    job.add("d", prepare_s=LIMIT_S)
    assert answer_groups(job, "started", seconds=3).round == 0
    assert answer_groups(job, "started", seconds=6).round == 1


def test_a_notice_does_not_wait_if_the_time_of_a_step_is_unknown():
    job = started("abcd")
    job.set("b", drain="preemption notice", notice_s=120)
    assert job.run(3).round == 1
