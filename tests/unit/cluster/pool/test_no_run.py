"""An attached job that opens no run is told so after some minutes (I21)."""

from types import SimpleNamespace

import pytest

from unbroken.cluster.pool.no_run import PATIENCE_S, WARNING, NoRunWarning
from unbroken.core.launch.attachment import ATTACHMENT, Attachment
from unbroken.worker.link import Joined, Opened


@pytest.mark.parametrize(
    ("request_", "told"),
    [(None, [WARNING]), (Opened("run", "main", 0, 0), []), (Joined("launcher"), [])],
)
def test_only_a_job_without_a_run_or_a_launcher_of_its_own_is_warned_once(
    links, monkeypatch, request_, told
):
    monkeypatch.setenv(ATTACHMENT, Attachment(directory="run").encoded())
    said, now_s = [], [0.0]
    warning = NoRunWarning(links, SimpleNamespace(monotonic=lambda: now_s[0]), said.append)
    warning.look()
    assert not said
    if request_ is not None:
        links.take(1, request_)
    now_s[0] = PATIENCE_S
    warning.look()
    warning.look()
    assert said == told
