"""An elastic job takes the largest size that keeps its global batch."""

import pytest

from tests.rigs.simulated_job import simulated
from unbroken.worker.link import LAUNCH_FILE, Fits, tell

pytestmark = pytest.mark.usefixtures("runtime")


def reporting(fits):
    def script(worker):
        if worker.rank == 0:
            tell(fits, worker.env[LAUNCH_FILE])
        worker.handles_signals = True
        while not worker.signals:
            yield

    return script


def test_a_job_of_a_fixed_size_waits_for_a_node_with_as_many_workers(tmp_path):
    flags = "--nnodes 2:2 --rdzv-backend c10d --nproc-per-node"
    with simulated(tmp_path, reporting(Fits()), f"{flags} 2", "ab") as job:
        job.run(10)
        job.flags, usual = f"{flags} 1".split(), job.flags
        job.add("small")
        job.flags = usual
        job.run(10)
        job.exited.add("b")
        job.run(100)
        assert world_sizes(job) == [4]
        job.add("e")
        job.run(60)
        assert world_sizes(job) == [4, 4]


def world_sizes(job):
    return [int(worker.env["WORLD_SIZE"]) for worker in job.workers if worker.rank == 0]


@pytest.mark.matrix(quick=2)
@pytest.mark.parametrize("lost", "ab", ids=["the leader", "another node"])
@pytest.mark.parametrize(
    ("nodes", "fits", "smaller"),
    [
        ("2:4", Fits(), [6]),
        ("2:4", Fits((1, 2, 4, 8)), [4]),
        ("3:4", Fits((1, 2, 4, 8)), [6]),
        ("3:4", Fits((1, 2, 4, 8), is_required=True), []),
    ],
)
def test_the_job_shrinks_to_a_size_that_fits_and_grows_back(tmp_path, lost, nodes, fits, smaller):
    with simulated(
        tmp_path,
        reporting(fits),
        f"--nnodes {nodes} --nproc-per-node 2 --rdzv-backend c10d",
        "abcd",
    ) as job:
        job.run(10)
        job.exited.add(lost)
        job.run(100)
        assert world_sizes(job) == [8, *smaller]
        job.add("e")
        job.run(60)
        assert world_sizes(job) == [8, *smaller, 8]
