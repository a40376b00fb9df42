"""The decision whether the tasks of a Slurm step are a sweep or one job, with real sockets and
threads in place of workers.
"""

import contextlib
import os
import secrets
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.rigs.waiting import wait_until
from unbroken.cluster.launcher import task_board, task_vote
from unbroken.cluster.launcher.attached_tasks import AttachedTasks
from unbroken.cluster.launcher.task_vote import TaskVote
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.slurm import Step
from unbroken.core.host.hosts import Timeouts, listen
from unbroken.core.ports import SystemClock
from unbroken.training.launches import attempts
from unbroken.worker.link import Opening, tell

PATIENT = Timeouts(600)


def step_of(name, number):
    return Step(
        name=name,
        nodes=("",),
        tasks=(3,),
        node=0,
        local_task=number,
        variable="",
        gpus=(),
        node_gpus=0,
    )


def name_with_a_free_port():
    """A step's ports follow from its name, and the tasks of earlier tests may still listen."""
    while True:
        name = secrets.token_hex(8)
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            for number in (1, 2, 3):
                stack.enter_context(listen("127.0.0.1", step_of(name, 0).port(number)))
            return name


def ask_for(vote, run):
    tell(Opening("\0".join(map(str, run)).encode()), vote.path)


def refused(*votes):
    return wait_until(
        lambda: next((vote for vote in votes if vote._launch.refused), None), "a refusal", 60
    )


@pytest.fixture
def tasks(tmp_path, runtime, monkeypatch):
    """Start a task of a step of three. `run` is the folder and lineage that its worker opens."""
    for module in (task_vote, task_board):
        monkeypatch.setattr(module, "POLL_S", 0.01)
    name, votes, closing = name_with_a_free_port(), [], contextlib.ExitStack()

    def start(number, run=None, argv=("train.py",), timeouts=PATIENT):
        links = closing.enter_context(
            contextlib.closing(WorkerLinks(str(tmp_path / f"launch{len(votes)}")))
        )
        votes.append(vote := TaskVote(step_of(name, number), argv, links, timeouts, SystemClock()))
        vote.path = links.path
        vote.start()
        if run:
            ask_for(vote, run)
        return vote

    yield start
    for vote in votes:
        vote.close()
    closing.close()


def wait_for_port(vote):
    """A task that ends before the first listens cannot tell the others, which then wait for their
    timeout.
    """

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", vote._step.port(1))) == 0

    wait_until(is_listening, "the port", 60)


def results(*votes):
    wait_until(
        lambda: all(vote.is_one_job or not vote._launch.is_undecided for vote in votes),
        "a result",
        60,
    )
    assert all(vote.is_one_job == vote._launch.is_undecided for vote in votes), (
        "workers of one job wait until they are killed"
    )
    return [vote.is_one_job for vote in votes]


@pytest.mark.parametrize(
    ("first", "second", "is_one_job"),
    [
        ("a main", "a main", True),
        ("a main", "b main", False),
        ("a main", "a lr3", False),
        ("s3://b/a main", "s3://b/a main", True),
    ],
)
def test_the_first_two_runs_decide_for_all_and_nothing_is_left(
    tasks, tmp_path, first, second, is_one_job
):
    (folder := tmp_path / "runs").mkdir()
    runs = [
        (place if "://" in place else folder / place, lineage)
        for place, lineage in map(str.split, (first, second))
    ]
    early = tasks(2, runs[0]), tasks(0, runs[1])
    if is_one_job:
        refused(*early).report_failure()
    assert results(*early) + results(tasks(1)) == [is_one_job] * 3
    assert not os.listdir(folder)


@pytest.mark.parametrize(
    "reaction",
    [lambda vote: ask_for(vote, ("/runs/b", "main")), TaskVote.close],
    ids=["another run", "exit 0"],
)
def test_tasks_whose_script_handles_the_refusal_are_a_sweep(tasks, tmp_path, reaction):
    votes = [tasks(number, (tmp_path, "main")) for number in (1, 2)] + [tasks(0)]
    reaction(second := refused(*votes))
    assert results(*votes) == [False] * 3 and not second._launch.refused


