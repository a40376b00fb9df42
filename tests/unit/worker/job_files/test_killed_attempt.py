"""The second attempt of a killed preparation finds the files as the first one did, or ends."""

import contextlib
import fcntl
import os
import sqlite3
import time
from pathlib import Path

import pytest

from tests.rigs.recorded import append, files, natively
from unbroken.core.host import os as host
from unbroken.worker.job_files import killed_attempt
from unbroken.worker.job_files.killed_attempt import KILLED_ATTEMPT


class Killed(BaseException):
    """Stands for the SIGKILL with which the second attempt ends itself."""


@pytest.fixture
def attempts(job, monkeypatch):
    """Return a function that runs a killed attempt, and then the second one to its exit."""

    def kill(pid, number):
        if number:
            raise Killed

    def next_file_time():
        """The times of files advance only with the kernel's ticks, and the record's with 1 ms."""
        clock, now_s = job.folder / "clock", time.time()
        while clock.touch() or clock.stat().st_ctime <= now_s + 0.001:
            pass
        return now_s

    def run(first, second):
        began_s = next_file_time()
        with job.start():
            first()
        with monkeypatch.context() as patch:
            process = f"{os.getpid()} {host.start_ticks(os.getpid())}"
            patch.setenv(KILLED_ATTEMPT, f"{process} {began_s} {next_file_time()}")
            patch.setattr(os, "kill", kill)
            with job.start():
                second()
                job.record.call(job.files.unfinished.put_back)

    return run


def prepare(num_shards=3):
    if not os.path.exists("data"):
        os.makedirs("data/shards")
        for number in range(num_shards):
            Path(f"data/shards/{number}.bin").write_text(str(number))
            append("index.txt", number)


def test_a_preparation_that_skips_existing_data_makes_all_of_it(attempts):
    attempts(lambda: prepare(num_shards=2), prepare)
    shards = {f"data/shards/{number}.bin": b"%d" % number for number in range(3)}
    assert files() == shards | {"index.txt": b"0\n1\n2\n"}


def test_a_file_that_is_not_made_again_stays_aside(attempts, job):
    attempts(lambda: Path("part-1").write_text("half"), lambda: Path("part-2").write_text("whole"))
    assert files() == {"part-2": b"whole"}
    assert b"half" in files(job.run).values()


@pytest.mark.parametrize("cache", [".cache/clip", "hub"])
@pytest.mark.parametrize("is_used", [False, True])
def test_a_download_in_a_shared_cache_stays_for_other_jobs(attempts, monkeypatch, cache, is_used):
    def download():
        Path(cache, "vocab.part").write_text("whole")
        os.rename(f"{cache}/vocab.part", f"{cache}/vocab")

    os.makedirs(cache)
    monkeypatch.setenv("HF_HOME", os.path.abspath("hub"))
    with pytest.raises(Killed) if is_used else contextlib.nullcontext():
        attempts(download, lambda: is_used and os.path.exists(f"{cache}/vocab"))
    assert Path(cache, "vocab").read_text() == "whole"


@pytest.mark.parametrize("is_held", [False, True])
def test_nothing_is_set_aside_once_another_job_has_taken_the_lock(attempts, job, is_held):
    def first():
        Path("data.lock").write_text("")
        Path("train.bin").write_text("1")
        lock = other_job.enter_context(natively(job, open, "data.lock"))
        fcntl.flock(lock, fcntl.LOCK_EX if is_held else fcntl.LOCK_UN)

    outcome = pytest.raises(Killed) if is_held else contextlib.nullcontext()
    with contextlib.ExitStack() as other_job, outcome:
        attempts(first, lambda: None)
    assert files() == ({"data.lock": b"", "train.bin": b"1"} if is_held else {})


def test_an_unknown_frameworks_checkpoint_stays(attempts):
    with pytest.raises(Killed):
        attempts(lambda: Path("step-9000.pkl").write_text("weights"), lambda: None)
    assert files() == {"step-9000.pkl": b"weights"}


@pytest.mark.parametrize("trains", [False, True])
def test_a_later_launchs_preparation_leaves_no_half_file_that_it_has_skipped(job, trains):
    with job.start():
        job.files.unfinished.end = lambda path: None  # it is killed before that
        Path("val.bin").write_text("half")
    with job.start(launch="second", is_training_program=lambda: trains):
        job.record.call(job.files.unfinished._at_exit)
    assert os.path.exists("val.bin") == trains


def test_the_files_of_an_earlier_run_of_the_program_stay(attempts, job):
    with job.start():
        Path("first.bin").write_text("1")
    attempts(lambda: prepare(num_shards=1), prepare)
    assert files()["first.bin"] == b"1"


@pytest.mark.parametrize(
    "use",
    [
        lambda: os.path.exists("data/half.h5"),
        lambda: Path("data/half.h5").read_bytes(),
        lambda: append("data/half.h5", "more"),
        lambda: os.listdir("data"),
        lambda: sqlite3.connect("data/half.h5"),
    ],
    ids=["stat", "read", "append", "list", "database"],
)
def test_it_ends_before_it_can_use_what_native_code_has_left(attempts, job, use):
    def first():
        Path("data/seen.bin").write_text("1")
        natively(job, Path("data/half.h5").write_text, "half")

    os.mkdir("data")
    with pytest.raises(Killed):
        attempts(first, use)


def test_it_may_overwrite_what_native_code_has_left_and_read_its_inputs(attempts, job):
    def convert():
        natively(job, Path("data.h5").write_text, Path("raw.txt").read_text())
        assert os.path.getsize("data.h5") == 3

    Path("raw.txt").write_text("raw")
    attempts(convert, convert)
    assert files() == {"raw.txt": b"raw", "data.h5": b"raw"}


@pytest.mark.parametrize("is_seen", [True, False], ids=["moved input", "unknown file"])
def test_nothing_is_set_aside_if_that_would_not_undo_the_attempt(attempts, job, is_seen):
    def first():
        prepare()
        move = os.rename if is_seen else lambda *names: natively(job, os.rename, *names)
        move("raw.txt", "data/raw.txt")

    Path("raw.txt").write_text("raw")
    with pytest.raises(Killed):
        attempts(first, lambda: None)
    assert len(files("data")) == 4


@pytest.mark.parametrize("state", ["alive", "exiting", "gone", "reused"])
def test_a_child_that_outlives_the_attempt_kills_no_other_process(monkeypatch, state):
    def kill(pid, _):
        if state in ("exiting", "gone"):
            raise ProcessLookupError
        killed.append(pid)

    killed = []
    monkeypatch.setenv(KILLED_ATTEMPT, "")
    monkeypatch.setattr(killed_attempt, "CLOCK_SKEW_S", 0)
    killed_attempt.begin_second_attempt(0)
    own = host.stat_fields(os.getpid())
    fields = {"gone": [], "reused": ["1"] * len(own)}.get(state, own)
    monkeypatch.setattr(host, "stat_fields", lambda _: fields)
    monkeypatch.setattr(os, "kill", kill)
    killed_attempt.end_second_attempt("it looks at a leftover")
    assert killed == [os.getpid()] * (state == "alive")
