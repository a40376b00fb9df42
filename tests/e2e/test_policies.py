"""`unbroken run --policy async|shadow`: survivors keep running, no completed step is lost, and the bits do not change."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter

import pytest

import unbroken
from tests.rigs.launched import WARM, launched
from tests.rigs.policy_job import certificate, script, train
from tests.rigs.torture_runs import journal
from unbroken.core.order.units import SampleOrder

ASYNC, SHADOW = ("--policy", "async"), ("--policy", "shadow")
AWAIT_REPLACEMENT = """
def before(step):
    if step == {step} and run._policy.lacks_ranks and run._session.exchange.rank == 0:
        wait_for(lambda: run._policy.has_replacements() or run._policy._membership.has_news, 120)
"""


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    return train(tmp_path_factory.mktemp("reference"), 1).folder


def require_unbroken(job, reference, restarted):
    """Only the ranks in `restarted` had a second process, no step was done twice, and the state is the reference's."""
    found = certificate(job, reference)
    assert (found.grade, found.problems, found.steps_lost_total) == ("exact", [], 0), job.stderr
    starts = Counter(mark["rank"] for mark in job.marks("start"))
    assert {rank for rank, count in starts.items() if count > 1} == set(restarted), job.stderr
    assert len(job.marks("end")) == len(starts)
    assert max(Counter((mark["rank"], mark["step"]) for mark in job.marks("applied")).values()) == 1


def computed(job, step):
    return Counter(mark["unit"] for mark in job.marks("unit") if mark["step"] == step)


def events(job, name):
    return list({record["step"]: record for record in journal(job.folder / "run") if record.get("name") == name}.values())


def test_survivors_keep_their_gradients_and_the_replacement_joins(tmp_path, reference):
    job = train(tmp_path, 3, *ASYNC, kills=[(5, 0, "step.forward", 1)], more=AWAIT_REPLACEMENT.format(step=8))
    require_unbroken(job, reference, restarted=[0])
    assert computed(job, 5) == Counter(range(8))
    lost, joined = events(job, "regrouped")
    assert (lost["step"], lost["facts"]) == (5, {"absent": [0], "joined": [], "kept_units": 5})
    assert joined["facts"]["joined"] == [0]
    assert 5 < joined["step"] <= 9
    assert "1 failure cost" in job.stderr
    assert [event["step"] for event in events(job, "metrics")] == list(range(1, 17))


@pytest.mark.long
@pytest.mark.parametrize(
    ("ranks", "flags", "kills"),
    [
        pytest.param(2, ASYNC, [(4, 1, "exchange.scatter", 1), (12, 0, "exchange.gather", 2)], marks=pytest.mark.slow),
        (4, ASYNC, [(4, 1, "exchange.gather", 2), (4, 2, "exchange.gather", 2), (12, 0, "exchange.gather", 4)]),
        (3, SHADOW, [(4, 1, "exchange.scatter", 1), (12, 2, "exchange.gather", 3)]),
        pytest.param(3, ASYNC, [(4, 2, "exchange.scatter", 2), (12, 0, "step.optimizer", 1)], marks=pytest.mark.slow),
        pytest.param(2, SHADOW, [(4, 0, "exchange.scatter", 1), (12, 1, "exchange.gather", 2)], marks=pytest.mark.slow),
        pytest.param(4, (*SHADOW, "--shadows", "2"), [(4, 0, "exchange.gather", 2), (12, 1, "step.applied", 1)], marks=pytest.mark.slow),
    ],
)
def test_kills_inside_collectives(tmp_path, reference, ranks, flags, kills):
    job = train(tmp_path, ranks, *flags, kills=kills, more=AWAIT_REPLACEMENT.format(step=8))
    assert len(job.marks("kill")) == len(kills)
    require_unbroken(job, reference, restarted=[rank for _, rank, _, _ in kills])


@pytest.mark.long
def test_checkpoints_and_milestones_continue_while_a_rank_is_absent(tmp_path, reference):
    late = "if ATTEMPT: wait_for(lambda: any(m['step'] == 13 for m in marks('applied')), 120)\n"
    text = late + script([(6, 0, "capture.begin", 1)], lose_at_most="2 steps", milestone_every="6 steps")
    with launched(tmp_path, text, "--nproc-per-node", "3", *WARM, *ASYNC) as job:
        assert job.wait(200) == 0, job.stderr
    require_unbroken(job, reference, restarted=[0])
    assert certificate(job).world_sizes == [3, 2, 3]
    assert [one.step for one in unbroken.open(str(tmp_path / "run")).steps() if one.milestone] == [6, 12]


@pytest.mark.long
def test_a_rank_that_missed_an_update_receives_it(tmp_path, reference):
    more = """
from unbroken.training.step import reduce
from unbroken.training.step.exchange import ExchangeFailed
share = reduce.share_facts
def complete_elsewhere(*args):
    facts, reduce.share_facts = share(*args), share
    raise ExchangeFailed("injected")
def before(step):
    if (step, RANK) == (5, 0): reduce.share_facts = complete_elsewhere
"""
    job = train(tmp_path, 3, *ASYNC, more=more)
    require_unbroken(job, reference, restarted=[])
    assert sorted(mark["rank"] for mark in job.marks("applied") if mark["step"] == 5) == [1, 2]


