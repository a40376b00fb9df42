"""The folder is removed in mid-run and the agent dies with it: training continues unsaved, says so,
and makes nothing anew.
"""

from __future__ import annotations

import contextlib
import shutil
import warnings
from collections.abc import Callable
from pathlib import Path

import pytest

import unbroken
from tests.rigs.tiny_run import agent_pid, commits, loss_of, open_run
from tests.rigs.waiting import kill, wait_until
from unbroken.agent.client import SaveWarning

pytestmark = pytest.mark.long


def train(
    directory: Path, steps: int, strike: Callable[[], None], at: int, wait_until_saved: bool = True
) -> list[str]:
    """Train to the end, striking after step `at`; the SaveWarnings."""
    run = open_run(directory, total_steps=steps)
    with contextlib.closing(run), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for batch in run:
            for micro in batch:
                micro.backward(loss_of(run.model, micro))
            assert run.step()
            if run.completed == at:
                if wait_until_saved:
                    wait_until(
                        lambda: any(c.step == at - 1 for c in commits(directory)),
                        "the step before is on disk",
                        20,
                    )
                strike()
    assert run.completed == steps
    return [str(w.message) for w in caught if issubclass(w.category, SaveWarning)]


def kill_agent(directory: Path) -> None:
    pid = agent_pid(directory)
    assert pid is not None
    kill(pid)


@pytest.mark.real("gone")
@pytest.mark.parametrize("then", ["gone", "empty", "another run"])
def test_I10_a_folder_that_is_gone_is_not_filled_anew_by_another_agent(
    tmp_path: Path, then: str
) -> None:
    directory, other = tmp_path / "run", tmp_path / "other"
    if then == "another run":
        open_run(other, total_steps=1).close()
        kill_agent(other)

    def strike() -> None:
        kill_agent(directory)
        shutil.rmtree(directory)
        if then == "empty":
            directory.mkdir()
        if then == "another run":
            shutil.copytree(other, directory)

    with pytest.raises(unbroken.GaveUp, match=r"not saved: .*folder has been removed or replaced"):
        train(directory, 6, strike, at=3)
    assert agent_pid(directory) is None, "none was started"
    if then == "gone":
        assert not directory.exists()
    else:
        left = (
            {}
            if then == "empty"
            else {
                str(p.relative_to(other)): p.read_bytes() for p in other.rglob("*") if p.is_file()
            }
        )
        assert {
            str(p.relative_to(directory)): p.read_bytes()
            for p in directory.rglob("*")
            if p.is_file()
        } == left


def test_an_agent_that_dies_before_anything_was_saved_is_replaced(tmp_path: Path) -> None:
    """Nothing but the run itself is in the folder then: the plan is a fresh start, and it is this
    run's own.
    """
    directory = tmp_path / "run"
    told = train(directory, 4, lambda: kill_agent(directory), at=1, wait_until_saved=False)
    assert not any("removed" in text for text in told)
    assert commits(directory)[-1].step == 4
