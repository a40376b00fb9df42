"""The line with which `unbroken run` ends after a restart."""

import time

from tests.rigs.synthetic_run import uninterrupted
from unbroken.cli.run import _summary
from unbroken.cluster.outcome import Outcome
from unbroken.store.tiers.disk import DiskTier


def test_a_restart_before_the_run_was_opened_is_counted(tmp_path):
    uninterrupted(DiskTier(str(tmp_path)))
    outcome = Outcome(
        exit_code=0, reason="", restarts=1, seconds=time.time(), directory=str(tmp_path)
    )
    assert _summary(outcome).startswith("1 restart in ")
