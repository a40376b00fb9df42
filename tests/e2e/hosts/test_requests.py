"""`save`, `rollback` and `stop` reach a job from a host that shares only its run folder."""

import json
import sys

import pytest

from tests.rigs.deployed import ENV, LOOP, LOOP_STEPS, files_in, plain, train  # noqa: F401
from tests.rigs.nodes import Cluster, start_in_order
from tests.rigs.slurm import slurm_cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]


def steer(ask, run, wait_for_steps):
    """Keep a step, go back to it, and stop. Then the commands find no job."""
    wait_for_steps()
    kept = ask("save", run, "--keep")["step"]
    wait_for_steps()
    assert ask("save", run)["step"] > kept
    went_back = ask("rollback", run, kept)
    assert (went_back["step"], went_back["is_running"]) == (kept, True)
    wait_for_steps()
    stopped = ask("stop", run)
    assert stopped["was_running"] and kept < stopped["step"] < LOOP_STEPS
    assert ask("stop", run) == stopped | {"was_running": False}


def test_on_hosts_with_a_file_server(tmp_path, plain):  # noqa: F811
    (tmp_path / "pace").write_text("1")
    script = ["--attach", tmp_path / "run", LOOP, tmp_path / "out", LOOP_STEPS]
    with Cluster(tmp_path, script, workers=1, env=ENV) as cluster:

        def ask(*words):
            person = cluster.launch(
                3, [*words, "--json"], command=[sys.executable, "-m", "unbroken"]
            )
            assert person.wait() == 0, person.stderr
            return json.loads((person.folder / "out").read_text())

        nodes = start_in_order(cluster, 3, "3:3")
        steer(ask, tmp_path / "run", lambda: train(cluster, nodes))
        assert [node.wait() for node in nodes] == [143] * 3
        (tmp_path / "pace").unlink()
        assert [node.wait() for node in start_in_order(cluster, 3, "3:3")] == [0] * 3
    assert files_in(tmp_path / "out") == plain


def test_under_slurm(tmp_path, plain):  # noqa: F811
    (tmp_path / "pace").write_text("1")
    (tmp_path / "job.sh").write_text(
        "#!/bin/sh\n#SBATCH --nodes=3 --time=60\n"
        f"srun unbroken run --attach run --requeue -- torchrun {LOOP} out {LOOP_STEPS}\n"
    )
    with slurm_cluster(3) as slurm:

        def ask(*words):
            return json.loads(slurm.run("unbroken", *map(str, words), "--json"))

        def wait_for_steps():
            wanted = slurm.output(job).count("rank 0 pid") + 3
            slurm.until(lambda: slurm.output(job).count("rank 0 pid") >= wanted, "3 steps", job)

        job = slurm.submit(f"--chdir={tmp_path}", tmp_path / "job.sh")
        steer(ask, tmp_path / "run", wait_for_steps)
        ended = slurm.wait(job)
        assert (ended["ExitCode"], ended["Restarts"]) == ("143:0", "0"), slurm.output(job)
        (tmp_path / "pace").unlink()
        job = slurm.submit(f"--chdir={tmp_path}", tmp_path / "job.sh")
        assert slurm.wait(job)["JobState"] == "COMPLETED", slurm.output(job)
    assert files_in(tmp_path / "out") == plain
