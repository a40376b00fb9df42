"""Starting a detached module, as the agent is started."""

import os

import pytest

from tests.rigs.waiting import wait_until
from unbroken.core.host.os import start_module

pytestmark = pytest.mark.long


def test_the_pid_is_returned_without_pythonunbuffered(tmp_path):
    (tmp_path / "own_pid.py").write_text("import os; print(os.getpid())")
    pid = start_module("own_pid", [], {"PYTHONPATH": str(tmp_path)}, str(tmp_path / "log"))
    assert int(wait_until((tmp_path / "log").read_text, "the module prints", 60)) == pid


@pytest.mark.parametrize(
    ("launcher", "stays"), [("", False), ("this process", False), ("its parent", True)]
)
def test_it_shares_the_session_only_of_a_launchers_worker(tmp_path, monkeypatch, launcher, stays):
    monkeypatch.setenv(
        "UNBROKEN_LAUNCHER_PID",
        str({"this process": os.getpid(), "its parent": os.getppid()}.get(launcher, "")),
    )
    (tmp_path / "ids.py").write_text("import os; print(os.getpgid(0), os.getsid(0))")
    pid = start_module("ids", [], {"PYTHONPATH": str(tmp_path)}, str(tmp_path / "log"))
    group, session = map(
        int, wait_until((tmp_path / "log").read_text, "the module prints", 60).split()
    )
    assert (group, session) == (pid, os.getsid(0) if stays else pid)
