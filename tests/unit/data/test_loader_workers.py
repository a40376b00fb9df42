"""Worker processes of a loader: they end with their trainer, survive signals meant for it, and go
when the source goes.
"""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
import time
from itertools import islice
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import psutil
import pytest
from torchdata.stateful_dataloader import StatefulDataLoader

from tests.rigs.loader_lives import Augmented
from tests.rigs.waiting import wait_for_exit, wait_until
from unbroken.data.source import Source
from unbroken.training.run_loop.data.loader import Batches, as_source

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated:UserWarning"),
]
ROOT = Path(__file__).resolve().parents[3]

HANGING_TRAINER = """
import multiprocessing, time
multiprocessing.set_start_method("{method}")
from torch.utils.data._utils import worker
from tests.rigs.loader_lives import Setting, make
worker.ManagerWatchdog.is_alive = lambda self: True  # torch's own polling must not be what ends the workers
source = make(Setting("{kind}", num_workers=2, epochs=None))
units = source.units()
next(units)
print("ready", flush=True)
time.sleep(600)
"""  # noqa: E501


class Slow(Augmented):
    """Every item takes a while, so that a signal finds the workers in the middle of it."""

    def __getitem__(self, index: int) -> int:
        time.sleep(0.005)
        return index


def slow_source(kind: str = "batches") -> Source:
    data: Any = Batches(Slow(), global_batch=4, epochs=2, num_workers=2)
    if kind == "torchdata":
        data = StatefulDataLoader(Slow(), batch_size=1, num_workers=2)
    source = as_source(data, units=4)
    source.bind(units=4, block=range(4), rank=0, world_size=1)
    return source


def workers_of(pid: int) -> list[psutil.Process]:
    """Forked children only: a fork server or resource tracker has another command line."""
    mother = psutil.Process(pid)
    return [
        child
        for child in mother.children()
        if child not in _EARLIER and child.is_running() and child.cmdline() == mother.cmdline()
    ]


_EARLIER = set()


@pytest.fixture(autouse=True)
def earlier_children():
    """Other test files in this process may have left persistent workers."""
    _EARLIER.update(psutil.Process().children())


@pytest.mark.parametrize("kind", ["batches", "torchdata"])
def test_a_signal_to_the_whole_job_leaves_the_workers_to_their_trainer(kind: str) -> None:
    source = slow_source(kind)
    units = source.units()
    seen = list(islice(units, 10))  # both workers have installed their handlers by then
    workers = workers_of(os.getpid())
    assert len(workers) == 2
    others = [
        sys.executable,
        "-c",
        f"import os, signal\nfor p in {[w.pid for w in workers]}:\n  os.kill(p, signal.SIGTERM); "
        "os.kill(p, signal.SIGUSR1)",
    ]
    subprocess.run(others, check=True, timeout=60)
    seen += islice(units, 190)
    assert len(seen) == 200
    source.close()
    wait_until(lambda: not any(worker.is_running() for worker in workers), "the workers' end", 30)


def test_the_trainer_itself_can_end_a_worker() -> None:
    source = slow_source()
    next(source.units())
    workers = workers_of(os.getpid())
    os.kill(workers[0].pid, signal.SIGTERM)
    wait_for_exit(workers[0].pid, timeout_s=30)
    source.close()


@pytest.mark.parametrize("kind", ["batches", "torchdata"])
@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_workers_end_at_once_when_their_trainer_is_killed(kind: str, method: str) -> None:
    script = HANGING_TRAINER.format(kind=kind, method=method)
    trainer = subprocess.Popen(
        [sys.executable, "-W", "ignore", "-c", script], cwd=ROOT, stdout=subprocess.PIPE, text=True
    )
    try:
        assert trainer.stdout is not None
        assert trainer.stdout.readline() == "ready\n"
        parents = [psutil.Process(trainer.pid), *psutil.Process(trainer.pid).children()]
        workers = [worker for parent in parents for worker in workers_of(parent.pid)]
        assert len(workers) == 2
    finally:
        trainer.kill()
        trainer.wait(30)  # not communicate(): the workers hold the pipe too
    wait_for_exit(*(worker.pid for worker in workers), timeout_s=30)
    trainer.stdout.close()


@pytest.mark.parametrize(
    ("closing", "kind"), [("close", "batches"), ("drop", "batches"), ("close", "torchdata")]
)
def test_workers_go_with_their_source(
    closing: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = slow_source(kind)
    units = source.units()
    next(units)
    workers = workers_of(os.getpid())
    assert len(workers) == 2
    terminated: list[object] = []
    monkeypatch.setattr(
        BaseProcess, "terminate", lambda process: terminated.append(process) or process.kill()
    )
    monkeypatch.setattr("torch.utils.data._utils.MP_STATUS_CHECK_INTERVAL", 60.0)
    gc.disable()  # nothing may need a collection of cycles
    try:
        if closing == "close":
            source.close()
            source.close()
        else:
            del source, units
        assert not terminated, "torch terminates only workers that it has waited for in vain"
    finally:
        gc.enable()
    wait_until(lambda: not any(worker.is_running() for worker in workers), "the workers' end", 30)
