"""A launch with the same command sees the checkpoint that it names in another way."""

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
        assert not Path("out/checkpoint-4").exists()


@pytest.mark.parametrize("variable", ["OUTPUT", "MODEL_DIR"])
def test_a_variable_with_the_output_folder_shows_no_checkpoint(trained, monkeypatch, variable):
    monkeypatch.setenv(variable, "out")
    with trained.start(launch="second"):
        assert not any(Path(checkpoint).exists() for checkpoint in FILES)


def test_an_output_folder_with_the_name_of_a_checkpoint_stays_hidden(job, monkeypatch):
    monkeypatch.setenv("OUTPUT", "step1")
    with job.start():
        Path("step1").mkdir()
        job.train()
        Path("step1/model.pt").write_bytes(b"state")
    with job.start(launch="second"):
        assert not Path("step1").exists()
