"""A run's first resume repeats a step if there is no loss to compare it with otherwise."""

from functools import partial

import pytest

from tests.rigs import interrupted_job
from tests.rigs.fake_trainer import status
from tests.rigs.interrupted_job import events
from tests.rigs.rescues import restarts
from tests.rigs.tiny_run import end_agent
from tests.rigs.waiting import wait_until
from unbroken.training.session import stages

pytestmark = pytest.mark.filterwarnings("ignore:step . was interrupted")

train = partial(interrupted_job.train, snapshot_every="1 steps", lose_at_most="100 steps")


@pytest.fixture(autouse=True)
def changes_no_file(monkeypatch):
    monkeypatch.setattr(stages, "oldest_harmless_step", lambda: 1)


def resumed_steps(directory):
    end_agent(directory)
    return [one.resumed for one in restarts(directory)]


def test_I34_only_the_first_resume_repeats_a_step(directory):
    train(directory, fails="forward", fails_in=4)
    train(directory, fails="forward", fails_in=7)
    train(directory)
    assert resumed_steps(directory) == [2, 6]
    facts = {"generation": 0, "equal": ["batch", "loss"], "close": []}
    assert events(directory, "compared") == [(3, facts)]


def test_I34_the_repeated_step_finds_lost_state(directory):
    train(directory, fails="forward")
    train(directory, scale=1.5, if_changed="lost")
    assert [step for step, _ in events(directory, "diverged")] == [3]


def test_no_step_is_repeated_if_the_interrupted_one_has_a_loss(directory):
    train(directory, fails="backward")
    train(directory)
    assert resumed_steps(directory) == [3]


@pytest.mark.parametrize("oldest_step", [None, 3])
def test_I27_no_step_is_repeated_that_may_have_changed_a_file(directory, monkeypatch, oldest_step):
    monkeypatch.setattr(stages, "oldest_harmless_step", lambda: oldest_step)
    train(directory, fails="forward")
    train(directory)
    assert resumed_steps(directory) == [3]


@pytest.mark.parametrize("options", [{"lose_at_most": "3 steps"}, {"keep": 1}])
def test_neither_a_due_checkpoint_nor_the_only_one_is_given_up(directory, options):
    train(directory, fails="forward", **options)
    wait_until(lambda: status(directory).phase == "idle", "step 3 is stored")
    train(directory, **options)
    assert resumed_steps(directory) == [3]


def test_a_run_that_was_not_interrupted_repeats_nothing(directory):
    train(directory)
    train(directory)
    assert resumed_steps(directory) == [9]
