"""Starting a detached module, as the agent is started."""

import pytest

from tests.rigs.waiting import wait_until
from unbroken.core.os import start_module

pytestmark = pytest.mark.long


def test_the_pid_is_returned_without_pythonunbuffered(tmp_path):
    (tmp_path / "own_pid.py").write_text("import os; print(os.getpid())")
    pid = start_module("own_pid", [], {"PYTHONPATH": str(tmp_path)}, str(tmp_path / "log"))
    assert int(wait_until((tmp_path / "log").read_text, "the module prints", 60)) == pid
