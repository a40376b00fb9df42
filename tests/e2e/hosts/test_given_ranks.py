"""Three ranks that a platform starts form one job, and end with the plain command's files."""

import re

import pytest

from tests.rigs.deployed import (
    ENV,
    LOOP,
    LOOP_STEPS,
    PROGRAM,
    files_in,
    kill_worker,
    plain,  # noqa: F401
    steps_in,
    train,
)
from tests.rigs.hosts import require
from tests.rigs.nodes import Cluster
from unbroken.training.recovery.nodes import NOT_ONE_JOB

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def assert_own_draws(text):
    draws = set(re.findall(r"rank (\d) draws (\S+);", text))
    assert len(draws) == len({draw for _, draw in draws}) == 3, "the same at each start of a rank"


def test_I13_below_a_shell_they_survive_a_worker_and_a_replaced_pod(tmp_path, plain):  # noqa: F811
    def pod(rank):
        env = {"RANK": str(rank), "WORLD_SIZE": "3", "MASTER_ADDR": "host0", "MASTER_PORT": "23456"}
        script = f"python {tmp_path}/train.py {tmp_path}/out {LOOP_STEPS} && echo exported >&2"
        command = ["--attach", tmp_path / "run", "--loops", "--", "bash", "-c", script]
        return cluster.launch(rank, command, env | {"UNBROKEN_JOB_ID": "uid"})

    (tmp_path / "train.py").write_text(LOOP.read_text())
    (tmp_path / "pace").write_text("0.5")
    with Cluster(tmp_path, [], env=ENV) as cluster:
        pods = train(cluster, [pod(rank) for rank in range(3)])
        assert [one.stderr.count(" draws ") for one in pods] == [1, 1, 1], "nothing has run twice"
        (tmp_path / "train.py").write_text(LOOP.read_text().replace("(0.1)", "(0.2)"))
        kill_worker(pods[1])
        lost = train(cluster, pods)[2]
        lost.kill()
        pods[2] = pod(2)
        (tmp_path / "pace").unlink()
        assert [(one.wait(), one.stderr.count("exported\n")) for one in pods] == [(0, 1)] * 3
    assert files_in(tmp_path / "out") == plain
    assert_own_draws("".join(one.stderr for one in (*pods, lost)))


def test_I13_under_mpirun_they_restart_together(tmp_path, plain):  # noqa: F811
    require("mpirun")
    (tmp_path / "pace").write_text("0.5")
    command = (
        "mpirun -np 3 --oversubscribe --bind-to none -x MASTER_ADDR=localhost -x MASTER_PORT=29500 "
        f"unbroken run --attach {tmp_path}/run --loops -- python {LOOP} {tmp_path}/out {LOOP_STEPS}"
    )
    with Cluster(tmp_path, [], env=ENV | {"OMPI_MCA_plm": "isolated"}) as cluster:
        node = cluster.launch(0, command.split(), command=PROGRAM)
        for rank in (2, 0):
            train(cluster, [node], steps=9, ranks=1)
            pids = {step.rank: step.pid for step in steps_in(node.stderr)}
            node.host.processes()[pids[rank]].kill()
        (tmp_path / "pace").unlink()
        assert node.wait() == 0
    assert files_in(tmp_path / "out") == plain
    assert node.stderr.count("Resumed from step") == 2
    assert_own_draws(node.stderr)


def test_ranks_that_no_variable_announces_get_a_warning_in_their_first_step(tmp_path):
    def start(rank):
        variables = f"RANK={rank} WORLD_SIZE=2 MASTER_ADDR=host0 MASTER_PORT=23456"
        command = f"--attach {tmp_path}/run --loops -- env {variables} python {LOOP} {tmp_path}/o 2"
        return cluster.launch(rank, command.split())

    with Cluster(tmp_path, [], env=ENV) as cluster:
        nodes = [start(0), start(1)]
        assert [node.wait() for node in nodes] == [0, 0]
    assert NOT_ONE_JOB in nodes[0].stderr.partition("step 1;")[0]
