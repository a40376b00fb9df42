"""Checkpoints as differences, under a Run: less is written, every one is the state it was, and a
run goes on from any of them.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

import unbroken
from tests.rigs.incremental_job import train
from tests.rigs.tiny_run import agent_pid, commits, end_agent
from tests.rigs.waiting import kill, wait_until
from tests.rigs.warm import start_python
from unbroken.core.errors import NoCheckpoint

pytestmark = pytest.mark.usefixtures("runtime")


def written(directory: Path) -> int:
    return sum(path.stat().st_size for path in (directory / "packs").rglob("*") if path.is_file())


@pytest.mark.long
def test_a_run_with_differences_ends_in_the_same_bits_from_any_of_its_checkpoints(
    tmp_path: Path,
) -> None:
    root = train(tmp_path / "plain", 14)
    for steps in (5, 9, 14):
        found = train(tmp_path / "run", steps, full_every="6 steps")
        end_agent(tmp_path / "run")
    assert found == root
    end_agent(tmp_path / "plain")
    archive = unbroken.open(str(tmp_path / "run"))
    kinds = {step.step: step.kind for step in archive.steps()}
    assert [step for step, kind in kinds.items() if kind == "full"] == [0, 6, 12], (
        "restarts at 5 and 9 do not begin anew"
    )
    assert archive.verify().ok
    assert archive.certify(str(tmp_path / "plain")).grade == "exact"
    whole = unbroken.open(str(tmp_path / "plain"))
    for step in (1, 5, 8, 13):
        ours, theirs = (
            archive.load(step)["model"]["parameters"],
            whole.load(step)["model"]["parameters"],
        )
        assert all(torch.equal(ours[name], theirs[name]) for name in theirs)
    assert written(tmp_path / "run") < 0.6 * written(tmp_path / "plain")


@pytest.mark.long
def test_a_milestone_stands_alone(tmp_path: Path) -> None:
    train(tmp_path / "run", 6, full_every="100 steps", milestone_every="4 steps")
    end_agent(tmp_path / "run")
    kinds = {step.step: step.kind for step in unbroken.open(str(tmp_path / "run")).steps()}
    assert [step for step, kind in kinds.items() if kind == "full"] == [0, 4]


def test_what_full_every_accepts_is_said() -> None:
    with pytest.raises(ValueError, match=r'full_every.*"100 steps"'):
        train(Path("never-made"), 1, full_every="often")


@pytest.mark.long
def test_I3_a_run_that_is_pruned_and_compacted_in_between_ends_in_the_same_bits(
    tmp_path: Path,
) -> None:
    root = train(tmp_path / "plain", 10)
    folder = tmp_path / "run"
    train(folder, 6, full_every="1000 steps")
    end_agent(folder)
    archive = unbroken.open(folder)
    assert [one.step for one in archive.prune(keep=2).stays] == [5, 6]
    before = written(folder)
    made = archive.compact()
    assert made.steps == [5, 6] and made.num_whole > 0
    assert written(folder) < before and archive.verify().ok
    assert train(folder, 10, full_every="1000 steps") == root
    certificate = unbroken.open(folder).certify(tmp_path / "plain")
    assert certificate.grade == "exact", certificate.problems


def read_by(pid: int | None) -> int:
    """Bytes that a process has read so far, from files and elsewhere."""
    return int(re.search(r"rchar: (\d+)", Path(f"/proc/{pid}/io").read_text())[1])  # type: ignore[index]


@pytest.mark.long
@pytest.mark.timeout(180)
def test_I3_I13_a_run_with_differences_that_is_killed_again_and_again_ends_in_the_same_bits(
    tmp_path: Path,
) -> None:
    """The trainer is killed, then trainer and agent: the differences after that are made from slots
    of another life, or are read back.
    """
    root, folder = train(tmp_path / "plain", 16), tmp_path / "run"
    code = "from pathlib import Path\nfrom tests.rigs.incremental_job import train\n"
    code += f"train(Path({str(folder)!r}), 16, full_every='1000 steps')"
    for step in (3, 7):
        trainer = start_python("-c", code, folder=tmp_path)
        wait_until(
            lambda step=step: folder.exists() and agent_pid(folder) and reached(folder) >= step,
            f"step {step}",
            60,
        )  # type: ignore[misc]
        trainer.kill()
        trainer.wait(30)
        if step == 7 and (pid := agent_pid(folder)) is not None:
            kill(pid)
    assert train(folder, 14, full_every="1000 steps")
    agent = agent_pid(folder)
    before = read_by(agent)
    assert train(folder, 16, full_every="1000 steps") == root
    assert read_by(agent) - before < 1_000_000, (
        f"{read_by(agent) - before} bytes for two checkpoints of 2 MB, though the one before was "
        "in memory"
    )
    end_agent(folder)
    archive = unbroken.open(str(folder))
    assert {step.kind for step in archive.steps()[1:]} == {"incremental"}
    assert archive.verify().ok
    certificate = archive.certify(tmp_path / "plain")
    assert certificate.grade == "exact", certificate.problems


def reached(folder: Path) -> int:
    try:
        return max((commit.step for commit in commits(folder)), default=-1)
    except NoCheckpoint:  # it is just being made
        return -1
