"""`unbroken.follow` ends in the bits of the loop without unbroken, wherever it is interrupted."""

import contextlib
import json

import pytest
import torch
from torch.utils.data import DataLoader, WeightedRandomSampler

import unbroken
from tests.rigs.launch import start_job
from tests.scripts.plain_loops import Augmented, Killed, Stream, epochs

LOADERS = {
    "shuffled": lambda: DataLoader(Augmented(), 2, shuffle=True),
    "own generator": lambda: DataLoader(
        Augmented(), 2, shuffle=True, generator=torch.Generator().manual_seed(4)
    ),
    "weighted": lambda: DataLoader(Augmented(), 2, sampler=WeightedRandomSampler(range(1, 15), 14)),
    "workers": lambda: DataLoader(Augmented(), 2, shuffle=True, num_workers=2),
    "persistent workers": lambda: DataLoader(
        Augmented(), 2, shuffle=True, num_workers=2, persistent_workers=True
    ),
    "iterable": lambda: DataLoader(Stream(), 2),
    "list": lambda: list(DataLoader(Augmented(), 2)),
}


@pytest.mark.checkpoints_only
@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(
    ("name", "accumulation"), [("shuffled", 3), ("workers", 2), *((name, 1) for name in LOADERS)]
)
def test_I13_an_interrupted_loop_has_the_plain_loops_bits(directory, name, accumulation):
    # Counted from each restart: at the start, inside and at the end of epochs.
    for kill_at in (1, 3, 4, 6, 3, 4, 5, 3, 7):
        with pytest.raises(Killed):
            epochs(directory, LOADERS[name], kill_at=kill_at, accumulation=accumulation)
    assert epochs(directory, LOADERS[name], accumulation=accumulation) == epochs(
        None, LOADERS[name], accumulation=accumulation
    )
    certificate = unbroken.open(directory).certify()
    assert (certificate.grade, certificate.final_step, certificate.superseded_equal) == (
        "sequence",
        3 * (7 // accumulation),
        True,
    )


@pytest.mark.long
def test_a_finished_run_does_nothing_and_can_be_extended(directory):
    assert epochs(directory, num=1) == epochs(directory, num=1) == epochs(None, num=1)
    assert epochs(directory, num=2) == epochs(None, num=2)


@pytest.mark.long
def test_early_stopping_is_saved_and_a_restart_by_the_launcher_trains_no_further(
    directory, monkeypatch
):
    stopped = epochs(directory, stop_after=0)
    assert unbroken.open(directory).steps()[-1].step == 7
    with monkeypatch.context() as patch:
        patch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
        assert epochs(directory, stop_after=0) == stopped
    assert epochs(directory) == epochs(None)


@pytest.mark.checkpoints_only
def test_lost_state_stops_the_resume_or_else_lowers_the_grade(directory, capsys):
    def train(kill_at=None, **options):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        run = unbroken.follow(
            directory, model=model, optimizer=optimizer, lose_at_most="2 steps", **options
        )
        with contextlib.suppress(Killed):
            for untracked, step in enumerate(run.steps(5)):
                if step == kill_at:
                    raise Killed
                loss = model(torch.ones(1) * untracked)
                loss.backward()
                optimizer.step()
                run.step(loss)

    train(kill_at=3)
    with pytest.raises(unbroken.Refused, match="UNBROKEN_IF_CHANGED=lost"):
        train()
    train(if_changed="lost")
    assert capsys.readouterr().err.count("step 3 was recomputed with a different loss") == 1
    assert unbroken.open(directory).certify().grade == "inexact"


@pytest.mark.long
@pytest.mark.parametrize(("loop", "ranks", "steps"), [("ddp", 3, 11), ("epochs", 1, 21)])
def test_I13_killed_processes_end_in_the_plain_loops_bits(tmp_path, loop, ranks, steps):
    # Step 7 ends an epoch.
    places = [("step.forward", 4), ("capture.begin", 7), ("step.applied", 10)]
    faults = [
        {"at": at, "step": step, "rank": number % ranks, "generation": number}
        for number, (at, step) in enumerate(places)
    ]
    env = {"UNBROKEN_FAULTS": json.dumps(faults)}
    process = start_job(
        "--nproc-per-node",
        str(ranks),
        "-m",
        "tests.scripts.plain_loops",
        loop,
        tmp_path / "run",
        env=env,
    )
    out, err = process.communicate()
    assert (process.returncode, out.strip()) == (0, "same bits"), err
    certificate = unbroken.open(tmp_path / "run").certify()
    assert (certificate.grade, certificate.generations, certificate.final_step) == (
        "sequence",
        4,
        steps,
    )


@pytest.mark.long
def test_a_script_without_a_process_group_is_told_why_it_cannot_use_two_ranks(tmp_path):
    process = start_job(
        "--nproc-per-node",
        "2",
        "--max-restarts",
        "0",
        "examples/train_follow.py",
        tmp_path / "run",
        "1",
    )
    _, err = process.communicate()
    assert (
        process.returncode
        and "has started 2 processes, but the script trains as a single one" in err
    )
