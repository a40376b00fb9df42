"""Preparing for ranks that a script spawns must not disturb other workers."""

import os
from multiprocessing.process import BaseProcess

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
