"""The launcher's flags under Slurm and Kubeflow."""

import contextlib
import os
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.rigs.launch import finish, start_job
from tests.rigs.ports import reserve_port
from tests.rigs.waiting import wait_until
from unbroken.cluster.flags.command import UsageError, parse
from unbroken.cluster.leader.rendezvous import Rendezvous
from unbroken.cluster.slurm import LocalTasks, current_step
from unbroken.core.errors import Refused
from unbroken.core.ports import SystemClock


def step(tasks="1(x4)", node=0, local=0, gpus="0,1", on_node=2, **more):
    names = {
        "JOB_ID": 7,
        "STEP_ID": 0,
        "STEP_NODELIST": "gpu[08-10,12]",
        "STEP_TASKS_PER_NODE": tasks,
        "NODEID": node,
        "LOCALID": local,
    }
    return {
        f"SLURM_{name}": str(value)
        for name, value in (names | {"GPUS_ON_NODE": on_node} | more).items()
    } | {"CUDA_VISIBLE_DEVICES": gpus}


@pytest.fixture
def parsed(tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [])
    monkeypatch.setattr("psutil.Process.parents", lambda _: [])  # the tests may run in a batch job

    def parse_with(env, flags="", is_one_job=True):
        for name, value in env.items():
            monkeypatch.setenv(name, value)
        return parse([*flags.split(), "-m", "train"], str(tmp_path), is_one_job=is_one_job)

    return parse_with


@pytest.mark.parametrize(
    ("env", "flags", "nodes", "index", "workers", "gpus"),
    [
        (step(node=2), "", "4", 2, 2, "0,1"),
        (step(node=2), "--nnodes 4 --nproc-per-node 1 --rdzv-backend c10d", "4", 2, 1, "0,1"),
        (step(node=3), "--nnodes 3", "3:3", 3, 2, "0,1"),
        (step(node=1), "--nnodes 2:8", "2:4", 1, 2, "0,1"),
        (step(gpus="NoDevFiles", on_node=0), "", "4", 0, 1, "NoDevFiles"),
        (step("3(x4)", 1, gpus="", on_node=0), "", "4", 1, 3, ""),
        (step("2(x4)", 1, 1), "", "4", 1, 2, "0,1"),
        (step("2(x4)", 1, 1, "1"), "--nproc-per-node 2", "8", 3, 1, "1"),
        (step("2(x4)", 3, 1, "0", 1), "--nnodes 3", "6:6", 7, 1, "0"),
        (step("2(x3),1", 2, 1), "", "7", 5, 1, "1"),
        (step("2(x3),1", 3, 0, "0", 1), "", "7", 6, 1, "0"),
    ],
)
def test_a_step_gives_the_nodes_and_workers(parsed, env, flags, nodes, index, workers, gpus):
    endpoint = parsed(env, flags).endpoint
    assert (endpoint.node.config["--nnodes"], endpoint.node.index, endpoint.node.workers) == (
        nodes,
        index,
        workers,
    )
    assert (endpoint.host, endpoint.is_host, os.environ["CUDA_VISIBLE_DEVICES"]) == (
        "gpu08",
        index == 0,
        gpus,
    )


@pytest.mark.parametrize(
    ("nodes", "first"),
    [("a,b[1-3]", "a"), ("r[1-2]n[007,9]", "r1n007"), ("x[3,5-6]-ib,y", "x3-ib")],
)
def test_the_first_node_is_the_endpoint(parsed, nodes, first):
    assert str(parsed(step(STEP_NODELIST=nodes), "--master-port 1234").endpoint) == f"{first}:1234"


def test_a_node_name_that_does_not_resolve_is_looked_up(parsed, tmp_path, monkeypatch):
    def unknown(*_):
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    (tmp_path / "scontrol").write_text(
        "#!/bin/sh\necho NodeName=$3 NodeAddr=$3-eth NodeHostName=other"
    )
    (tmp_path / "scontrol").chmod(0o700)
    assert parsed(step() | {"PATH": str(tmp_path)}).endpoint.host == "gpu08-eth"


def test_each_job_step_and_requeue_has_its_own_port(parsed):
    assert (
        len(
            {
                parsed(env).endpoint.port
                for env in (
                    step(),
                    step(node=1),
                    step(JOB_ID=8),
                    step(STEP_ID=1),
                    step(RESTART_COUNT=1),
                )
            }
        )
        == 4
    )


@pytest.mark.parametrize(
    ("env", "flags"),
    [
        ({}, "--standalone"),
        ({}, "--nnodes 1"),
        ({}, "--nnodes=1:1"),
        ({}, "--master_addr 127.0.0.1"),
        ({}, "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint other:1"),
        ({"PET_NNODES": "1"}, ""),
        ({"SLURM_STEP_TASKS_PER_NODE": "1"}, ""),
        ({"SLURM_STEP_ID": "4294967290"}, ""),
        ({"TORCHELASTIC_RUN_ID": "outer"}, ""),
    ],
)
def test_explicit_flags_shells_and_workers_ignore_the_step(parsed, env, flags):
    command = parsed(step() | env, flags)
    assert (command.slurm_step, command.config.nproc_per_node) == (None, 1)


