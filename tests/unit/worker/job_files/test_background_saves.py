"""Work that outlives its step is finished, repeated or named. Other threads are left alone."""

import contextlib
import multiprocessing
import os
import queue
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.rigs.waiting import wait_until
from unbroken.training.launches.recorded_launch import LaunchObserver
from unbroken.worker.job_files import background
from unbroken.worker.job_files.current import before_native_write
from unbroken.worker.preempt import StopRequest

PATH = "step-2.pt"
OBSERVER = LaunchObserver(is_own_loop=True)


@pytest.fixture
def gate():
    """Background work goes on until it is set."""
    gate = threading.Event()
    yield gate
    gate.set()


def save(gate, path):
    gate.wait()


def in_thread(function, *args):
    threading.Thread(target=function, args=args, daemon=True).start()


def as_task(function, *args):
    pool = ThreadPoolExecutor(1)
    pool.submit(function, *args)
    pool.shutdown(wait=False)


def by_library(gate):
    """As `dcp.async_save` does, with a function and a writer of its own."""
    scope = {"__name__": "torch.distributed.checkpoint._async_thread_executor"}
    exec("def start(pool, *args, **kwargs): pool.submit(*args, **kwargs)", scope)
    pool = ThreadPoolExecutor(1)
    scope["start"](pool, lambda writer: gate.wait(), writer=SimpleNamespace(path=Path(PATH)))
    pool.shutdown(wait=False)


def by_service(open_file):
    """A thread with an innocent name writes the file."""

    def start(gate):
        is_open = threading.Event()

        def work():
            with open_file():
                is_open.set()
                gate.wait()

        in_thread(work)
        is_open.wait()

    return start


@contextlib.contextmanager
def natively():
    written = before_native_write(PATH)
    yield
    written()


SAVES = {
    "a thread": lambda gate: in_thread(save, gate, PATH),
    "a task": lambda gate: as_task(save, gate, PATH),
    "a library's task": by_library,
    "an open checkpoint": by_service(lambda: open(PATH, "wb")),  # noqa: SIM115
    "torch.save": by_service(natively),
}


def save_periodically(gate):
    while not gate.wait(60):
        pass


def save_orders(orders):
    for _ in iter(orders.get, None):
        pass


def serve_queue(gate):
    orders = queue.Queue()
    in_thread(save_orders, orders)
    in_thread(lambda: gate.wait() and orders.put(None))
    wait_until(lambda: not OBSERVER.delays_stop(), "the thread waits for an order")


OTHERS = {
    "a monitor": lambda gate: in_thread(gate.wait),
    "a prefetch": lambda gate: as_task(gate.wait),
    "a periodic saver": lambda gate: in_thread(save_periodically, gate),
    "a saver without orders": serve_queue,
    "a thread's log": by_service(lambda: open("step-2.log", "w")),  # noqa: SIM115
    "a thread's dump": by_service(lambda: open("activations.bin", "wb")),  # noqa: SIM115
}


def train_and_start(job, start):
    job.train()
    for step in job.steps(4):
        if step == 2:
            start()


def warnings_of_restart(job, step, capsys):
    with job.start():
        job.train(step)
    return [line for line in capsys.readouterr().err.splitlines() if "WARNING" in line]


@pytest.mark.parametrize("name", SAVES)
def test_a_save_holds_snapshots_and_a_stop_until_it_ends(job, gate, name, capsys):
    with job.start():
        train_and_start(job, lambda: SAVES[name](gate))
        assert OBSERVER.holds_snapshots() and OBSERVER.delays_stop()
        gate.set()
        wait_until(lambda: not OBSERVER.delays_stop(), "the save has ended")
        assert not OBSERVER.holds_snapshots()
        wait_until(lambda: not os.listdir(job.run / ".launch/background"), "its note is gone")
    assert not warnings_of_restart(job, 4, capsys)


@pytest.mark.parametrize(("resumed", "is_named"), [(1, False), (2, True), (4, True)])
@pytest.mark.parametrize("name", SAVES)
def test_an_interrupted_save_is_named_once_unless_it_is_repeated(
    job, gate, name, resumed, is_named, capsys
):
    with job.start():
        train_and_start(job, lambda: SAVES[name](gate))
    named = [os.path.abspath(PATH) in line for line in warnings_of_restart(job, resumed, capsys)]
    assert named == [True] * is_named
    assert not warnings_of_restart(job, resumed, capsys)


