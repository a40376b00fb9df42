"""A launch with the same command sees the checkpoint that it names in another way."""

import os
from pathlib import Path

import pytest

FILES = {
    "out/checkpoint-2": "out/checkpoint-2/rng_state_1.pth",
    "out/checkpoints/step=2.ckpt": "out/checkpoints/step=2.ckpt",
}


@pytest.fixture
def trained(job):
    """Rank 0 has made the folders, and rank 1 the files."""
    with job.start(round_="first"):
        Path("out").mkdir()
        job.train()
        for name in ("checkpoint-2", "checkpoint-4", "checkpoints"):
            Path("out", name).mkdir()
    with job.start(round_="first", rank=1):
        job.train()
        for file in FILES.values():
            Path(file).write_bytes(b"state")
    return job


@pytest.mark.parametrize("checkpoint", FILES)
@pytest.mark.parametrize("variable", ["RESUME_FROM", "FROM"])
def test_a_variable_shows_the_whole_checkpoint_and_no_other(
    trained, monkeypatch, variable, checkpoint
):
    monkeypatch.setenv(variable, checkpoint)
    with trained.start(launch="second"):
        assert Path(FILES[checkpoint]).exists()
        assert os.path.isdir("out")
        assert os.listdir("out") == [checkpoint.split("/")[1]]


@pytest.mark.parametrize("variable", ["OUTPUT", "MODEL_DIR"])
def test_a_variable_with_the_output_folder_shows_no_checkpoint(trained, monkeypatch, variable):
    monkeypatch.setenv(variable, "out")
    with trained.start(launch="second"):
        assert not list(Path().glob("out/*"))


def test_an_output_folder_with_the_name_of_a_checkpoint_stays_hidden(job, monkeypatch):
    monkeypatch.setenv("OUTPUT", "step1")
    with job.start():
        Path("step1").mkdir()
        job.train()
        Path("step1/model.pt").write_bytes(b"state")
    with job.start(launch="second"):
        assert not Path("step1").exists()


@pytest.mark.parametrize("path", sorted({*FILES, *FILES.values()}))
def test_every_rank_and_restart_of_a_later_launch_finds_a_computed_path(trained, path):
    with trained.start():
        assert not Path(path).exists()
    for round_ in ("by hand", "restart"):
        for rank in range(3):
            with trained.start(launch="second", round_=round_, rank=rank, node=f"n{rank}"):
                assert Path(path).exists()
                assert not Path("out/checkpoint-6").exists()
                trained.train()
                if rank == 2:
                    Path("out/checkpoint-6").mkdir(exist_ok=True)


@pytest.mark.parametrize(("launch", "num_notices"), [("first", 0), ("second", 1)])
@pytest.mark.parametrize("path", ["last.ckpt", "checkpoint_0.pt", "best"])
def test_a_launch_by_hand_says_that_it_hides_any_other_checkpoint(
    job, monkeypatch, caplog, path, launch, num_notices
):
    with job.start():
        job.train()
        Path(path).write_bytes(b"state")
        Path("metrics.csv").write_bytes(b"loss")
    monkeypatch.setenv("FROM", "best")
    with job.start(launch=launch):
        assert not any(Path(name).exists() for name in ("metrics.csv", path, path))
    assert caplog.text.count(f"{path} is hidden") == num_notices
    assert "metrics.csv" not in caplog.text