def test_a_failure_without_a_refusal_decides_nothing(tasks, tmp_path):
    votes = [tasks(0), tasks(1)]
    for vote in votes:
        vote.report_failure()
        ask_for(vote, (tmp_path, "main"))
    ask_for(refused(*votes), (tmp_path, "other"))
    assert results(*votes) == [False, False]


def test_equal_paths_on_different_disks_are_a_sweep(tasks, tmp_path, monkeypatch):
    monkeypatch.setattr(
        task_vote,
        "proof_of_sharing",
        lambda _: contextlib.nullcontext(str(tmp_path / "on another disk")),
    )
    assert results(tasks(0, ("/scratch/run", "main")), tasks(1, ("/scratch/run", "main"))) == [
        False,
        False,
    ]


def test_different_arguments_decide_before_any_run_is_opened(tasks):
    assert results(tasks(0), tasks(1, argv=("evaluate.py",))) == [False, False]


@pytest.mark.parametrize("ended", [(0,), (0, 2), (1, 2)])
def test_a_task_does_not_wait_for_tasks_that_have_ended(tasks, tmp_path, ended):
    last = min({0, 1, 2} - set(ended))
    votes = [tasks(number, (tmp_path, "main") if number == last else None) for number in range(3)]
    wait_for_port(votes[0])
    for number in ended:
        votes[number].close()
    assert results(votes[last]) == [False]


def test_the_first_task_hears_of_an_end_although_its_first_attempts_fail(
    tasks, tmp_path, monkeypatch
):
    connect, is_reachable = socket.create_connection, threading.Event()

    def refuse_at_first(address, *args):
        if not is_reachable.is_set() and address[1] != first._step.port(1):
            raise ConnectionRefusedError
        return connect(address, *args)

    wait_for_port(first := tasks(0, (tmp_path, "main")))
    monkeypatch.setattr(socket, "create_connection", refuse_at_first)
    for vote in (tasks(1), tasks(2)):
        vote.close()
    is_reachable.set()
    assert results(first) == [False]


def test_a_stranger_cannot_make_a_sweep_one_job(tasks, tmp_path):
    wait_for_port(first := tasks(0))
    step = first._step
    # What `TCPStore.set` sends: its greeting, and then a key and a value with their lengths.
    parts = f"/{step.name}/result".encode(), b"together"
    request = struct.pack("<BIB", 0, 0x3C85F7CE, 1)
    request += b"".join(struct.pack("<Q", len(part)) + part for part in parts)
    with socket.create_connection(("127.0.0.1", step.port(1))) as stranger:
        stranger.sendall(request + b'{"result": "together"}')
        others = [tasks(number, (tmp_path / str(number), "main")) for number in (1, 2)]
        assert results(first, *others) == [False] * 3


@pytest.mark.parametrize(("folders", "is_one_job"), [("aaa", True), ("aab", False), ("baa", False)])
def test_attached_tasks_are_one_job_if_all_name_one_folder(tmp_path, folders, is_one_job):
    name, said = name_with_a_free_port(), []

    def decide(number):
        folder = str(tmp_path / folders[number])
        task = AttachedTasks(step_of(name, number), ["train.py"], folder, PATIENT, SystemClock())
        return task.are_one_job(said.append)

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(decide, range(3))) == [is_one_job] * 3
    assert not said and not os.listdir(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("number", [0, 1], ids=["alone", "unreachable"])
def test_I11_a_task_stops_waiting_for_others_that_open_no_run(tasks, tmp_path, number):
    assert results(tasks(number, (tmp_path, "main"), timeouts=Timeouts(0.5))) == [False]


def test_a_worker_names_its_run_and_waits_for_the_result(links):
    links.launch.is_undecided = True
    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(attempts.wait_for_other_tasks, "/runs/a", "main", SystemClock())
        assert (
            wait_until(lambda: links.wanted, "the name", 60) == [b"/runs/a\0main"]
            and not worker.done()
        )
        links.launch.refused = b"/runs/c\0main"
        assert attempts.wait_for_other_tasks("/runs/c", "main", SystemClock())
        links.launch.is_undecided = False
        assert worker.result() is False
    assert not attempts.wait_for_other_tasks("/runs/b", "main", SystemClock())
    assert len(links.wanted) == 2
