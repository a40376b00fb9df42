"""Sixteen real launchers, each on a host of its own."""

import pytest

from tests.rigs.launch import fault
from tests.rigs.torture_nodes import (
    assert_exact,
    start_sources,
    torture_cluster,
    wait_for_lease,
    whole,  # noqa: F401
)
from tests.rigs.warm import search_path

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(1800)]

AS_IN_A_LARGE_JOB = """
import sys
if "unbroken.cluster.launch" in sys.orig_argv:  # the process that the launchers are forked from
    from unbroken.cluster.leader import mailbox
    mailbox.MAX_LISTED_NODES, mailbox.NUM_DEPUTIES = 4, 4
"""
"""Only nodes 1, 5, 9 and 13 then know all members."""


def test_I13_four_nodes_are_lost_at_once_with_the_leader_and_a_deputy(tmp_path, whole, monkeypatch):  # noqa: F811
    # All nodes import torch on the same few cores.
    monkeypatch.setattr("tests.rigs.nodes.TIMEOUT_S", 900)
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(AS_IN_A_LARGE_JOB)
    env = {
        "PYTHONPATH": f"{tmp_path}/site:{search_path()}",
        "UNBROKEN_NODE_TIMEOUT_S": "300",
        "UNBROKEN_HANG_TIMEOUT": "1h",
    }
    flags = ["--rdzv-conf=last_call_timeout=400,join_timeout=900"]
    options = {"backend": "static", "workers": 1, "env": env | {"UNBROKEN_HEALTH": "false"}}
    with torture_cluster(tmp_path, fault("stop", 0, 5, 0), **options) as cluster:
        nodes = [cluster.start(index, *flags, nodes="12:16") for index in range(16)]
        wait_for_lease(cluster, tmp_path, 1)
        lost = [nodes.pop(index) for index in (10, 7, 1, 0)]
        for node in lost:
            node.freeze()
        for node in lost:
            node.kill()
        assert [node.wait() for node in nodes] == [0] * 12
    (successor,) = [node.index for node in nodes if "now leads the job" in node.stderr]
    assert successor in (5, 9, 13)
    assert [size for _, size in start_sources(tmp_path)] == [16, 12]
    assert_exact(tmp_path, whole)
