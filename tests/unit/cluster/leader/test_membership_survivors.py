"""The leader replaces lost ranks while the other workers keep running, on a virtual clock."""

import random

import pytest
from msgspec.structs import replace

from tests.rigs.virtual_job import STOPPED, VirtualJob
from unbroken.core.host.hosts import NODE_TIMEOUT_S
from unbroken.core.restarts.restart_policy import Options


def job_of(names="abcd", **rules):
    job = VirtualJob(names, stays=True, **{"has_spares": True} | rules)
    job.run(3)
    return job


def lose_worker(job, name, error="SIGKILL", code=-9):
    rank = 2 * job.launchers[name].node.index + 1
    kind = "script" if code > 0 else "unknown"
    job.set(
        name,
        lost=(rank,),
        failure=replace(STOPPED, codes=((rank, code),), rank=rank, error=error, kind=kind),
    )


def starts(job):
    return {one.name: one.starts for one in job.active}


def test_only_the_lost_worker_starts_again():
    job = job_of()
    lose_worker(job, "b")
    state = job.run(3)
    assert (state.phase, state.round, state.lost, state.failure.step) == ("running", 1, (3,), 7)
    assert starts(job) == {"a": 1, "b": 1, "c": 1, "d": 0} and job.training()


@pytest.mark.parametrize("how", ["exited", "frozen"])
@pytest.mark.parametrize("victim", "abc")
def test_a_spare_replaces_any_node_and_the_others_stay(victim, how):
    job = job_of()
    getattr(job, how).add(victim)
    state = job.run(NODE_TIMEOUT_S + 8)
    first = 2 * "abc".index(victim)
    assert (state.round, state.lost, "".join(job.order)) == (
        1,
        (first, first + 1),
        "abc".replace(victim, "d"),
    )
    assert set(starts(job).values()) == {1} and job.training()
    assert state.survivors_store[0] != victim


def test_survivors_wait_for_a_node_but_not_for_ever():
    job = job_of("abc")
    job.exited.add("b")
    state = job.run(60)
    assert (state.phase, state.lost, state.absent) == ("replacing", (2, 3), "node 1")
    job.add("d")
    assert job.run(3).round == 1 and set(starts(job).values()) == {1}
    job.exited.add("c")
    assert "node 2 of 3 did not join within 600 s" in job.run(610).reason


def test_without_a_spare_an_elastic_job_restarts_smaller():
    job = job_of("abc", min_nodes=2)
    job.exited.add("b")
    assert job.run(5).lost == () and starts(job) == {"a": 2, "c": 2}


def test_a_healthy_spare_is_preferred_and_one_of_another_size_gets_no_seat():
    job = job_of("abc", options=Options(same_step=100))
    job.add("d", workers=1)
    job.add("e", risk=2)
    job.add("f")
    job.run(2)
    for victim in "bc":
        job.exited.add(victim)
        job.run(5)
    assert job.order == ["a", "f", "e"] and starts(job)["a"] == 1
    job.exited.add("f")
    job.run(5)
    assert "d" not in job.order


def test_one_node_that_cannot_stay_restarts_all_and_counts_once():
    job = job_of()
    job.set("c", stays=False)
    lose_worker(job, "b")
    state = job.run(3)
    assert (
        state.lost == ()
        and "restarting" in state.reason
        and starts(job) == {"a": 2, "b": 2, "c": 2, "d": 0}
    )


def test_the_restart_policy_holds_for_replacements():
    job = job_of()
    for _ in range(3):
        lose_worker(job, job.order[1], "exit code 1: ValueError", 1)
        state = job.run(3)
    assert (state.phase, state.exit_code) == (
        "ended",
        5,
    ) and "step 7 failed 3 times" in state.reason


def test_a_replacement_does_not_wait_for_a_node_that_has_finished():
    job = job_of()
    job.set("a", status="finished")
    job.set("b", is_joining=True)
    assert job.run(2).round >= 1


@pytest.mark.matrix(quick=6)
@pytest.mark.parametrize("seed", range(20))
def test_after_overlapping_losses_exactly_one_round_trains(seed):
    job, dice = job_of("abcde", options=Options(same_step=100)), random.Random(seed)
    for number in range(6):
        victim = dice.choice(job.active)
        if victim.node.status == "running" and dice.random() < 0.5:
            lose_worker(job, victim.name)
        else:
            dice.choice([job.exited, job.frozen]).add(victim.name)
            job.add(f"n{number}")
            job.launchers[f"n{number}"].election.leader = job.state.leader
        job.run(dice.choice([0.25, 0.5, 1, 3, 40]))
    job.run(4 * NODE_TIMEOUT_S)
    assert len(job.training()) == 1
