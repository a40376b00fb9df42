"""A loop whose steps cannot pay for step records."""

import contextlib

import pytest
import torch

import unbroken
from tests.rigs.journals import events, journal
from tests.rigs.short_steps import count_as_short, meet_every
from tests.rigs.trailed_job import build, forward, plain, train, update
from unbroken.core.order.ledger import units_differ
from unbroken.reporting.ledger import read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier
from unbroken.training.own_loops import step_report
from unbroken.training.own_loops.batch_digest import content_digest, thinned
from unbroken.training.own_loops.gradient_norm import GradientNorm
from unbroken.training.rescue.recorder import Recorder
from unbroken.training.session import step_journal
from unbroken.training.snapshots import lag_reporter

pytestmark = pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")


@pytest.fixture
def calls(monkeypatch):
    count_as_short(monkeypatch)
    monkeypatch.setattr(lag_reporter, "LAG_S", 0)
    found = []

    def count(owner, name):
        method = getattr(owner, name)
        monkeypatch.setattr(
            owner, name, lambda *args, **kwargs: found.append(name) or method(*args, **kwargs)
        )

    count(Recorder, "mark")
    count(GradientNorm, "_measure")
    return found


def test_they_get_exact_snapshots_and_no_other_work_or_warning(directory, calls, capsys):
    def after(job, step):
        if step == 4:  # this outdates the outline of the last record
            job.model[0].eval()

    train(directory, fail_in=7, after=after)
    assert (calls.count("mark"), calls.count("_measure")) == (2, 4)
    assert len(capsys.readouterr().err.splitlines()) == 1
    assert train(directory) == (6, plain())


def test_a_user_who_asks_for_the_watch_keeps_the_gradient_norm(directory, calls):
    train(directory, anomalies="watch=warn")
    assert calls.count("_measure") == 7


def test_only_a_large_batch_is_identified_by_a_sample():
    batch = {"images": (torch.arange(10_000),), "labels": torch.arange(100)}
    assert content_digest(thinned(batch, 10_000)) == content_digest(batch)
    assert len(thinned(batch, 100)["images"][0]) == 100


@pytest.fixture
def loop(directory, calls, monkeypatch):
    """Returns a function that trains 30 steps. From step 6 on, every fifth is a meeting."""
    meet_every(monkeypatch, 5)

    def run_steps(after=lambda run: False, **options):
        job = build()
        options = {"lose_at_most": "1h", "keep": 10} | options
        run = unbroken.follow(directory, model=job.model, optimizer=job.optimizer, **options)
        run.job = job
        with contextlib.closing(run):
            for index in run.steps(30):
                forward(job)
                update(job)
                run.step(job.weight.sum() * 0 + 1 / (1 + index))
                run.log(number=index + 1)
                if after(run):
                    break

    return run_steps


def stored(directory):
    return [commit.step for commit in Repository.open(DiskTier(str(directory))).visible()]


def test_few_steps_wait_for_the_device_and_all_are_journalled(directory, loop, monkeypatch):
    reads, waited = [], []
    read = step_report._read_alone
    monkeypatch.setattr(step_report, "_read_alone", lambda *args: reads.append(1) or read(*args))
    monkeypatch.setattr(step_journal, "MIN_OVERHEAD_S", 1e-3)
    loop(lambda run: waited.append(len(reads) == run.completed))
    assert waited[5:] == [step % 5 == 0 for step in range(6, 31)]
    order = [
        (record["step"], record.get("facts"))
        for record in journal(directory)
        if "loss" in record or record.get("name") == "metrics"
    ]
    assert order == [(step, facts) for step in range(1, 31) for facts in (None, {"number": step})]
    assert unbroken.open(directory).certify().certified
    last = events(directory, "overhead")[-1].facts
    assert 0 < last["seconds"] <= last["of_s"]
    assert last["early_of_s"] == events(directory, "overhead")[0].facts["of_s"] < last["of_s"]
    share = (last["seconds"] - last["early_seconds"]) / (last["of_s"] - last["early_of_s"])
    note = read_ledger(Repository.open(DiskTier(str(directory)))).notes[-1]
    assert f"after that {share:.1%}" in note and f"{last['early_seconds']:.1f} s" in note


def test_the_loss_saves_and_a_break_do_not_wait_for_the_next_read(directory, loop):
    def after(run):
        assert run.loss == pytest.approx(1 / run.completed)
        if run.completed == 8:
            run.save(wait=True)
        return run.completed == 23

    loop(after, milestone_every=13)
    assert stored(directory)[-3:] == [8, 13, 23]


def test_checkpoints_by_steps_stay_on_their_steps(directory, loop):
    loop(lose_at_most="9 steps")
    assert [event.step for event in events(directory, "captured")] == [0, 9, 18, 27, 30]


def test_a_nan_in_a_deferred_step_is_found_and_never_stored(directory, loop):
    def after(run):
        if run.completed == 7:
            run.job.weight.data.fill_(torch.nan)

    with pytest.raises(unbroken.GaveUp, match="in step 8"):
        loop(after)
    assert stored(directory) == [0]


def test_a_digest_without_its_state_is_compared_by_its_batch():
    assert not units_differ(["a" * 8 + "0" * 24], ["a" * 32])
    assert units_differ(["b" * 8 + "0" * 24], ["a" * 32])
    assert units_differ(["a" * 8 + "b" * 24], ["a" * 32])
