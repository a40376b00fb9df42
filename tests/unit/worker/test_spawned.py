"""Preparing for ranks that a script spawns must not disturb other workers."""

import os
import sys
from multiprocessing.process import BaseProcess
from types import SimpleNamespace
from unittest import mock

import pytest
from torch.multiprocessing.spawn import ProcessExitedException

from unbroken.worker import spawned
from unbroken.worker.spawned import support_spawned_ranks


def test_no_variable_is_looked_up_where_a_hot_standby_would_wait_for_it(monkeypatch):
    kind, start, observed = type(os.environ), BaseProcess.start, []
    getitem = kind.__getitem__
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
    monkeypatch.setenv("MASTER_PORT", "1")
    monkeypatch.setattr(BaseProcess, "start", start)
    with monkeypatch.context() as patch:
        patch.setattr(
            kind,
            "__getitem__",
            lambda self, name: (
                observed.extend([name] * (self is os.environ)),
                getitem(self, name),
            )[1],
        )
        support_spawned_ranks()
    assert observed == [] and BaseProcess.start is not start


@pytest.mark.parametrize(("exit_code", "is_caught"), [(-9, False), (3, True)])
def test_I28_a_script_can_catch_the_exit_of_its_rank_but_not_its_loss(
    monkeypatch, exit_code, is_caught
):
    """A script that went on after a killed rank would not be restarted."""
    error = ProcessExitedException("process 1 has ended", 1, 1000, exit_code)
    context = type("ProcessContext", (), {"join": mock.Mock(side_effect=error)})
    monkeypatch.setattr(spawned, "report_error", print)
    monkeypatch.setattr(spawned, "report_exit", int)
    monkeypatch.setattr(spawned, "exit_without_unwinding", sys.exit)
    spawned._fail_with_ranks(
        SimpleNamespace(ProcessContext=context, ProcessExitedException=ProcessExitedException),
        is_attached=True,
    )
    with pytest.raises(ProcessExitedException if is_caught else SystemExit):
        context().join()
