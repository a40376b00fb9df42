"""A loop whose gradients never repeat their bits."""

import contextlib
import random

import pytest
import torch
from torch import nn

import unbroken
from tests.rigs.journals import events
from tests.rigs.tiny_run import end_agent
from tests.rigs.trailed_job import Crash
from unbroken.core.errors import Refused
from unbroken.training.check_noise import beyond_noise
from unbroken.training.session import step_journal

MIDDLE, STEPS = 4, 7


def train(directory, seed, *, loses="", crashes=False, every="1 steps"):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 32), nn.Dropout(), nn.Linear(32, 8))
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    data = torch.randn(STEPS, 4, 8)
    run = unbroken.follow(directory, model=model, optimizer=optimizer, lose_at_most=every, keep=9)
    with contextlib.suppress(Crash), contextlib.closing(run):
        for index in run.steps(STEPS + 1):
            if index == STEPS and crashes:
                raise Crash
            if index == MIDDLE and loses == "optimizer":
                optimizer.state.clear()
            if index == MIDDLE and loses == "generator":
                torch.manual_seed(0)
            batch = data[index % (MIDDLE if loses == "position" else STEPS)]
            loss = (model(batch) - batch).square().mean()
            loss.backward()
            for parameter in model.parameters():
                parameter.grad *= random.Random(100 * seed + index).gauss(
                    1, 1e-3 * (index >= MIDDLE)
                )
            optimizer.step()
            optimizer.zero_grad()
            run.step(loss)
            if every == "1 steps" or index + 1 == MIDDLE:
                run.save(wait=True)
    end_agent(directory)
    return str(directory)


LOSSES = ["", "optimizer", "generator", "position"]


@pytest.mark.checkpoints_only
@pytest.mark.matrix(quick=1)
@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
@pytest.mark.parametrize("loses", LOSSES)
def test_a_restart_stops_only_for_lost_state(directory, monkeypatch, capsys, loses):
    monkeypatch.setattr(step_journal, "nondeterminism", lambda *_: ("noisy",))
    train(directory, 1, crashes=True, every="1h")
    if loses:
        with pytest.raises(Refused, match="recomputed with a different"):
            train(directory, 2, loses=loses, every="1h")
        return
    train(directory, 2, every="1h")
    certificate = unbroken.open(directory).certify()
    assert certificate.superseded_equal is False
    assert certificate.grade == "sequence"
    assert "WARNING" not in capsys.readouterr().err and not events(directory, "diverged")


@pytest.mark.matrix(quick=1)
@pytest.mark.usefixtures("runtime")
@pytest.mark.parametrize("loses", LOSSES)
def test_check_finds_lost_state_in_the_noise(tmp_path, loses):
    resumes = [train(tmp_path / str(seed), seed, loses=loses) for seed in (1, 2)]
    step, parts = beyond_noise(train(tmp_path / "whole", 0), *resumes, middle=MIDDLE)
    assert step == (MIDDLE + 1 if loses else None)
    assert ("/rng" in parts) == (loses == "generator")
