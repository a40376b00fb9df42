"""What a launcher without a free core prepares for a restart, and when."""

import dataclasses
import os
from unittest import mock

import pytest

from tests.rigs.simulated_job import simulated, ticks
from unbroken.cluster.pool.forked import ForkServer
from unbroken.cluster.pool.hot_standby import HotStandbys


@pytest.mark.usefixtures("runtime")
@pytest.mark.parametrize("num_hot", [0, 2])
def test_what_hot_standbys_wait_for_comes_first(tmp_path, monkeypatch, num_hot):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    with simulated(tmp_path, lambda worker: ticks(1000), "--nproc-per-node 2", "a") as job:
        job.run(1)
        node, server = job.launchers["a"], mock.Mock(ForkServer)
        standbys = HotStandbys(server, num_hot, (), node.links, print, fits_job=bool(num_hot))
        node.pool.setup = dataclasses.replace(node.pool.setup, server=server, hot_standbys=standbys)
        node.launcher._wait()
        assert server.learn.called == bool(num_hot), "the imports, during the workers' set-up"
        assert server.stand_by.called != bool(num_hot)
        assert node.links.launch.standbys == ("starting" if num_hot else "none")
        standbys.report_no_room("memory")
        node.launcher._wait()
        assert node.links.launch.standbys == ("ready" if num_hot else "none")
        assert server.stand_by.called
