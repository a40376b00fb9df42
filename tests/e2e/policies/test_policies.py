"""`unbroken run --policy async|shadow`: survivors keep running, no completed step is lost, and the
bits do not change.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections import Counter

import pytest

import unbroken
from tests.rigs.journals import journal
from tests.rigs.launched import WARM, launched
from tests.rigs.policy_job import (
    ASYNC,
    AWAIT_REPLACEMENT,
    SHADOW,
    certificate,
    reference,  # noqa: F401
    script,
    train,
)
from tests.rigs.standby_job import train_with_standbys
from unbroken.core.order.units import SampleOrder


@pytest.fixture(scope="module")
def unsharded_reference(tmp_path_factory):
    """The HSDP toy without sharding, on one rank."""
    return train(
        tmp_path_factory.mktemp("unsharded"), 1, mode="hsdp, unsharded", grad_norm="sharded"
    ).folder


def require_unbroken(job, reference, restarted):  # noqa: F811
    """Only the ranks in `restarted` had a second process, no step was done twice, and the state is
    the reference's.
    """
    found = certificate(job, reference)
    assert (found.grade, found.problems, found.steps_lost_total) == ("exact", [], 0), job.stderr
    starts = Counter(mark["rank"] for mark in job.marks("start"))
    assert {rank for rank, count in starts.items() if count > 1} == set(restarted), job.stderr
    assert len(job.marks("end")) == len(starts)
    assert max(Counter((mark["rank"], mark["step"]) for mark in job.marks("applied")).values()) == 1


def computed(job, step):
    return Counter(mark["unit"] for mark in job.marks("unit") if mark["step"] == step)


def events(job, name):
    return list(
        {
            record["step"]: record
            for record in journal(job.folder / "run")
            if record.get("name") == name
        }.values()
    )


@pytest.mark.real
def test_survivors_keep_their_gradients_and_the_replacement_joins(tmp_path, reference):  # noqa: F811
    job = train(
        tmp_path,
        3,
        *ASYNC,
        kills=[(5, 0, "step.forward", 1)],
        more=AWAIT_REPLACEMENT.format(step=8),
    )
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
        pytest.param(
            2,
            ASYNC,
            [(4, 1, "exchange.scatter", 1), (12, 0, "exchange.gather", 2)],
            marks=pytest.mark.slow,
        ),
        (
            4,
            ASYNC,
            [
                (4, 1, "exchange.gather", 2),
                (4, 2, "exchange.gather", 2),
                (12, 0, "exchange.gather", 4),
            ],
        ),
        (3, SHADOW, [(4, 1, "exchange.scatter", 1), (12, 2, "exchange.gather", 3)]),
        pytest.param(
            3,
            ASYNC,
            [(4, 2, "exchange.scatter", 2), (12, 0, "step.optimizer", 1)],
            marks=pytest.mark.slow,
        ),
        pytest.param(
            2,
            SHADOW,
            [(4, 0, "exchange.scatter", 1), (12, 1, "exchange.gather", 2)],
            marks=pytest.mark.slow,
        ),
        pytest.param(
            4,
            (*SHADOW, "--shadows", "2"),
            [(4, 0, "exchange.gather", 2), (12, 1, "step.applied", 1)],
            marks=pytest.mark.slow,
        ),
    ],
)
def test_kills_inside_collectives(tmp_path, reference, ranks, flags, kills):  # noqa: F811
    job = train(tmp_path, ranks, *flags, kills=kills, more=AWAIT_REPLACEMENT.format(step=8))
    assert len(job.marks("kill")) == len(kills)
    require_unbroken(job, reference, restarted=[rank for _, rank, _, _ in kills])


@pytest.mark.long
def test_checkpoints_and_milestones_continue_while_a_rank_is_absent(tmp_path, reference):  # noqa: F811
    late = "if ATTEMPT: wait_for(lambda: any(m['step'] == 13 for m in marks('applied')), 120)\n"
    text = late + script(
        [(6, 0, "capture.begin", 1)], lose_at_most="2 steps", milestone_every="6 steps"
    )
    with launched(tmp_path, text, "--nproc-per-node", "3", *WARM, *ASYNC) as job:
        assert job.wait(200) == 0, job.stderr
    require_unbroken(job, reference, restarted=[0])
    assert certificate(job).world_sizes == [3, 2, 3]
    assert [one.step for one in unbroken.open(str(tmp_path / "run")).steps() if one.milestone] == [
        6,
        12,
    ]


@pytest.mark.long
def test_a_rank_that_missed_an_update_receives_it(tmp_path, reference):  # noqa: F811
    more = """
from unbroken.training.run_loop.step import reduce
from unbroken.training.collectives.exchange import ExchangeFailed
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
def test_a_script_with_its_own_process_group_and_ddp(tmp_path, reference):  # noqa: F811
    job = train(tmp_path, 3, *ASYNC, mode="ddp", kills=[(5, 1, "step.backward", 2)])
    require_unbroken(job, reference, restarted=[1])


