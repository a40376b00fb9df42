"""How long workers may take to reach a boundary before a planned restart."""

import pytest

from tests.rigs.simulated_job import simulated, ticks
from unbroken.cluster.launcher.loop import PAUSE_S
from unbroken.core.restarts.silence import Transport
from unbroken.worker.link import Stepped


@pytest.mark.usefixtures("runtime")
@pytest.mark.parametrize(("timeout_s", "limit_s"), [(60, PAUSE_S), (400, 400)])
def test_a_long_evaluation_gets_the_jobs_own_timeout(tmp_path, timeout_s, limit_s):
    def evaluate(worker):
        worker.handles_signals = True
        worker.node.links.take(worker.pid, Stepped(Transport(timeout_s)))
        yield from ticks()

    flags = "--nnodes 1:2 --nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint a:1"
    with simulated(tmp_path, evaluate, flags, "ab") as job:
        job.run(5)
        job.set("b", drain="too hot")
        job.run(limit_s - 10)
        assert all(worker.signals and worker.code is None for worker in job.started(0))
        job.run(20)
        assert job.started(1)
