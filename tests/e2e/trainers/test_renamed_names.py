"""If a library has renamed a private name, a new job runs unprotected or is refused at once."""

import json
import subprocess
import sys

import pytest

from tests.rigs.paths import SCRIPTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]


@pytest.mark.parametrize("stack", ["ddp", "fsdp2", "trainer", "lightning", "follow"])
def test_I23_each_name_that_a_job_uses_may_go(stack, tmp_path):
    command = [sys.executable, SCRIPTS / "renamed_names.py", tmp_path, stack]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    outcomes = dict(map(json.loads, filter(lambda line: line[:2] == '["', done.stdout.split("\n"))))
    assert outcomes["_nothing_at_all"] == "protected"
    # A script that calls `follow` relies on our saves.
    without = "refused" if stack == "follow" else "unprotected"
    assert without in outcomes.values()
    assert {
        name: outcome
        for name, outcome in outcomes.items()
        if outcome not in ("protected", "unprotected", without)
    } == {}, f"each trial has a log in {tmp_path}"
