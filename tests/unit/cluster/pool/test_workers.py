"""How workers are started.

Whole launchers are in tests/sim/test_launcher.py and tests/e2e/launcher.
"""

import json
import signal
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
from torch.distributed.elastic.agent.server import local_elastic_agent
from torch.distributed.elastic.agent.server.api import Worker, WorkerGroup, WorkerSpec
from torch.distributed.elastic.timer import FileTimerRequest, file_based_local_timer
from torch.distributed.launcher.api import LaunchConfig

from unbroken.cluster.attached.events import RoundBegan
from unbroken.cluster.flags.command import UsageError, parse
from unbroken.cluster.pool import events, torchrun
from unbroken.cluster.pool.command import CommandPool
from unbroken.cluster.pool.hot_standby import HotStandbys
from unbroken.cluster.pool.torchrun import Assignment, variables
from unbroken.cluster.pool.workers import Setup, WorkerPool
from unbroken.core.ports import SystemClock
from unbroken.core.restarts.devices import Devices
from unbroken.worker import link
from unbroken.worker.forkserver.server import Order

THREADS = {"OMP_NUM_THREADS": "1"}


@pytest.mark.parametrize(
    ("change", "env", "expected"),
    [
        ({}, THREADS, True),
        ({}, {}, False),
        ({"server": None}, THREADS, False),
        ({"python": "/bin/other"}, THREADS, False),
        ({"argv": ("--exec", "ls")}, THREADS, False),
        ({"argv": ("-m", "package")}, THREADS, True),
        ({"config": SimpleNamespace(numa_options=object())}, THREADS, False),
    ],
)
def test_only_our_own_python_workers_with_a_fixed_number_of_threads_are_forked(
    change, env, expected
):
    fields = {
        "config": SimpleNamespace(numa_options=None),
        "python": sys.executable,
        "argv": ("script.py",),
        "server": object(),
    }
    assert Setup(links=None, **fields | change).can_fork(env) is expected


