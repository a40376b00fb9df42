"""The leader's decisions about a job of up to three nodes, on a virtual clock."""

import random

import pytest

from tests.rigs.virtual_job import CONFIG, STORAGE
from tests.rigs.virtual_job import VirtualJob as Job
from unbroken.core.host.hosts import NODE_TIMEOUT_S, Timeouts
from unbroken.core.restarts.restart_policy import Options

SUSPECT_S = Timeouts().suspect_s
GIVEN = Timeouts(is_given=True)
"""Without it, a job that has no spare waits longer."""


def test_the_root_cause_is_named_and_all_nodes_keep_their_index():
    job = Job()
    job.fail("a", 1, "exit code 1: StepLost: rank 4 is gone")
    job.fail("c", 1, "exit code 1: OutOfMemoryError")
    state = job.run(2)
    assert (state.phase, state.round, job.order) == ("running", 1, ["a", "b", "c"])
    assert state.reason.startswith(
        "node 2 (host-c): rank 4 ended with exit code 1: OutOfMemoryError"
    )


def test_one_restart_budget_holds_for_all_nodes():
    job = Job()
    for name in "abc":
        job.fail(name, 1, "exit code 1: ValueError")
        state = job.run(2)
    assert (state.phase, state.exit_code) == (
        "ended",
        5,
    ) and "step 7 failed 3 times" in state.reason


def test_a_short_silence_restarts_nothing_and_a_long_one_waits_for_the_node():
    job = Job(timeouts=GIVEN)
    job.frozen = {"b"}
    assert job.run(NODE_TIMEOUT_S - 1).phase == "running"
    state = job.run(3)
    assert (state.phase, state.absent) == (
        "gathering",
        "node 1",
    ) and "the loss of its node" in state.reason
    assert "node 1 of 3 did not join within 600 s" in job.run(601).reason


def test_a_replacement_takes_the_free_index_and_the_node_it_replaced_cannot_return():
    job = Job()
    job.frozen = {"b"}
    job.add("d")
    assert job.run(SUSPECT_S + 2).round == 1 and job.order == ["a", "d", "c"]
    job.frozen = set()
    state = job.run(3)
    assert (state.round, state.phase) == (
        1,
        "running",
    ) and "already has a live node 1" in state.rejected["b"]


def test_a_new_node_0_keeps_the_survivors_indexes_and_counts_on():
    job = Job("ad")
    job.add("b", index=1, round=6)
    assert job.run(2).round == 7 and job.order == ["a", "b", "d"]


@pytest.mark.parametrize(
    "fields", [{}, {"index": 2}, {"config": CONFIG | {"unbroken version": "2"}}]
)
def test_a_stray_launcher_is_rejected_and_training_continues(fields):
    job = Job()
    job.add("x", **fields)
    state = job.run(3)
    assert (state.phase, state.round, list(state.rejected)) == (
        "running",
        0,
        ["x"],
    ) and "host-x" in state.rejected["x"]


def test_another_version_at_the_first_start_ends_all_launchers():
    job = Job("ab")
    job.add("c", index=2, config=CONFIG | {"unbroken version": "2"})
    state = job.run(2)
    assert (state.phase, state.exit_code) == ("ended", 4)
    assert state.reason.startswith(
        "node 2 (host-c) has unbroken version 2, but node 0 (host-a) has 1"
    )


def test_a_node_0_that_returns_changed_ends_only_itself():
    job = Job("a")
    job.add("b", index=1, round=3, config=CONFIG | {"unbroken version": "2"})
    state = job.run(2)
    assert (state.phase, list(state.rejected)) == ("gathering", ["a"])


def test_the_job_ends_only_when_all_nodes_have_finished():
    job = Job()
    for name in "abc":
        assert job.run(2).phase == "running"
        job.set(name, status="finished")
    assert (job.run(2).phase, job.run(2).exit_code) == ("ended", 0)


@pytest.mark.matrix(quick=6)
@pytest.mark.parametrize("seed", range(20))
def test_after_any_series_of_losses_the_job_runs_again_with_sticky_indexes(seed):
    job, dice = Job(options=Options(same_step=100)), random.Random(seed)
    for number in range(8):
        victim = dice.choice(sorted(job.launchers.keys() - job.frozen - {"a"}))
        before = {
            name: one.node.index
            for name, one in job.launchers.items()
            if one.node.index is not None
        }
        job.frozen.add(victim)
        job.run(dice.choice([0, 1, 6, 40]))
        job.add(f"new{number}")
        job.run(dice.choice([0, 1, 6, 40]))
        assert all(job.launchers[name].node.index == index for name, index in before.items())
    assert job.run(60).phase == "running" and set(job.order) == job.launchers.keys() - job.frozen


