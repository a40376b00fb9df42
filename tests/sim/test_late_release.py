"""A killed worker's device is freed late. The restart waits, and blames nobody."""

import signal

import pytest

from tests.rigs.simulated_job import simulated, ticks
from unbroken.core.restarts.restart_policy import RELEASE_S
from unbroken.worker.link import Occupied

pytestmark = pytest.mark.usefixtures("runtime")

WITH_SPARE = "--nnodes 2:2 --nproc-per-node 1 --max-restarts 3", "abc"
SHAPES = pytest.mark.parametrize(
    "shape", [("--nproc-per-node 2 --max-restarts 3", "a"), WITH_SPARE]
)
LATE_S = 60


class Host:
    """Rank 1 is killed once, and its device is full for `late_s` after that."""

    def __init__(self, late_s=LATE_S):
        self.late_s, self.free_at_s, self.now_s = late_s, 0.0, lambda: 0.0

    def is_held(self):
        return self.now_s() < self.free_at_s

    def script(self, worker):
        self.now_s = worker.node.world.monotonic
        yield from ticks(2)
        if worker.rank == 1 and self.is_held():
            raise RuntimeError("CUDA out of memory. Tried to allocate 2.00 GiB")
        worker.node.links.take(worker.pid, Occupied(worker.rank, 0.1, f"of-{worker.rank}", 70))
        yield from ticks(12 if worker.rank == 1 or worker.attempt else 100_000)
        if not worker.attempt:
            self.free_at_s = self.now_s() + self.late_s
            return -signal.SIGKILL
        return 0

    def free_bytes(self, uuids):
        return {uuid: 10 if uuid == "of-1" and self.is_held() else 80 for uuid in uuids}


def node_of_rank_1(job):
    return job.launchers["b" if "b" in job.launchers else "a"]


def assert_nobody_is_blamed(job):
    end = job.finish(RELEASE_S + 120)
    assert (end.exit_code, end.moves) == (0, ())
    assert "c" not in {worker.node.name for worker in job.workers}


@SHAPES
@pytest.mark.parametrize("holder", ["process", "driver"])
def test_the_restart_waits_and_says_for_what(tmp_path, monkeypatch, shape, holder):
    host = Host()
    with simulated(tmp_path, host.script, *shape) as job:
        node = node_of_rank_1(job)
        if holder == "process":
            node.pool.leftovers.processes = lambda: [4711] * host.is_held()
        else:
            monkeypatch.setattr(
                "unbroken.cluster.pool.leftovers.free_device_bytes", host.free_bytes
            )
        job.run(LATE_S / 2)
        named = "4711" if holder == "process" else "GPU-of-1"
        assert named in job.launchers["a"].meeting.peek().waiting.error
        assert sum(named in line for line in node.said) == 1
        assert all(worker.code is not None for worker in job.workers), "all nodes wait at once"
        assert_nobody_is_blamed(job)
    assert len(job.workers) == 4


@SHAPES
def test_a_driver_that_shows_nothing_costs_some_starts_that_do_not_count(tmp_path, shape):
    with simulated(tmp_path, Host().script, *shape) as job:
        assert_nobody_is_blamed(job)
    assert 3 < job.workers[-1].attempt < 15


def test_memory_that_stays_taken_moves_the_rank_in_the_end(tmp_path):
    host = Host(late_s=1e9)

    def script(worker):
        return ticks(4) if worker.node.name == "c" else host.script(worker)

    with simulated(tmp_path, script, *WITH_SPARE) as job:
        job.run(RELEASE_S - 10)
        assert "c" not in {worker.node.name for worker in job.workers}
        assert job.finish(RELEASE_S).exit_code == 0
    assert job.workers[-1].node.name == "c" or job.workers[-2].node.name == "c"


def test_a_signal_ends_the_wait(tmp_path):
    host = Host()
    with simulated(tmp_path, host.script, "--nproc-per-node 2") as job:
        job.launchers["a"].pool.leftovers.processes = lambda: [4711] * host.is_held()
        job.run(LATE_S / 2)
        job.launchers["a"].signal(signal.SIGTERM)
        assert job.finish(2).exit_code == 128 + signal.SIGTERM
