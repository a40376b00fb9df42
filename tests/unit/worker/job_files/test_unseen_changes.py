"""What a repeated set-up changes through a child process is repaired like its own writes."""

import contextlib
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from tests.rigs.recorded import natively


@pytest.mark.parametrize(
    ("command", "is_own"),
    [
        ("cp first.pt out/backup.pt", True),
        ("mkdir -p out && cp -f old/backup.pt out/; sync", True),
        ("cp first.pt out/backup.pt 2>/dev/null", True),
        ("cp first.pt out/backup.pt >copy.log 2>&1", True),
        ("cd out; date >backup.pt", True),
        ("cp out/backup.pt first.pt", False),
        ("grep -c '>' out/backup.pt", False),
        ("python evaluate.py out/backup.pt >> scores", False),
    ],
)
def test_a_later_copy_outlives_the_repeat_of_an_earlier_one(job, monkeypatch, command, is_own):
    backup = Path("out/backup.pt")
    monkeypatch.setattr(os, "system", lambda _: natively(job, backup.write_bytes, b"other"))
    for step in (0, 2):
        with job.start():
            os.makedirs("out", exist_ok=True)
            os.system(command)
            job.train(step)
            for _ in job.steps(2):
                natively(job, backup.write_bytes, b"trained")
    assert backup.read_bytes() == (b"trained" if is_own else b"other")


@pytest.mark.parametrize(
    "command",
    [
        "cp -n first.pt out/best.pt",
        "cp -u first.pt out/best.pt",
        "cp -t archive first.pt out/best.pt",
        "[ -e out/best.pt ] || cp first.pt out/best.pt",
    ],
)
def test_another_jobs_write_stays_if_the_child_has_not_touched_the_file(job, monkeypatch, command):
    best = Path("out/best.pt")
    monkeypatch.setattr(os, "system", lambda _: 0)
    for step in (0, 2):
        with job.start():
            os.makedirs("out", exist_ok=True)
            os.system(command)
            natively(job, best.write_bytes, b"another job's")
            job.train(step)
            for _ in job.steps(2):
                natively(job, best.write_bytes, b"trained")
    assert best.read_bytes() == b"another job's"


@pytest.mark.parametrize("is_written", [False, True])
def test_a_popens_write_counts_once_the_script_has_waited(job, monkeypatch, is_written):
    def start(process, *_, **__):
        process.returncode = 0
        if is_written:
            natively(job, best.write_bytes, b"first")

    best = Path("out/best.pt")
    monkeypatch.setattr(subprocess.Popen, "__init__", start)
    for step in (0, 2):
        with job.start():
            os.makedirs("out", exist_ok=True)
            assert subprocess.Popen(["cp", "-u", "first.pt", best]).wait(timeout=1) == 0
            natively(job, best.write_bytes, b"other")
            job.train(step)
            for _ in job.steps(2):
                natively(job, best.write_bytes, b"trained")
    assert best.read_bytes() == (b"trained" if is_written else b"other")


@pytest.mark.parametrize(
    ("args", "options", "is_watched"),
    [((), {}, True), ((), {"check_same_thread": False}, False), ((5, 0, "", False), {}, False)],
)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_connection_that_threads_may_share_gets_no_callback(job, args, options, is_watched):
    """With one, two threads that use the connection at the same time would hang for good."""
    callbacks = []

    class Connection(sqlite3.Connection):
        set_authorizer = staticmethod(callbacks.append)

    if args and sys.version_info >= (3, 15):
        pytest.skip("these arguments are keyword-only")
    for _ in range(2):
        with job.start():
            sqlite3.connect("metrics.db", *args, factory=Connection, **options).close()
            job.train()
    assert len(callbacks) == is_watched


def test_a_database_in_memory_needs_no_working_directory(job, tmp_path, monkeypatch):
    for _ in range(2):
        with job.start():
            with monkeypatch.context() as patch:
                (tmp_path / "gone").mkdir()
                patch.chdir(tmp_path / "gone")
                (tmp_path / "gone").rmdir()
                with contextlib.closing(sqlite3.connect(":memory:")) as base:
                    assert base.execute("select 1").fetchall() == [(1,)]
            job.train()


def test_the_authorizer_of_a_connection_factory_stays(job):
    class ReadOnly(sqlite3.Connection):
        def __init__(self, *args, **options):
            super().__init__(*args, **options)
            self.set_authorizer(lambda *_: sqlite3.SQLITE_DENY)

    for _ in range(2):
        with job.start():
            base = sqlite3.connect("metrics.db", factory=ReadOnly)
            with contextlib.closing(base), pytest.raises(sqlite3.DatabaseError, match="authorized"):
                base.execute("create table metrics (loss)")
            job.train()
