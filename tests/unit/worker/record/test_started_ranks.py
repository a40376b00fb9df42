"""The ranks that a script starts by itself must agree on whether a launch has been edited."""

import os

import pytest

from unbroken.worker import recording
from unbroken.worker.link import LAUNCH_FILE, Launch


@pytest.mark.parametrize(
    ("child", "recorded"),
    [
        ("/job/train.py --lr 1 hydra.job.name=train_ddp_process_1", "--lr 1"),
        ("train.py --rank 1 --lr 1", "--lr 1"),
        ("train.py --lr 2", "--lr 2"),
        ("worker.py --lr 1 --epochs 3", "--lr 1 --epochs 3"),
    ],
)
def test_arguments_that_a_script_adds_for_its_own_ranks_are_no_edit(
    child, recorded, tmp_path, monkeypatch
):
    link = tmp_path / "link"
    link.touch()
    monkeypatch.setenv(LAUNCH_FILE, str(link))
    monkeypatch.setattr(os, "getppid", os.getpid)
    launch = Launch(id="first", round="first-0")
    recording._describe(launch, ["train.py", "--lr", "1"], is_child=False)
    process = recording._describe(launch, child.split(), is_child=True)
    assert process.arguments == recorded.split()
