"""The scripts of `tests.rigs.unusual_state` under `follow`, through a real run folder."""

from __future__ import annotations

from pathlib import Path

import pytest

import unbroken
from tests.rigs.resuming import assert_same_model, build, plain, plain_step
from tests.rigs.tiny_run import end_agent
from tests.rigs.unusual_state import SCRIPTS, STEPS

pytestmark = pytest.mark.long


@pytest.mark.parametrize("name", SCRIPTS)
def test_follow_resumes_from_disk(tmp_path: Path, name: str) -> None:
    for first, last in ((0, 5), (5, STEPS)):
        script = build(SCRIPTS[name])
        run = unbroken.follow(
            tmp_path,
            model=script.model,
            optimizer=script.optimizer,
            scheduler=script.scheduler,
            extras=script.extras,
        )
        assert run.completed == first
        for _ in run.steps(last):
            plain_step(script, run.completed + 1)
            run.step()
        run.close()
        end_agent(tmp_path)
    assert_same_model(script, plain(SCRIPTS[name]))