@pytest.mark.parametrize("name", SAVES)
def test_a_file_that_was_left_open_loses_its_final_name(job, gate, name, capsys):
    """The others may only have been reading it, as an upload does."""
    with job.start():
        train_and_start(job, lambda: SAVES[name](gate))
    Path(PATH).write_bytes(b"half")
    warnings_of_restart(job, 4, capsys)
    was_open = name in ("an open checkpoint", "torch.save")
    assert os.path.exists(PATH) != was_open
    assert Path(PATH + ".incomplete" * was_open).read_bytes() == b"half"


def test_a_half_written_file_is_gone_if_its_save_is_repeated(job, gate, capsys):
    with job.start():
        train_and_start(job, lambda: SAVES["an open checkpoint"](gate))
    with job.start():
        assert not os.path.exists(PATH), "the script would resume from it"
        job.train(1)
    assert not list(Path().glob(f"{PATH}*"))


@pytest.mark.parametrize("name", OTHERS)
def test_other_work_is_left_alone(job, gate, name, capsys):
    with job.start():
        train_and_start(job, lambda: OTHERS[name](gate))
        assert not OBSERVER.holds_snapshots() and not OBSERVER.delays_stop()
    assert not warnings_of_restart(job, 4, capsys)


def test_saves_in_every_step_leave_room_for_snapshots(job):
    held, gate = [], threading.Event()
    with job.start(), ThreadPoolExecutor(1) as pool:
        job.train()
        for _ in job.steps(4):
            gate = threading.Event()
            future = pool.submit(save, gate, PATH)
            held.append(OBSERVER.holds_snapshots())
            assert OBSERVER.delays_stop()
            gate.set()
            future.result()
    assert held == [True, False, False, False]


def test_a_save_without_an_end_holds_snapshots_only_for_a_while(job, gate):
    with job.start():
        train_and_start(job, lambda: as_task(save, gate, PATH))
        assert OBSERVER.holds_snapshots()
        later_s = job.files.background.clock.monotonic() + background.MAX_HOLD_S
        job.files.background.clock = SimpleNamespace(monotonic=lambda: later_s + 1)
        assert not OBSERVER.holds_snapshots() and OBSERVER.delays_stop()


def upload(pipe):
    pipe.recv()


@pytest.mark.long
def test_a_child_counts_if_it_saves_or_is_given_a_checkpoint(job):
    with job.start():
        job.train()
        Path(PATH).write_bytes(b"weights")
        for path, counts in ((PATH, True), ("notes.txt", False)):
            with subprocess.Popen(f"cat - {path} >copy 2>&1", shell=True, stdin=subprocess.PIPE):
                assert OBSERVER.delays_stop() == counts
            assert not OBSERVER.delays_stop()
        for is_daemon in (False, True):
            ours, theirs = multiprocessing.Pipe()
            context = multiprocessing.get_context("fork")
            child = context.Process(target=upload, args=(theirs,), daemon=is_daemon)
            child.start()
            is_saving = OBSERVER.delays_stop()
            ours.send(None)
            child.join()
            assert is_saving != is_daemon and not OBSERVER.delays_stop()


@pytest.mark.parametrize(("save_s", "waited_s"), [(0, 0), (15, 15), (100, 20)])
def test_a_stop_waits_for_a_save_within_its_limit(save_s, waited_s):
    sleeps = []
    stop = StopRequest(SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleeps.append))
    stop.is_saving = lambda: sum(sleeps) < save_s
    stop.save_wait_s = 20
    stop.wait_for_saves()
    assert sum(sleeps) == pytest.approx(waited_s, abs=0.1)


@pytest.mark.parametrize("kind", ["Queue", "SimpleQueue", "JoinableQueue"])
@pytest.mark.parametrize("exists", [False, True])
def test_an_order_for_a_lasting_writer_is_a_save_until_its_file_is_written(job, kind, exists):
    orders = getattr(multiprocessing, kind)()
    with job.start():
        if exists:
            Path(PATH).write_bytes(b"older")
        train_and_start(job, lambda: orders.put((PATH, 2)))
        assert not OBSERVER.delays_stop(), "an evaluator gets no content"
        orders.put((PATH, b"weights"))
        assert OBSERVER.holds_snapshots()
        assert [orders.get()[0], orders.get()[0]] == [PATH, PATH]
        Path("part").write_bytes(b"weights")
        os.replace("part", PATH)
        assert not OBSERVER.delays_stop()
    orders.close()