@pytest.mark.parametrize("is_virtual", [False, True])
@pytest.mark.parametrize(
    "inherited",
    [{}, THREADS | {"CUDA_VISIBLE_DEVICES": "4, 7", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0"}],
)
def test_workers_get_the_variables_of_torchruns_own_agent(
    tmp_path, monkeypatch, inherited, is_virtual
):
    for name in ("OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES", "TORCH_NCCL_ASYNC_ERROR_HANDLING"):
        monkeypatch.setenv(name, inherited[name]) if inherited else monkeypatch.delenv(
            name, raising=False
        )
    theirs = {}
    monkeypatch.setattr(
        local_elastic_agent,
        "start_processes",
        lambda envs, **_: theirs.update(envs) or SimpleNamespace(pids=dict),
    )
    handler = SimpleNamespace(get_run_id=lambda: "job", use_agent_store=True)
    spec = WorkerSpec(
        "trainer", 2, handler, entrypoint="python", max_restarts=9, virtual_local_rank=is_virtual
    )
    group = WorkerGroup(spec)
    group.workers = [Worker(local, 2 + local, local, 6, 4) for local in range(2)]
    group.store, group.group_rank, group.group_world_size, group.master_addr, group.master_port = (
        object(),
        1,
        3,
        "head",
        1234,
    )
    local_elastic_agent.LocalElasticAgent(spec, logs_specs=object())._start_workers(group)

    logs = SimpleNamespace(root_log_dir=str(tmp_path))
    config = LaunchConfig(
        3, 3, 2, logs, run_id="job", role="trainer", max_restarts=9, virtual_local_rank=is_virtual
    )
    assignment = Assignment(
        index=1,
        num_nodes=3,
        ranks=range(2, 4),
        world_size=6,
        role_rank=0,
        role_size=4,
        store=("head", 1234),
    )
    assert {local: variables(config, assignment, local, inherited) for local in range(2)} == theirs


def test_the_local_rank_is_substituted_as_by_torchrun_but_not_in_an_attached_command(
    tmp_path, links
):
    argv = ("train.py", "--a=${local_rank}", "--b=$local_rank", "$$5", "${other}")
    setup = Setup(
        config=parse(["-m", "train"], str(tmp_path)).config, python="", argv=argv, links=links
    )
    assert WorkerPool(setup, SystemClock(), print)._argv(3) == (
        "train.py",
        "--a=3",
        "--b=3",
        "$5",
        "${other}",
    )
    assert CommandPool(setup, SystemClock(), print, mock.Mock())._argv(0) == argv


@pytest.mark.parametrize(("is_training", "codes"), [(True, {0: -signal.SIGKILL}), (False, {})])
def test_a_pools_worker_that_is_gone_before_the_first_look_fails_the_command(
    tmp_path, links, is_training, codes
):
    config = parse(["-m", "train"], str(tmp_path)).config
    pool = CommandPool(
        Setup(config=config, python="", argv=(), links=links), SystemClock(), print, mock.Mock()
    )
    pool.processes = {0: SimpleNamespace(pid=1, exit_code=lambda: None, kill=mock.Mock())}
    pool._output = mock.Mock()
    links.apply(RoundBegan(0))
    list(links.take_actions())
    gone = 1 << 22  # above any pid_max
    links.take(gone, link.Joined("trainer"))
    links.take(gone, link.InPool(is_training))
    pool.poll()
    assert pool.failures == codes and pool.processes[0].kill.called == is_training


@pytest.mark.long
def test_ranks_that_exit_before_the_first_look_are_noted_in_their_order(tmp_path, links):
    config = parse(["-m", "train"], str(tmp_path)).config
    pool = CommandPool(
        Setup(config=config, python="", argv=(), links=links), SystemClock(), print, mock.Mock()
    )
    pool.processes = {0: SimpleNamespace(pid=1, exit_code=lambda: None, kill=mock.Mock())}
    pool._output = mock.Mock()
    links.apply(RoundBegan(0))
    list(links.take_actions())
    ranks = [subprocess.Popen(["sleep", "99"]) for _ in range(3)]
    for number, rank in enumerate(ranks):
        links.take(rank.pid, link.Joined("trainer", rank=number))
        links.take(rank.pid, link.Staged("loop"))
    for number in (1, 2, 0):
        ranks[number].kill()
        ranks[number].wait()
    pool.poll()
    assert [end.rank for end in links.attempt.ends] == [1, 2, 0]


def test_a_hot_standby_with_its_local_rank_in_its_arguments_becomes_no_other_rank():
    parked, accepting = (
        [],
        SimpleNamespace(send_bytes=len, poll=bool, recv_bytes=lambda: b"accepted", close=bool),
    )
    server = SimpleNamespace(
        has_forked=True, park=lambda request: parked.append(request.order.argv) or (123, accepting)
    )
    standbys = HotStandbys(
        server, 1, ("train.py", "${local_rank}"), SimpleNamespace(path="launch", parked={}), print
    )
    standbys.fill([{"LOCAL_RANK": "0"}, {"LOCAL_RANK": "1"}])
    assert parked == [("train.py", "1")]
    assert [
        standbys.promote(Order(argv=("train.py", rank), env={"LOCAL_RANK": rank})) for rank in "01"
    ] == [None, 123]


def test_an_expired_file_timer_is_an_event(tmp_path, monkeypatch):
    recorded, config = (
        [],
        parse(["--event-log-handler", "console", "-m", "train"], str(tmp_path)).config,
    )
    monkeypatch.setattr(
        "torch.distributed.elastic.events.record", lambda event, handler: recorded.append(event)
    )
    monkeypatch.setenv("TORCHELASTIC_ENABLE_FILE_TIMER", "1")
    with mock.patch.object(file_based_local_timer, "FileTimerServer") as server:
        torchrun.Logs(
            config, range(1), {0: {}}, events.Events(config, "python", SystemClock()).timer
        ).close()
    server.call_args.kwargs["log_event"](
        "kill worker process", FileTimerRequest(12, "step", 3.0, 9)
    )
    assert [(one.name, json.loads(one.metadata["metadata"])["worker_pid"]) for one in recorded] == [
        ("kill worker process", "12")
    ]


def test_an_unknown_event_handler_is_a_usage_error(tmp_path):
    with pytest.raises(UsageError, match="no handler is called 'scuba'"):
        parse(["--event-log-handler", "scuba", "-m", "train"], str(tmp_path))


ASCEND = "ASCEND_RT_VISIBLE_DEVICES"
PORTS = ("HCCL_HOST_SOCKET_PORT_RANGE", "HCCL_NPU_SOCKET_PORT_RANGE")


@pytest.mark.parametrize(
    ("variable", "has_standbys", "given", "expected"),
    [
        (ASCEND, True, {}, ["auto", "auto"]),
        (ASCEND, True, {PORTS[1]: "9100-9199"}, ["auto", "9100-9199"]),
        (ASCEND, True, {"HCCL_IF_BASE_PORT": "9000"}, [None, "auto"]),
        (ASCEND, False, {}, [None, None]),
        ("CUDA_VISIBLE_DEVICES", True, {}, [None, None]),
    ],
)
def test_hccl_chooses_free_ports_beside_standbys(
    monkeypatch, variable, has_standbys, given, expected
):
    """Checks only the variables. This was not run on an NPU."""
    monkeypatch.setattr("unbroken.cluster.pool.workers.whole_environment", lambda: given)
    setup = Setup(
        config=LaunchConfig(1, 1, 1),
        python=sys.executable,
        argv=("script.py",),
        links=mock.MagicMock(),
        devices=Devices(variable, ("0",)),
        hot_standbys=mock.Mock(count=int(has_standbys)),
    )
    assignment = mock.MagicMock(ranks=[0], round_variables=lambda *_: {})
    [env] = WorkerPool(setup, SystemClock(), print).environments(assignment)
    assert [env.get(name) for name in PORTS] == expected
