"""A program that its placeholder runs again must not take an emptied pipe for empty input."""

import subprocess
import sys

import pytest

from unbroken.worker.attach.placeholder import USED_UP

RUNS_TWICE = """
import sys
from types import SimpleNamespace
from unbroken.worker.attach import placeholder

answers = iter([{}, {}, None])
placeholder.ask = lambda *_: SimpleNamespace(variables=next(answers), is_preparation=False)
placeholder.fork_program(SimpleNamespace(link="", supervisor=0), ["train.py"])
print(repr(sys.stdin.read()))
"""


@pytest.mark.long
def test_a_restart_that_reads_an_emptied_pipe_is_stopped():
    done = subprocess.run(
        [sys.executable, "-c", RUNS_TWICE],
        input="lr: 1",
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout == "'lr: 1'\n" and USED_UP in done.stderr
