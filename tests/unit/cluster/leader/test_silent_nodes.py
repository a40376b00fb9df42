"""How long a job waits for a silent node, and who leads meanwhile, on a virtual clock (I31)."""

import random

import pytest

from tests.rigs.virtual_job import STORAGE, VirtualJob
from unbroken.core.host.hosts import NODE_TIMEOUT_S, Timeouts
from unbroken.core.restarts.silence import Transport, patience_s

START_S = 100


def training(names="abc", start_s=START_S, **rules):
    job = VirtualJob(names, tick_s=0.5, **rules)
    for name in job.order:
        job.set(name, start_s=start_s)
    job.run(5)
    return job


def is_untouched(job):
    members = [job.launchers[name] for name in job.order]
    return all((one.starts, one.node.status) == (1, "running") for one in members)


def leaders(job):
    """Those that could start workers."""
    return [
        one.name for one in job.active if one.membership and one.election.is_confirmed(one.now_s)
    ]


@pytest.mark.parametrize(
    ("transport_s", "restart_s", "expected_s"),
    [(600, None, 600), (600, 100, 100), (45, 100, 45), (600, 0, 30), (0, None, 30)],
)
def test_waiting_ends_with_the_transport_or_when_a_restart_is_cheaper(
    transport_s, restart_s, expected_s
):
    assert patience_s(30, transport_s, restart_s) == expected_s


@pytest.mark.parametrize("seed", range(6))
def test_I31_cuts_end_no_worker_of_a_job_that_has_no_other_way(seed):
    dice, job = random.Random(seed), training()
    for _ in range(4):
        side = set(dice.sample("abc", dice.randint(1, 2)))
        job.isolate(side, [*"abc", *[STORAGE] * dice.randrange(2)])
        for _ in range(dice.randint(2, 120)):
            job.run(1)
            assert len(leaders(job)) <= 1
        job.cut.clear()
        state = job.run(dice.choice([8, 20]))
        assert is_untouched(job) and (state.silence, state.failure) == (None, None)
        assert len(leaders(job)) == 1


@pytest.mark.parametrize("victim", "ab")
def test_both_sides_name_the_link_and_its_downtime(victim):
    job = training("ab", min_nodes=2, max_nodes=2)
    job.isolate({victim}, "ab")
    job.run(47)
    for name, other in ("ab", "ba"):
        waiting = job.launchers[name].known_job().silence.waiting
        assert (waiting.subject, waiting.lasted_s) == ("the network", 45)
        assert waiting.error == f"the link between host-{name} and host-{other} is down"


@pytest.mark.parametrize("victim", "ab")
def test_a_lasting_cut_reaches_a_spare_when_waiting_has_cost_a_restart(victim):
    job = training("abcd", has_spares=True)
    job.isolate({victim}, "abcd")
    job.run(START_S - 5)
    assert is_untouched(job)
    state = job.run(12)
    assert (state.round, "".join(job.order)) == (1, "abc".replace(victim, "d"))
    assert state.failure.is_cut_off and f"host-{victim} was down" in state.failure.summary
    assert len(job.training()) == 1


@pytest.mark.parametrize("start_s", range(26, 50, 2))
def test_a_leader_that_has_given_way_is_not_taken_for_dead(start_s):
    job = training("abcd", has_spares=True, start_s=start_s)
    job.isolate({"a"}, "abcd")
    state = job.run(70)
    assert "".join(job.order) == "dbc" and state.failure.is_cut_off


@pytest.mark.parametrize("victim", "ab")
def test_a_dead_node_is_replaced_after_the_node_timeout_however_slow_the_start(victim):
    job = training("abcd", has_spares=True)
    job.frozen = {victim}
    state = job.run(NODE_TIMEOUT_S + 4)
    assert (state.round, "".join(job.order)) == (1, "abc".replace(victim, "d"))
    assert state.failure.is_node_lost and not state.failure.is_cut_off


def test_a_leader_without_the_storage_does_not_delay_the_replacement_of_a_dead_node():
    job = training("abcde", has_spares=True)
    job.isolate({"a"}, [STORAGE])
    job.run(20)
    job.frozen = {"b"}
    state = job.run(NODE_TIMEOUT_S + 10)
    assert state.round == 1 and "b" not in job.order and state.leader.id != "a"


def test_a_node_that_dies_behind_a_cut_is_not_awaited():
    job = training("abcd", has_spares=True)
    job.isolate({"b"}, "abcd")
    job.run(40)
    job.frozen = {"b"}
    assert job.run(Timeouts().lease_s + 2).round == 1


def test_a_spare_that_arrives_ends_the_wait_for_a_dead_node():
    job = training(has_spares=True)
    job.frozen = {"b"}
    assert job.run(200).phase == "running"
    job.add("d")
    assert job.run(3).round == 1 and job.order == ["a", "d", "c"]


def test_a_job_shrinks_later_than_it_would_move():
    job = training(min_nodes=2, has_spares=True)
    job.isolate({"c"}, "abc")
    assert job.run(3 * START_S - 5).round == 0
    assert job.run(10).round == 1 and job.order == ["a", "b"]


def test_the_wait_ends_with_the_timeout_of_the_process_group():
    job = training()
    for name in "abc":
        job.set(name, transport=Transport(timeout_s=60))
    job.isolate({"b"}, "abc")
    job.run(58)
    assert is_untouched(job)
    job.run(4)
    assert not any(one.node.status == "running" for one in job.active)


def test_a_successor_keeps_the_longer_timeout_of_the_process_group():
    job = training(outage_timeout_s=3600)
    for name in "abc":
        job.set(name, transport=Transport(timeout_s=1800))
    job.frozen = {"a"}
    state = job.run(NODE_TIMEOUT_S + 10)
    assert state.leader.id != "a" and state.silence.limit_s == 1800


@pytest.mark.parametrize("victim", "ab")
def test_a_given_node_timeout_is_the_limit(victim):
    job = training(timeouts=Timeouts(40, is_given=True))
    job.isolate({victim}, "abc")
    job.run(38)
    assert is_untouched(job)
    job.run(4)
    assert not any(one.node.status == "running" for one in job.active)


def test_the_wait_counts_towards_a_given_join_timeout():
    job = training(join_timeout_s=50)
    job.frozen = {"b"}
    assert job.run(NODE_TIMEOUT_S + 45).phase != "ended"
    assert "did not join within 50 s" in job.run(12).reason


@pytest.mark.parametrize("also_cut", [[], [STORAGE]])
@pytest.mark.parametrize("victim", "ab")
def test_only_one_side_of_a_job_whose_survivors_train_goes_on(victim, also_cut):
    job = training("ab", min_nodes=2, max_nodes=2, stays=True, trains_on=True)
    job.isolate({victim}, [*"ab", *also_cut])
    told = set()
    for _ in range(200):
        job.run(1)
        told |= {one.name for one in job.active if one.job and one.job.lost}
    assert len(told) == 1 and (not also_cut or victim not in told)


def test_a_healthy_job_writes_no_beacon_and_a_healed_one_leaves_none():
    job = training()

    def beacons():
        return [name for name in "abc" if job.lease.beside(name).read().version]

    job.run(60)
    assert not beacons()
    job.isolate({"b"}, "abc")
    job.run(10)
    assert beacons() == ["a", "b"]
    job.cut.clear()
    job.run(3)
    assert not beacons()
