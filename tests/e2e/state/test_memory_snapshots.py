"""`snapshot_every`: snapshots that shorten a recovery and are not written to storage."""

import pytest

import unbroken
from tests.rigs.tiny_run import commits, loss_of, open_run
from tests.rigs.torture_runs import finish, journal, launch, reference


@pytest.mark.long
def test_I13_a_killed_worker_resumes_from_a_snapshot_that_was_not_on_disk(tmp_path):
    reference(tmp_path / "whole", 40)
    kill = {"at": "step.forward", "step": 30, "rank": 2, "generation": 0, "action": "kill"}
    env = {"TORTURE_INTERVAL": "100 steps", "TORTURE_SLEEP": "0.02", "UNBROKEN_SNAPSHOT_EVERY": "2 steps"}
    code, _, err = finish(launch(tmp_path / "run", 40, ranks=3, faults=[kill], **env))
    assert code == 0, err
    records = journal(tmp_path / "run")
    _, resumed = (record for record in records if "loaded_root" in record)
    assert resumed["source"] == "memory" and 0 < resumed["base_step"] < 30
    assert [record["step"] for record in records if "rank_roots" in record] == [0, resumed["base_step"], 40]
    assert unbroken.open(tmp_path / "run").certify(tmp_path / "whole").grade == "exact"


def test_only_saves_and_closing_persist_a_snapshot(directory):
    run = open_run(directory, lose_at_most="4 steps", snapshot_every="1 step", keep=10, total_steps=100)
    for batch in run:
        if run.completed == 9:
            break
        for micro in batch:
            micro.backward(loss_of(run.model, micro))
        run.step()
        if run.completed % 4 == 0:
            run.save(wait=True)
    run.close()
    assert [commit.step for commit in commits(directory)] == [0, 4, 8, 9]
    assert {5, 9} <= {record["step"] for record in journal(directory) if record.get("name") == "captured"}
