"""`snapshot_every`: snapshots that shorten a recovery and are not written to storage."""

import threading

import pytest
import torch

import unbroken
from tests.rigs.fake_trainer import FakeJob, status
from tests.rigs.journals import journal
from tests.rigs.launch import finish
from tests.rigs.tiny_run import commits, end_agent, loss_of, open_run
from tests.rigs.torture_runs import launch, reference
from tests.rigs.waiting import wait_until
from unbroken.core.ports import arm
from unbroken.core.protocol.messages import Rules, Status, StatusReply
from unbroken.training.snapshots import memory_schedule


@pytest.mark.long
def test_I13_a_killed_worker_resumes_from_a_snapshot_that_was_not_on_disk(tmp_path):
    reference(tmp_path / "whole", 40)
    kill = {"at": "step.forward", "step": 30, "rank": 2, "generation": 0, "action": "kill"}
    env = {
        "TORTURE_INTERVAL": "100 steps",
        "TORTURE_SLEEP": "0.02",
        "UNBROKEN_SNAPSHOT_EVERY": "2 steps",
    }
    code, _, err = finish(launch(tmp_path / "run", 40, ranks=3, faults=[kill], **env))
    assert code == 0, err
    records = journal(tmp_path / "run")
    _, resumed = (record for record in records if "loaded_root" in record)
    assert resumed["source"] == "memory" and 0 < resumed["base_step"] < 30
    assert [record["step"] for record in records if "rank_roots" in record] == [
        0,
        resumed["base_step"],
        40,
    ]
    assert unbroken.open(tmp_path / "run").certify(tmp_path / "whole").grade == "exact"


def test_only_saves_and_closing_persist_a_snapshot(directory):
    run = open_run(
        directory, lose_at_most="4 steps", snapshot_every="1 step", keep=10, total_steps=100
    )
    for batch in run:
        if run.completed == 9:
            break
        for micro in batch:
            micro.backward(loss_of(run.model, micro))
        run.step()
        if run.completed % 4 == 0:
            run.save(wait=True)
    run.close()
    end_agent(directory)  # it may not have written the last events yet
    assert [commit.step for commit in commits(directory)] == [0, 4, 8, 9]
    assert {5, 9} <= {
        record["step"] for record in journal(directory) if record.get("name") == "captured"
    }


@pytest.mark.long
@pytest.mark.deadline
def test_I13_by_default_a_killed_worker_resumes_from_a_recent_step(tmp_path):
    reference(tmp_path / "whole", 40)
    kill = {"at": "step.forward", "step": 38, "rank": 1, "generation": 0, "action": "kill"}
    code, _, err = finish(
        launch(
            tmp_path / "run",
            40,
            ranks=3,
            faults=[kill],
            TORTURE_INTERVAL="100 steps",
            TORTURE_SLEEP="0.1",
        )
    )
    assert code == 0 and "no snapshot" not in err, err
    records = journal(tmp_path / "run")
    _, resumed = (record for record in records if "loaded_root" in record)
    assert any(record.get("name") == "captured" and 0 < record["step"] < 38 for record in records)
    assert resumed["source"] == "memory" and resumed["base_step"] > 0
    assert unbroken.open(tmp_path / "run").certify(tmp_path / "whole").grade == "exact"


@pytest.fixture
def held_write():
    """Holds the agent's writes until the event is set."""
    release = threading.Event()
    arm("drain.begin", lambda: release.wait(60))
    yield release
    release.set()
    arm("drain.begin", None)


def test_automatic_snapshots_continue_while_a_checkpoint_is_written(
    directory, monkeypatch, held_write
):
    monkeypatch.setattr(memory_schedule, "is_affordable", lambda *_: True)
    run = open_run(directory, lose_at_most="1h", total_steps=100)
    link = run._session.context.connections.link
    for batch in run:
        wait_until(
            lambda: link.ask(Status(), StatusReply)[0].facts["last_ready"] == run.completed,
            "the agent has this step",
            5,
        )
        if run.completed == 5:
            break
        for micro in batch:
            micro.backward(loss_of(run.model, micro))
        run.step()
    assert not commits(directory)
    held_write.set()
    run.close()
    assert [commit.step for commit in commits(directory)] == [0, 5]


def test_the_newest_snapshot_is_held_for_the_restart_even_while_a_checkpoint_is_written(
    directory, held_write
):
    job = FakeJob(str(directory), 2)
    job.start(rules=Rules(persists_all=False))
    job.train(1)
    job.snapshot()
    wait_until(
        lambda: status(job.directory).facts["draining"] == 1, "the checkpoint is being written"
    )
    slots = [rank.freeze(2) for rank in job.ranks]
    job.train(1)
    wait_until(
        lambda: status(job.directory).facts["last_ready"] == 2, "the agent has the memory snapshot"
    )
    assert not slots[0].held
    job.ranks[1].vanish()
    wait_until(lambda: slots[0].held, "it is held", 5)
    job.ranks[0].vanish()
    held_write.set()


def test_automatic_snapshots_of_a_followed_loop_replace_no_checkpoint(directory, monkeypatch):
    monkeypatch.setattr(memory_schedule, "is_affordable", lambda *_: True)
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.AdamW(model.parameters())
    run = unbroken.follow(
        directory, model=model, optimizer=optimizer, lose_at_most="4 steps", keep=10
    )
    link = run._loop.session.context.connections.link
    for step in run.steps(10):
        if step % 4 == 3:
            link.wait_for_step(step - 3, 60)
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        run.step(0.0)
    run.close()
    assert [commit.step for commit in commits(directory)] == [0, 4, 8, 10]
    assert 1 in {
        record["step"] for record in journal(directory) if record.get("name") == "captured"
    }
