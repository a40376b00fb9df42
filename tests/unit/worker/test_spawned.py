"""Preparing for ranks that a script spawns must not disturb other workers."""

import multiprocessing
import os
import signal
import sys
import time
from multiprocessing.process import BaseProcess
from types import SimpleNamespace
from unittest import mock

import pytest
from torch.multiprocessing.spawn import ProcessContext, ProcessExitedException

from unbroken.worker import spawned
from unbroken.worker.link import RankExited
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
    context = type("ProcessContext", (), {"join": mock.Mock(side_effect=error), "sentinels": {}})
    monkeypatch.setattr(spawned, "report_error", print)
    monkeypatch.setattr(spawned, "report_exit", int)
    monkeypatch.setattr(spawned, "exit_without_unwinding", sys.exit)
    spawned._fail_with_ranks(
        SimpleNamespace(ProcessContext=context, ProcessExitedException=ProcessExitedException),
        is_attached=True,
    )
    with pytest.raises(ProcessExitedException if is_caught else SystemExit):
        context().join()


@pytest.fixture
def ranks(tmp_path):
    """Yield the context of two ranks. Rank 0 outlasts SIGTERM, as in a collective of NCCL."""
    fork = multiprocessing.get_context("fork")
    processes = [fork.Process(target=time.sleep, args=(60,)) for _ in range(2)]
    before = signal.getsignal(signal.SIGTERM)
    for process, handler in zip(processes, (signal.SIG_IGN, signal.SIG_DFL), strict=True):
        signal.signal(signal.SIGTERM, handler)
        process.start()
    signal.signal(signal.SIGTERM, before)
    kind = type("ProcessContext", (ProcessContext,), {})
    spawned._fail_with_ranks(
        SimpleNamespace(ProcessContext=kind, ProcessExitedException=ProcessExitedException),
        is_attached=False,
    )
    yield kind(processes, [str(tmp_path / "no error")] * 2)
    for process in processes:
        process.kill()
        process.join()


@pytest.mark.long
def test_a_killed_rank_is_reported_at_once_and_its_peers_are_not_waited_for(ranks, monkeypatch):
    survivor, killed = ranks.processes
    told = []
    monkeypatch.setattr(spawned, "tell", lambda end: told.append((end, survivor.is_alive())))
    assert ranks.join(0.01) is False
    killed.kill()
    began_s = time.monotonic()
    with pytest.raises(ProcessExitedException, match="process 1 terminated with signal SIGKILL"):
        ranks.join()
    assert time.monotonic() - began_s < 15 and not survivor.is_alive()
    assert told[0] == (RankExited(1, -signal.SIGKILL, killed.pid), True)


@pytest.mark.long
@pytest.mark.parametrize(
    ("number", "given", "waits"), [(signal.SIGTERM, None, [30]), (signal.SIGKILL, 7, [7, 7])]
)
def test_peers_keep_their_time_to_save_at_a_stop_or_if_the_script_grants_it(
    ranks, number, given, waits
):
    ranks._join_procs_with_timeout = mock.Mock()
    os.kill(ranks.pids()[1], number)
    with pytest.raises(ProcessExitedException):
        ranks.join(grace_period=given)
    assert ranks._join_procs_with_timeout.call_args_list == [mock.call(one) for one in waits]