@pytest.mark.parametrize(
    ("env", "flags", "message"),
    [
        (step(), "--nnodes 5", "the Slurm step has 4"),
        (step(), "--nnodes 4:2", "1 <= MIN <= MAX"),
        (step(), "--nnodes=-1", "1 <= MIN <= MAX"),
        (step("2(x4)", gpus="0"), "--nproc-per-node 3", "multiple of this node's 2"),
        (step(node=4), "", "cannot read the Slurm step"),
        (step("many"), "", "cannot read the Slurm step"),
        ({}, "--rdzv-conf on_signal=exit", "on_signal=exit"),
    ],
)
def test_flags_that_do_not_fit_are_refused(parsed, env, flags, message):
    with pytest.raises(UsageError, match=message):
        parsed(env, flags)


@pytest.mark.parametrize(
    ("env", "flags", "nodes"),
    [(step("2(x4)"), "", 1), (step("many"), "", 1), (step(), "--nnodes 4", 4)],
)
def test_only_nnodes_makes_the_tasks_start_as_one_job(parsed, env, flags, nodes):
    config = parsed(env, flags, is_one_job=False).config
    assert (config.max_nodes, config.nproc_per_node) == (nodes, 1 if nodes == 1 else 2)


@pytest.mark.parametrize(("task", "is_wrapped"), [(os.getpid, False), (os.getppid, True)])
def test_a_launcher_knows_whether_it_is_the_task_itself(parsed, task, is_wrapped):
    assert parsed(step(TASK_PID=task()), is_one_job=False).slurm_step.is_wrapped == is_wrapped


@pytest.mark.parametrize(
    ("env", "flags", "is_compared", "size"),
    [
        (step("2", on_node=8, gpus="0,1,2,3,4,5,6,7"), "", True, (1, 2)),
        (step("2"), "--nnodes 1", True, (1, 2)),
        (step("2(x4)"), "", True, (4, 2)),
        (step("1(x4)"), "", True, (4, 2)),
        (step("2(x4)"), "--nnodes 1", False, (1, 1)),
        (step("2(x4)"), "--standalone", False, (1, 1)),
    ],
)
def test_tasks_that_attach_one_folder_have_a_rank_each(parsed, env, flags, is_compared, size):
    assert (
        parsed(env, f"--attach run {flags}", is_one_job=False).attached_step is not None
    ) == is_compared
    config = parsed(env, f"--attach run {flags}").config
    assert (config.max_nodes, config.nproc_per_node) == size


def test_the_tasks_of_one_job_on_a_node_must_have_the_same_command(runtime, parsed, monkeypatch):
    first, second = (
        LocalTasks(current_step(step("2", local=local)), [word]) for local, word in enumerate("ab")
    )
    with ThreadPoolExecutor(1) as pool:
        code = pool.submit(second.wait, (), SystemClock())
        # As if the launcher had exited.
        monkeypatch.setattr(socket.socket, "detach", socket.socket.close)
        with pytest.raises(Refused, match="--standalone"):
            first.gather()
        assert code.result(60) == 4


@pytest.mark.parametrize(
    ("variables", "index"),
    [
        ({"NNODES": "4", "NODE_RANK": "3", "MASTER_ADDR": "job-0", "MASTER_PORT": "23456"}, 3),
        (
            {
                "NNODES": "2:4",
                "RDZV_BACKEND": "c10d",
                "RDZV_ENDPOINT": "job-0:23456",
                "RDZV_ID": "job",
            },
            None,
        ),
    ],
)
def test_kubeflows_variables_place_a_pod_that_leaves_on_a_signal(parsed, variables, index):
    env = {f"PET_{name}": value for name, value in variables.items()} | {
        "PET_NPROC_PER_NODE": "8",
        "KUBERNETES_SERVICE_HOST": "127.0.0.1",
    }
    endpoint = parsed(env).endpoint
    assert (
        str(endpoint),
        endpoint.rules.max_nodes,
        endpoint.node.index,
        endpoint.node.workers,
    ) == ("job-0:23456", 4, index, 8)
    assert (
        endpoint.leaves_on_signal
        and not parsed(env, "--rdzv-conf on_signal=stop").endpoint.leaves_on_signal
    )


@pytest.mark.long
@pytest.mark.parametrize(("conf", "code"), [("", 143), ("on_signal=stop", 0)])
def test_a_single_node_can_report_that_it_is_unfinished(conf, code):
    script = "trap 'exit 0' TERM; echo ready; sleep 600 & wait"
    launcher = start_job(
        "--preload=", "--no-python", "sh", "-c", script, env={"PET_RDZV_CONF": conf}
    )
    wait_until(launcher.output, "the worker runs", 120)
    launcher.send_signal(15)
    assert finish(launcher)[0] == code


def test_followers_learn_that_the_leader_left_although_no_connection_is_refused(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("UNBROKEN_NODE_TIMEOUT_S", "3600")
    flags = f"--nnodes 3 --master-port {reserve_port()} -m train".split()
    commands = [parse([f"--node-rank={index}", *flags], str(tmp_path)) for index in range(2)]
    leader, follower = (
        Rendezvous(command.endpoint, command.options, SystemClock()) for command in commands
    )
    leader.open()
    follower.open()
    with leader._alive, follower._alive, contextlib.closing(follower):
        wait_until(follower.job, "contact", 60)
        leader.publish(signal=15, is_leaving=True)
        leader.close()  # its store stays open in this process
        wait_until(lambda: follower.job() is None, "the follower knows", 60)
