"""The node agent is killed or frozen where no later step heals it: a save that is waited for, and
the end (I9, I11).
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

import unbroken
from tests.rigs.fake_trainer import prepared_agent
from tests.rigs.tiny_run import agent_pid, commits, end_agent, loss_of, open_run
from tests.rigs.waiting import kill, wait_until
from unbroken.agent import client as agent_client

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore::unbroken.SaveWarning"),
    pytest.mark.timeout(120),
]


def trained(
    directory: Path, kill_at: int | None, *, wait: bool, leave_at: int | None = None
) -> int:
    """Train three steps, each saved; the agent is killed in the step `kill_at`. Steps done."""
    run = open_run(directory, total_steps=3, lose_at_most="100 steps")
    for batch in run:
        for micro in batch:
            micro.backward(loss_of(run.model, micro))
        assert run.step()
        run.save(wait=wait)
        if run.completed == kill_at:
            kill(agent_pid(directory))
        if run.completed == leave_at:
            break
    done = run.completed
    run.close()
    return done


@pytest.mark.real
def test_I9_an_agent_killed_in_the_step_of_a_save_that_is_waited_for_costs_nothing(
    tmp_path: Path, runtime: None
) -> None:
    """The save returns when another agent has made it durable, and the run goes on."""
    directory = tmp_path / "run"
    assert trained(directory, 2, wait=True) == 3
    assert [commit.step for commit in commits(directory)] == [1, 2, 3]
    end_agent(directory)


def test_I9_an_agent_that_dies_while_it_writes_what_is_waited_for_costs_nothing(
    tmp_path: Path, runtime: None
) -> None:
    directory = tmp_path / "run"
    prepare = (
        'seen = []\narm("drain.before_commit", lambda: seen.append(1) or (len(seen) > 2 and '
        "os.kill(os.getpid(), signal.SIGKILL)))"
    )
    with prepared_agent(str(directory), prepare) as pid:
        assert trained(directory, None, wait=True) == 3
        assert agent_pid(directory) != pid, "it has died"
    assert [commit.step for commit in commits(directory)] == [1, 2, 3]
    end_agent(directory)


def test_I9_an_agent_killed_before_a_run_is_closed_after_break_costs_nothing(
    tmp_path: Path, runtime: None
) -> None:
    directory = tmp_path / "run"
    assert trained(directory, 2, wait=False, leave_at=2) == 2
    assert commits(directory)[-1].step == 2
    end_agent(directory)


def freeze_agent(pid: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the timeout only now, because a healthy agent on a busy machine can miss it."""
    os.kill(pid, signal.SIGSTOP)
    monkeypatch.setattr(agent_client, "REPLY_TIMEOUT_S", 2.0)


@pytest.mark.real
def test_I11_a_frozen_agent_does_not_hold_up_the_end_for_long_and_is_named(
    tmp_path: Path,
    runtime: None,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    directory = tmp_path / "run"
    monkeypatch.setattr(agent_client, "WAIT_NEWS_S", 0.2)
    run = open_run(directory, total_steps=3, lose_at_most="100 steps")
    pid = 0
    with pytest.raises(
        unbroken.GaveUp, match="step 3 is not known to be durable: the node agent does not answer"
    ) as told:
        for batch in run:
            for micro in batch:
                micro.backward(loss_of(run.model, micro))
            assert run.step()
            if run.completed == 3:
                pid = agent_pid(directory) or 0
                freeze_agent(pid, monkeypatch)
    assert "Older checkpoints are untouched" in str(told.value)
    words = (
        "waiting until the checkpoint of step 3 is durable, for at most 1800 s (2 s if the node "
        "agent does not answer)"
    )
    assert capfd.readouterr().err.count(words) == 1
    os.kill(pid, signal.SIGCONT)
    wait_until(
        lambda: [commit.step for commit in commits(directory)][-1:] == [3],
        "the agent goes on and writes what it has",
    )
    wait_until(lambda: agent_pid(directory) is None, "it ends")


def test_during_a_stop_only_the_launcher_names_a_time_limit(tmp_path, runtime, monkeypatch, capfd):
    """Its grace period is far shorter than the worker's own wait."""
    monkeypatch.setattr(agent_client, "WAIT_NEWS_S", 0.2)
    run = open_run(tmp_path / "run", total_steps=3, lose_at_most="100 steps")
    monkeypatch.setenv("UNBROKEN_LAUNCH_FILE", str(tmp_path / "launcher"))
    pid = agent_pid(tmp_path / "run")
    try:
        with pytest.raises(SystemExit):
            for batch in run:
                for micro in batch:
                    micro.backward(loss_of(run.model, micro))
                signal.raise_signal(signal.SIGTERM)
                assert run.step()
                freeze_agent(pid, monkeypatch)
    finally:
        os.kill(pid, signal.SIGCONT)
    assert "waiting until" not in capfd.readouterr().err