@pytest.mark.long
def test_a_hot_standby_runs_the_set_up_before_the_failure(tmp_path):
    waits = "a hot standby for any rank waits at Run, and holds no state under --policy async"
    err, late = train_with_standbys(
        tmp_path / "job", "any", 2, "--standby", "1", *ASYNC, until=waits
    )
    assert "rank 0 joined" in err and not late
    found = unbroken.open(tmp_path / "job" / "run").certify()
    assert (found.certified, found.steps_lost_total) == (True, 0)


@pytest.mark.slow
def test_code_between_epochs_runs_once_and_overlapped_gradients_are_kept(tmp_path):
    reference = train(tmp_path / "reference", 1, mode="epochs").folder  # noqa: F811
    kills = [(4, 1, "step.forward", 1), (11, 0, "step.forward", 1)]
    job = train(
        tmp_path / "faults",
        3,
        *ASYNC,
        mode="epochs",
        kills=kills,
        more=AWAIT_REPLACEMENT.format(step=8),
    )
    require_unbroken(job, reference, restarted=[0, 1])
    assert computed(job, 4) == Counter(range(8))


@pytest.mark.slow
def test_a_frozen_rank_is_replaced(tmp_path, reference):  # noqa: F811
    more = (
        "def before(step):\n    if (step, RANK, ATTEMPT) == (9, 1, 0): os.kill(os.getpid(), "
        "signal.SIGSTOP)\n"
    )
    require_unbroken(
        train(tmp_path, 3, *ASYNC, more=more, hang_timeout="10s"), reference, restarted=[1]
    )


@pytest.mark.slow
def test_a_stop_request_is_obeyed_while_a_replacement_starts(tmp_path):
    more = """
import psutil
def has_exited(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
def before(step):
    if step == 8 and RANK == 0:
        wait_for(lambda: len(marks("start")) == 4, 120)
        os.kill(int(os.environ["UNBROKEN_LAUNCHER_PID"]), signal.SIGTERM)
        wait_for(lambda: run._session.stop.requested and has_exited(marks("start")[-1]["pid"]), 120)
"""
    text = "if ATTEMPT: time.sleep(600)\n" + script([(5, 1, "step.forward", 1)], more=more)
    with launched(tmp_path, text, "--nproc-per-node", "3", *WARM, *ASYNC) as job:
        job.wait(200)
    assert (certificate(job).final_step, certificate(job).certified) == (8, True), job.stderr


# The sleep keeps a broken replica's other rank alive for a second before it exits.
SLOW_EXIT = """
from unbroken.training.run_loop.policies import membership
membership.REPLICA_EXIT_S = 60
warn, connect = membership.logger.info, membership.Membership._connect
membership.logger.info = lambda text, *more: ("its replica" in text and time.sleep(1), warn(text, *more))
membership.Membership._connect = lambda self: (mark("group", lost=sorted(self.view.lost)), connect(self))[1]
"""  # noqa: E501


@pytest.mark.long
def test_hsdp_continues_on_the_complete_replicas(tmp_path, unsharded_reference):
    kills, more = (
        [(4, 0, "step.backward", 2), (12, 3, "exchange.scatter", 3)],
        AWAIT_REPLACEMENT.format(step=8) + SLOW_EXIT,
    )
    job = train(
        tmp_path / "faults", 4, *ASYNC, mode="hsdp", kills=kills, more=more, lose_at_most="3 steps"
    )
    assert {tuple(mark["lost"]) for mark in job.marks("group")} == {(), (0, 1), (2, 3)}, (
        "no group is formed while a replica is exiting"
    )
    found = certificate(job, unsharded_reference)
    assert (found.grade, found.problems, found.steps_lost_total) == ("exact", [], 0), job.stderr
    assert (
        len(
            {
                mark["pid"]
                for mark in job.marks("applied")
                if mark["rank"] == 2 and mark["step"] < 12
            }
        )
        == 1
    )
    assert (
        len(
            {
                mark["pid"]
                for mark in job.marks("applied")
                if mark["rank"] == 0 and mark["step"] > 10
            }
        )
        == 1
    )


@pytest.mark.real
def test_a_shadow_that_mirrored_the_lost_rank_takes_over_without_recomputing(tmp_path, reference):  # noqa: F811
    job = train(tmp_path, 3, *SHADOW, kills=[(5, 1, "step.forward", 1)])
    require_unbroken(job, reference, restarted=[1])
    assert computed(job, 5) == Counter(range(8))
    assert computed(job, 4) == Counter([*range(8), *range(4)])


