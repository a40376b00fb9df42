"""A loop whose steps cannot pay for step records."""

import pytest
import torch

from tests.rigs.trailed_job import plain, train
from unbroken.training.own_loops.batch_digest import content_digest, thinned
from unbroken.training.own_loops.gradient_norm import GradientNorm
from unbroken.training.rescue import budget
from unbroken.training.rescue.recorder import Recorder
from unbroken.training.snapshots import lag_reporter

pytestmark = [pytest.mark.defaults, pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")]


@pytest.fixture
def calls(monkeypatch):
    for name, value in {
        "TRIAL_STEPS": 1,
        "TRIAL_S": 0,
        "RECORD_SHARE": 1e-9,
        "LONG_STEP_S": 99,
    }.items():
        monkeypatch.setattr(budget, name, value)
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
