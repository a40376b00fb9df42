"""An exit with code 0 is no success while the run is unfinished (I25)."""

from tests.rigs.simulated_job import simulated, ticks
from unbroken.worker.link import Closed, Opened


def opens(worker, folder):
    worker.node.links.take(worker.pid, Opened(str(folder / "run"), "main", 0, worker.attempt))


def test_I25_a_restart_that_does_not_reopen_its_run_fails_and_the_first_rank_to_leave_is_named(
    tmp_path,
):
    def script(worker):
        if worker.attempt == 0:
            opens(worker, tmp_path)
            return -9
        yield from ticks(0 if worker.rank == 1 else 3)

    with simulated(tmp_path, script, "--nproc-per-node 3") as job:
        end = job.finish()
    assert end.exit_code == 4
    assert "rank 1 ended with exit code 0 before it had reopened the unfinished run" in end.reason


def test_a_restart_may_skip_a_run_that_the_script_has_ended(tmp_path):
    def script(worker):
        yield
        if worker.attempt == 0:
            opens(worker, tmp_path)
            worker.node.links.take(worker.pid, Closed())
            return -9

    with simulated(tmp_path, script, "--nproc-per-node 3") as job:
        assert job.finish().exit_code == 0
        assert job.started(1)


def test_a_rank_that_leaves_with_0_inside_a_step_is_blamed_and_not_its_peer(tmp_path):
    def script(worker):
        opens(worker, tmp_path)
        if worker.attempt == 0 and worker.rank != 1:
            yield
            raise RuntimeError(
                "[gloo/transport/tcp/pair.cc:544] Connection closed by peer [127.0.0.1]:1234"
            )

    with simulated(tmp_path, script, "--nproc-per-node 3") as job:
        assert job.finish().exit_code == 0
        assert [failure.rank for failure in job.launchers["a"].launcher.history] == [1]
