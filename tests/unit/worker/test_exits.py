"""Which exceptions end an attached process in place, and what such an exit still does."""

import gzip
import subprocess
import sys
from unittest import mock

import pytest

from tests.rigs.paths import SCRIPTS
from unbroken.core.errors import Refused, SaveFailed, StepLost
from unbroken.core.ports import SystemClock
from unbroken.training.own_loops import own_loop
from unbroken.worker import exits, preempt, stages
from unbroken.worker.link import LAUNCH_FILE


class Exited(BaseException):
    pass


@pytest.fixture(autouse=True)
def launched(tmp_path, monkeypatch):
    monkeypatch.setenv(LAUNCH_FILE, str(tmp_path / "link"))
    monkeypatch.setattr(stages, "_stage", "loop")
    monkeypatch.setattr(exits, "exit_without_unwinding", mock.Mock(side_effect=Exited))


@pytest.mark.parametrize("error", [SystemExit, FloatingPointError, RuntimeError, SaveFailed])
def test_the_scripts_own_exceptions_and_a_failed_save_reach_it(error):
    with pytest.raises(error), exits.uncatchable():
        raise error(0)


def test_a_script_that_calls_unbroken_may_catch_its_errors():
    with pytest.raises(StepLost), exits.uncatchable(is_attached=False):
        raise StepLost


def test_a_planned_restart_exits_in_place(monkeypatch):
    monkeypatch.setattr(preempt, "restart_reason", lambda: "a node is drained")
    with pytest.raises(Exited), exits.uncatchable():
        preempt.StopRequest(SystemClock()).exit(None, 1)
    exits.exit_without_unwinding.assert_called_once_with(0)


def test_I28_a_refusal_at_the_end_of_the_repeated_code_exits_in_place(monkeypatch):
    monkeypatch.setattr(own_loop, "has_trained", lambda: True)
    monkeypatch.setattr(exits, "report_error", mock.Mock())
    loop = mock.Mock(**{"state.settle.side_effect": Refused("a result is lost")})
    with pytest.raises(Exited):
        own_loop.OwnLoop.settle(loop)
    exits.exit_without_unwinding.assert_called_once_with(4)


@pytest.mark.long
def test_files_are_closed_although_helpers_wait_for_a_finally(tmp_path):
    command = [sys.executable, SCRIPTS / "waiting_helpers.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (1, "exit handler\n")
    assert gzip.decompress((tmp_path / "log.gz").read_bytes()) == b"row"


@pytest.mark.parametrize(("kind", "has_traceback"), [(Refused, False), (ValueError, True)])
def test_a_refusal_is_printed_without_a_traceback(
    kind, has_traceback, tmp_path, monkeypatch, capsys
):
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(tmp_path / "error.json"))
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    for name in ("last_type", "last_value", "last_traceback"):
        monkeypatch.setattr(sys, name, None, raising=False)
    with pytest.raises(kind) as raised:
        raise kind("use a new run folder")
    exits.report_error(raised.value)
    printed = capsys.readouterr().err
    assert "use a new run folder" in printed
    assert ("Traceback" in printed) == has_traceback