@pytest.mark.long
def test_a_script_with_its_own_process_group_and_ddp(tmp_path, reference):
    job = train(tmp_path, 3, *ASYNC, mode="ddp", kills=[(5, 1, "step.backward", 2)])
    require_unbroken(job, reference, restarted=[1])


@pytest.mark.slow
def test_code_between_epochs_runs_once_and_overlapped_gradients_are_kept(tmp_path):
    reference = train(tmp_path / "reference", 1, mode="epochs").folder
    kills = [(4, 1, "step.forward", 1), (11, 0, "step.forward", 1)]
    job = train(tmp_path / "faults", 3, *ASYNC, mode="epochs", kills=kills, more=AWAIT_REPLACEMENT.format(step=8))
    require_unbroken(job, reference, restarted=[0, 1])
    assert computed(job, 4) == Counter(range(8))


@pytest.mark.slow
def test_a_frozen_rank_is_replaced(tmp_path, reference):
    more = "def before(step):\n    if (step, RANK, ATTEMPT) == (9, 1, 0): os.kill(os.getpid(), signal.SIGSTOP)\n"
    require_unbroken(train(tmp_path, 3, *ASYNC, more=more, hang_timeout="10s"), reference, restarted=[1])


@pytest.mark.slow
def test_a_stop_request_is_obeyed_while_a_replacement_starts(tmp_path):
    more = """
def before(step):
    if step == 8 and RANK == 0:
        wait_for(lambda: len(marks("start")) == 4, 120)
        os.kill(int(os.environ["UNBROKEN_LAUNCHER_PID"]), signal.SIGTERM)
        wait_for(lambda: run._session.stop.requested, 120)
        time.sleep(1.5)
"""
    text = "if ATTEMPT: time.sleep(600)\n" + script([(5, 1, "step.forward", 1)], more=more)
    with launched(tmp_path, text, "--nproc-per-node", "3", *WARM, *ASYNC) as job:
        job.wait(200)
    assert (certificate(job).final_step, certificate(job).certified) == (8, True), job.stderr


@pytest.mark.long
def test_hsdp_continues_on_the_complete_replicas(tmp_path):
    reference = train(tmp_path / "reference", 2, mode="hsdp").folder
    kills = [(4, 0, "step.backward", 2), (12, 3, "exchange.scatter", 3)]
    job = train(tmp_path / "faults", 4, *ASYNC, mode="hsdp", kills=kills, more=AWAIT_REPLACEMENT.format(step=8), lose_at_most="3 steps")
    found = certificate(job, reference)
    assert (found.grade, found.problems, found.steps_lost_total) == ("exact", [], 0), job.stderr
    assert len({mark["pid"] for mark in job.marks("applied") if mark["rank"] == 2 and mark["step"] < 12}) == 1
    assert len({mark["pid"] for mark in job.marks("applied") if mark["rank"] == 0 and mark["step"] > 10}) == 1


@pytest.mark.long
def test_a_shadow_that_mirrored_the_lost_rank_takes_over_without_recomputing(tmp_path, reference):
    job = train(tmp_path, 3, *SHADOW, kills=[(5, 1, "step.forward", 1)])
    require_unbroken(job, reference, restarted=[1])
    assert computed(job, 5) == Counter(range(8))
    assert computed(job, 4) == Counter([*range(8), *range(4)])


@pytest.mark.long
def test_a_shadow_finds_a_wrong_gradient_before_it_is_applied(tmp_path, reference):
    more = """
from unbroken.training.integrity.flips import flip_bit
def before(step):
    if (step, RANK) == (5, 1) and not marks("flip"):
        mark("flip")
        assert flip_bit(run._stack, "gradients", 1)
"""
    job = train(tmp_path, 3, *SHADOW, more=more)
    assert certificate(job, reference).grade == "exact"
    assert "rank 1 and its shadow, rank 2, computed different gradients; fault on rank 1" in job.stderr


@pytest.mark.long
@pytest.mark.parametrize("compensation", ["reweight", pytest.param("extrapolate", marks=pytest.mark.slow)])
def test_approximations_are_certified_with_their_samples(tmp_path, reference, compensation):
    job = train(tmp_path, 3, *ASYNC, "--compensate", compensation, kills=[(5, 2, "step.forward", 1)])
    found, order = certificate(job), SampleOrder(512, 32, 8, seed=7)
    assert (found.certified, found.grade, found.samples_exactly_once, found.steps_lost_total) == (True, "approximate", False, 0)
    (one,) = found.approximations
    assert (one.step, one.compensation, one.units) == (5, compensation, [6, 7])
    assert one.samples == [*order.unit_ids(5, 6), *order.unit_ids(5, 7)]
    assert computed(job, 5) == Counter(range(6))
    assert certificate(job, reference).state_root_equal is False


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["async", "shadow"])
def test_the_demo(tmp_path, policy):
    command = [sys.executable, "-m", "unbroken", "demo", "--json", "--policy", policy, "--dir", str(tmp_path / "demo")]
    result = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert (result["grade"], result["full_restarts"], result["steps_lost_total"]) == ("exact", 0, 0)
    assert len(result["pauses_s"]) == result["kills"] > 0