@pytest.mark.long
def test_an_hsdp_shadow_takes_over(tmp_path, unsharded_reference):
    # A primary, then the shadow.
    kills = [(4, 1, "exchange.scatter", 2), (12, 4, "step.backward", 1)]
    job = train(
        tmp_path, 6, *SHADOW, mode="hsdp", kills=kills, more=AWAIT_REPLACEMENT.format(step=8)
    )
    require_unbroken(job, unsharded_reference, restarted=[0, 1, 4, 5])
    assert computed(job, 3) == Counter([*range(8), *range(4, 8)])
    mirrored_again = range(4, 8) if "joined: step 5 " in job.stderr else ()
    assert computed(job, 5) == Counter([*range(8), *mirrored_again])
    assert "different gradients" not in job.stderr


FLIPS = """
from unbroken.training.integrity.flips import flip_bit
def before(step):
    target = {{({step}, 1): "gradients", (10, 0): "weights"}}.get((step, RANK))
    if target and not marks(target):
        mark(target)
        if target == "gradients":
            assert flip_bit(run._state, target, 1)
        else:
            model[3].weight.data.mul_(1.5)
"""


@pytest.mark.parametrize(
    ("mode", "ranks", "shadow"),
    [
        pytest.param("large", 3, 2, marks=pytest.mark.long),
        pytest.param("hsdp", 6, 5, marks=pytest.mark.slow),
    ],
)
def test_a_shadow_finds_wrong_gradients_and_weights_before_the_update(
    tmp_path, request, mode, ranks, shadow
):
    flips = FLIPS.format(step=6 if mode == "hsdp" else 5)  # rank 1 is mirrored then
    job = train(tmp_path, ranks, *SHADOW, mode=mode, more=flips)
    assert (
        certificate(
            job, request.getfixturevalue("unsharded_reference" if mode == "hsdp" else "reference")
        ).grade
        == "exact"
    )
    assert (
        f"rank 1 and its shadow, rank {shadow}, computed different gradients; fault on rank 1"
        in job.stderr
    )
    assert re.search("replicas differ in .*; fault on rank 0", job.stderr)
    assert "replays disagree" not in job.stderr


DROP_UNITS = """
from unbroken.core.options.policy_options import PolicyOptions
from unbroken.core.order.deal import Deal
run._policy.options = PolicyOptions(compensate={compensation!r})
run._policy.deal = lambda step, regular: Deal(regular.units, dropped={units}) if step == 5 else regular
run._stepper._repeat()
"""  # noqa: E501


@pytest.mark.long
@pytest.mark.parametrize(
    ("compensation", "mode", "ranks", "units"),
    [
        pytest.param("reweight", "plain", 3, (6, 7), marks=pytest.mark.long),
        pytest.param("extrapolate", "plain", 3, (6, 7), marks=pytest.mark.slow),
        pytest.param("reweight", "hsdp", 6, (4, 5), marks=pytest.mark.slow),
        pytest.param("extrapolate", "hsdp", 4, (4, 5, 6, 7), marks=pytest.mark.long),
    ],
)
def test_approximations_are_certified_and_equal_those_of_one_process(
    tmp_path, compensation, mode, ranks, units
):
    job = train(
        tmp_path / "live",
        ranks,
        *ASYNC,
        "--compensate",
        compensation,
        mode=mode,
        kills=[(5, 2, "step.forward", 1)],
    )
    found, order = certificate(job), SampleOrder(512, 32, 8, seed=7)
    assert (found.certified, found.grade, found.samples_exactly_once, found.steps_lost_total) == (
        True,
        "approximate",
        False,
        0,
    )
    (one,) = found.approximations
    assert (one.step, one.compensation, one.units) == (5, compensation, list(units))
    assert one.samples == [sample for unit in units for sample in order.unit_ids(5, unit)]
    by_survivors = [
        mark["unit"]
        for mark in job.marks("unit")
        if mark["step"] == 5 and mark["rank"] not in (2, 3)
    ]
    assert set(by_survivors) == set(range(8)) - set(units)
    assert mode == "hsdp" or len(by_survivors) == len(set(by_survivors))
    options = {"mode": "hsdp, unsharded", "grad_norm": "sharded"} if mode == "hsdp" else {}
    alone = train(
        tmp_path / "alone",
        1,
        more=DROP_UNITS.format(compensation=compensation, units=units),
        **options,
    )
    assert found.final_root == certificate(alone).final_root


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["async", "shadow"])
def test_the_demo(tmp_path, policy):
    command = [
        sys.executable,
        "-m",
        "unbroken",
        "demo",
        "--json",
        "--policy",
        policy,
        "--dir",
        str(tmp_path / "demo"),
    ]
    result = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert (result["grade"], result["full_restarts"], result["steps_lost_total"]) == ("exact", 0, 0)
    assert len(result["pauses_s"]) == result["kills"] > 0
