"""A hot standby changes no file through native code or a child, and its guard ends with it."""

import contextlib
import multiprocessing
import os
import random
import re
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from tests.rigs.paths import SCRIPTS
from tests.rigs.waiting import wait_until
from unbroken.core.host.os import is_alive, kill_group

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def in_job_folder(tmp_path, monkeypatch):
    (tmp_path / "private").mkdir()
    (tmp_path / "job/data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "job")
    Path("data/file").write_text("text")
    with contextlib.closing(sqlite3.connect("rows.db")) as base:
        base.executescript("create table rows (step); insert into rows values (1)")


def files():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def restrictions(status):
    return re.findall(r"^(?:TracerPid|NoNewPrivs|Seccomp).*", status, re.MULTILINE)


@contextlib.contextmanager
def waiting_standby(name, *flags):
    launcher, orders = multiprocessing.Pipe()
    arguments = [name, str(orders.fileno()), os.path.abspath("../private/log"), *flags]
    process = subprocess.Popen(
        [sys.executable, SCRIPTS / "native_standby.py", *arguments],
        pass_fds=[orders.fileno()],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    with launcher, orders, process:
        try:
            process.orders = launcher
            process.place = process.stderr.readline()
            assert "waits" in process.place, Path("../private/log.2").read_text()
            yield process
        finally:
            kill_group(process.pid)


def promote(standby):
    standby.orders.send_bytes(b"order")
    status, errors = standby.communicate(timeout=60)
    assert standby.returncode == 0, errors
    assert restrictions(status) == restrictions(Path("/proc/self/status").read_text())


@pytest.mark.parametrize(
    "case",
    [
        *("sqlite", "sqlite,single", "sqlite,untraced", "fopen", "with the GIL"),
        *("a thread", "a link", "rm", "a new file"),
    ],
)
def test_I27_a_write_waits_for_the_promotion(case):
    before = files()
    with waiting_standby(*case.split(",")) as standby:
        assert files() == before
        assert "native_standby.py" in standby.place or case in ("with the GIL", "a thread")
        promote(standby)
    assert files() != before


@pytest.mark.parametrize("flag", ["", "untraced"])
def test_a_standby_may_read_and_use_temporary_files(flag):
    with waiting_standby("harmless", flag) as standby:
        assert "at the run" in standby.place
        assert ("ptrace is not available" in standby.place) == bool(flag)
        promote(standby)


@pytest.mark.parametrize("lost", ["standby", "tracer", "launcher"])
def test_I27_a_held_write_never_happens_without_a_promotion(lost):
    before = files()
    with waiting_standby("another session") as standby:
        children = psutil.Process(standby.pid).children(recursive=True)
        (tracer,) = (one for one in children if "tracer.py" in " ".join(one.cmdline()))
        if lost == "launcher":
            standby.orders.close()
        else:
            (tracer if lost == "tracer" else standby).send_signal(signal.SIGKILL)
        standby.wait(60)
        wait_until(lambda: not any(is_alive(one.pid) for one in children), "all have ended")
    assert files() == before


@pytest.mark.parametrize("seed", range(10))
def test_a_promotion_at_any_moment_loses_no_thread_child_or_signal(seed):
    with waiting_standby("busy") as standby:
        time.sleep(random.Random(seed).uniform(0, 0.2))
        promote(standby)
