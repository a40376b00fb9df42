"""`log`, `save`, `eval` and `once` take the same arguments and do the same under every
loop driver.
"""

import importlib.util
import inspect
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import unbroken
from tests.rigs import drivers
from tests.rigs.drivers import EPOCHS, STEPS
from tests.rigs.tiny_run import commits
from unbroken.loggers.rows import Rows
from unbroken.store.tiers.choose import tier_at

IS_JAX = os.environ.get("TEST_DRIVER") == "jax"
NAMES = ["jax"] if IS_JAX else ["run", "follow", "follow_with_a_stream", "accelerate"]
LAST = STEPS * EPOCHS

pytestmark = [pytest.mark.usefixtures("runtime"), *[pytest.mark.long] * IS_JAX]


class Killed(Exception):
    pass


@pytest.fixture(params=NAMES)
def train(request):
    return getattr(drivers, f"under_{request.param}")


def test_the_methods_have_the_same_arguments(train, directory):
    run = train(directory, lambda *_: None)
    for name in ("log", "save", "eval", "once"):
        assert inspect.signature(getattr(type(run), name)) == inspect.signature(
            getattr(unbroken.Run, name)
        ), name


def test_metrics_of_a_step_and_of_an_epoch_reach_the_steps_row(train, directory):
    def code(run, place, _):
        run.log({f"{place}/number": run.completed}, **{place: 0.5} if place == "epoch" else {})

    train(directory, code)
    rows = [row.values for row in Rows(tier_at(str(directory))).after(0, LAST - 1)]
    assert [row["step/number"] for row in rows] == list(range(1, LAST))
    assert [
        (row["step/number"], row["epoch/number"], row["epoch"]) for row in rows if "epoch" in row
    ] == [(3, 3, 0.5), (6, 6, 0.5)]


@pytest.mark.matrix(quick=4)
@pytest.mark.parametrize(("asked_in", "step"), [("step", 2), ("epoch", STEPS), ("epoch", LAST)])
@pytest.mark.parametrize("interval", ["1 step", "1h"])
def test_a_save_that_waits_is_durable_before_the_next_step(
    train, directory, asked_in, step, interval
):
    def code(run, place, _):
        if (place, run.completed) == (asked_in, step):
            run.save(milestone=True, wait=True)
        assert run.completed != step + 1 or step in [commit.step for commit in commits(directory)]

    train(directory, code, lose_at_most=interval)
    assert [commit.step for commit in commits(directory) if commit.milestone] == [step]
    assert unbroken.open(directory).certify().certified


def test_an_evaluation_does_not_change_the_training(train, directory):
    def evaluate(run, _, model):
        with run.eval():
            assert model is None or not (model.training or model(torch.rand(4, 2)).requires_grad)

    run = train(directory / "evaluated", evaluate)
    evaluate(run, "after the loop", None)
    train(directory / "plain", lambda *_: None)
    assert unbroken.open(directory / "evaluated").certify(directory / "plain").grade == "exact"


@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_an_effect_is_repeated_only_if_no_checkpoint_has_its_key(train, directory):
    effects, kills = [], [5]

    def code(run, place, _):
        for key, first_step in (("saved", 1), ("lost", 5)):
            if run.completed >= first_step and run.once(key):
                effects.append(key)
        if place == "epoch":
            run.save(wait=True)
        if run.completed in kills:
            kills.clear()
            raise Killed

    with pytest.raises(Killed):
        train(directory / "hit", code, lose_at_most="1h")
    train(directory / "hit", code, lose_at_most="1h")
    assert effects == ["saved", "lost", "lost"]
    train(directory / "whole", lambda *_: None)
    assert unbroken.open(directory / "hit").certify(directory / "whole").grade == "exact"


@pytest.mark.long
@pytest.mark.skipif(
    IS_JAX or not importlib.util.find_spec("jax"), reason="needs jax, and a process without it"
)
def test_jax_does_all_of_this(tmp_path):
    """In a process of its own, because one that has started JAX's threads must not fork."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-m",
        "long",
        "--basetemp",
        str(tmp_path / "tests"),
        __file__,
    ]
    environment = os.environ | {"TEST_DRIVER": "jax", "JAX_PLATFORMS": "cpu"}
    done = subprocess.run(
        command,
        env=environment,
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout


@pytest.mark.skipif(IS_JAX, reason="needs a driver of torch")
@pytest.mark.parametrize("train", ["follow", "follow_with_a_stream", "accelerate"], indirect=True)
@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_I21_a_run_that_cannot_be_saved_says_so_and_trains_to_its_end(train, directory, capsys):
    """`Run` copies its extras before each step, and raises there."""
    extras = {"hook": None}
    run = train(
        directory, lambda *_: extras.update(hook=print), extras=extras, lose_at_most="2 steps"
    )
    assert run.completed == LAST
    assert "not protected since step 0: extras" in capsys.readouterr().err