@pytest.mark.parametrize("victim", "abc")
@pytest.mark.parametrize(
    ("how", "within_s"), [("exited", 4), ("frozen", NODE_TIMEOUT_S + SUSPECT_S + 3)]
)
def test_a_spare_takes_the_index_of_any_lost_node(victim, how, within_s):
    job = Job("abcd", has_spares=True)
    getattr(job, how).add(victim)
    state = job.run(within_s)
    assert (state.phase, state.round, "".join(job.order)) == (
        "running",
        1,
        "abc".replace(victim, "d"),
    )
    assert f"(host-{victim})" in state.reason and "the loss of its node" in state.reason


@pytest.mark.parametrize("victim", "ab")
def test_short_outages_restart_nothing_although_a_spare_waits(victim):
    job = Job("abcd", has_spares=True)
    for seconds in (0.5, 5, NODE_TIMEOUT_S - 2):
        job.isolate({victim}, [*"abcd", STORAGE])
        job.run(seconds)
        job.cut.clear()
        state = job.run(2)
    assert (state.phase, state.round, state.leader.term) == ("running", 0, 0)


def test_a_follower_that_is_cut_off_does_not_depose_a_working_leader():
    job = Job("abcd", has_spares=True)
    job.isolate({"b"}, "abcd")
    assert job.run(100).leader.id == "a" and job.order == ["a", "d", "c"]


@pytest.mark.parametrize(("cut_off", "is_replaced"), [("a", True), ("abcd", False)])
def test_a_leader_that_alone_has_lost_the_lease_resigns_when_workers_must_start(
    cut_off, is_replaced
):
    job = Job("abcd", has_spares=True)
    job.isolate(set(cut_off), [STORAGE])
    assert job.run(60).leader.id == "a", "a change of leader would restart the workers"
    job.fail("a", -9, "SIGKILL")
    assert (job.run(60).leader.id != "a") == is_replaced
    job.cut.clear()
    state = job.run(10)
    assert (state.phase, state.leader.term) == ("running", int(is_replaced))


def test_a_leader_that_cannot_gather_the_minimum_gives_way():
    job = Job("abcd", has_spares=True)
    job.isolate({"a"}, "abcd")
    assert job.run(100).leader.id != "a" and job.order == ["d", "b", "c"]


def test_without_a_spare_the_job_shrinks_and_grows_again_without_a_failure():
    job = Job(min_nodes=1, has_spares=True)
    job.exited.add("a")
    assert job.run(5).phase == "running" and job.order == ["c", "b"], "b keeps its ranks"
    job.add("d")
    job.launchers["d"].election.leader = job.state.leader
    state = job.run(3)
    assert (job.order, state.round, state.failure, state.reason) == (
        ["c", "b", "d"],
        2,
        None,
        "the job grows from 2 to 3 nodes",
    )


def test_a_job_starts_below_its_maximum_only_after_the_last_call():
    job = Job("ab", min_nodes=2, has_spares=True, last_call_s=30)
    assert job.run(27).phase == "gathering"
    assert job.run(4).phase == "running" and job.order == ["a", "b"]


def test_a_node_that_is_told_to_leave_does_not_end_the_job():
    job = Job("abcd", has_spares=True)
    for name in "abc":  # all workers stop at the same boundary
        job.set(name, status="finished")
    job.set("a", signal=15, is_leaving=True)
    job.run(1)
    job.exited.add("a")
    state = job.run(4)
    assert (state.phase, state.round, state.failure, job.order) == (
        "running",
        1,
        None,
        ["d", "b", "c"],
    )


def test_a_drained_node_is_replaced_but_never_takes_the_job_below_its_minimum():
    job = Job("abcd", has_spares=True)
    job.set("b", drain="ECC errors")
    assert job.run(3).failure is None and job.order == ["a", "d", "c"]
    job.set("c", drain="too hot")
    assert job.run(60).round == 1


def test_a_healthy_spare_goes_first_and_a_drained_leader_leaves_at_a_step_boundary():
    job = Job("abcde", has_spares=True)
    job.set("d", risk=1)
    job.set("a", drain="ECC errors")
    assert job.run(3).leader.id == "a" and job.order == ["e", "b", "c"]
    job.set("a", signal=15, is_leaving=True)
    job.run(1)
    job.exited.add("a")
    state = job.run(4)
    assert (state.phase, state.round, state.failure, job.order) == (
        "running",
        2,
        None,
        ["e", "b", "c"],
    )


@pytest.mark.parametrize(
    ("code", "error", "gone"), [(-9, "SIGKILL", (2,)), (1, "exit code 1: ValueError", ())]
)
def test_the_nodes_learn_of_a_killed_rank_but_not_of_one_that_could_save_itself(code, error, gone):
    job = Job()
    job.frozen = {"c"}  # for a moment, so that the job stays in this phase
    job.fail("b", code, error)
    state = job.run(1)
    assert (state.phase, state.gone) == ("stopping", gone)
    job.frozen = set()
    assert (job.run(3).phase, job.state.gone) == ("running", ())


def test_the_nodes_learn_the_ranks_of_a_lost_node():
    job = Job(timeouts=GIVEN)
    job.frozen = {"b"}
    assert job.run(NODE_TIMEOUT_S + 2).gone == (2, 3)
