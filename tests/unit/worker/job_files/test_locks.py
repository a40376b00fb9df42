"""A lock of one of our dead processes is removed, and a set-up that waits for any other says so."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from filelock import FileLock, SoftFileLock, Timeout
from torch.utils.file_baton import FileBaton

from unbroken.worker.job_files import locks


def by_descriptor(path):
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))


def by_mode_x(path):
    with open(path, "x") as file:
        print(os.getpid(), file=file)


def by_folder(path):
    os.makedirs(path)
    Path(path, "pid").write_text("1")


def by_hard_link(path):
    Path("mine").write_text("1")
    try:
        os.link("mine", path)
    finally:
        os.remove("mine")


def by_baton(path):
    baton = FileBaton(path)
    if not baton.try_acquire():
        raise FileExistsError
    os.close(baton.fd)


HELD = []


def by_soft_file_lock(path):
    HELD.append(SoftFileLock(path))  # it releases itself when it is dropped
    try:
        HELD[-1].acquire(timeout=0)
    except Timeout:
        raise FileExistsError from None


WAYS = {
    "O_EXCL": (by_descriptor, "build.lock"),
    "mode x": (by_mode_x, "build.lock"),
    "touch": (lambda path: Path(path).touch(exist_ok=False), "LOCK"),
    "mkdir": (by_folder, ".lock"),
    "link": (by_hard_link, "build.lck"),
    "symlink": (lambda path: os.symlink("host:1", path), "build.lock"),
    "FileBaton": (by_baton, "building"),
    "SoftFileLock": (by_soft_file_lock, "building"),
}


@pytest.fixture(params=WAYS)
def lock(request, job):
    take, name = WAYS[request.param]
    path = os.path.abspath(name)
    yield SimpleNamespace(take=lambda: take(path), path=path)
    HELD.clear()


def release(path):
    (shutil.rmtree if os.path.isdir(path) else os.remove)(path)


def wait(job, seconds, poll=lambda: None):
    """Let time pass for a set-up that has found a lock taken."""
    now_s = job.files.locks.clock.monotonic() + seconds
    job.files.locks.clock = SimpleNamespace(monotonic=lambda: now_s)
    poll()
    job.record.call(job.files.locks.review_wait)


def test_the_file_of_an_flock_stays(job):
    with job.start():
        HELD.append(FileLock("cache_filelock"))
        HELD[-1].acquire()
    with job.start():
        assert job.record.call(os.path.lexists, "cache_filelock")
    HELD.clear()


def fails(take):
    with pytest.raises(FileExistsError):
        take()


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_restart_finds_a_dead_holders_lock_free_and_only_once(job, lock, has_trained):
    with job.start():
        if has_trained:
            job.train()
        lock.take()
    with job.start():
        assert not job.record.call(os.path.lexists, lock.path)
        lock.take()
        fails(lock.take)
        release(lock.path)
        job.train()
    assert not os.path.lexists(lock.path)


def test_a_later_launch_of_another_command_frees_the_lock_that_it_needs(job, lock, tmp_path):
    with job.start(shared=str(tmp_path / "writes-a")):
        lock.take()
    with job.start(launch="second", shared=str(tmp_path / "writes-b")):
        lock.take()


def test_another_jobs_lock_stays_and_is_named(job, lock, capsys):
    with job.start():
        lock.take()
        release(lock.path)
    lock.take()
    with job.start():
        fails(lock.take)
        wait(job, 1)
        assert lock.path not in capsys.readouterr().err
        wait(job, 10 * locks.WARN_AFTER_S)
        assert lock.path in capsys.readouterr().err
    assert os.path.lexists(lock.path)


def test_a_lock_that_another_job_has_taken_since_the_kill_stays(job, monkeypatch):
    with job.start():
        by_descriptor("build.lock")
    os.remove("build.lock")
    by_descriptor("build.lock")  # it may get the same inode, and within the same tick of the clock
    later_ns = os.stat("build.lock").st_ctime_ns + 10**9
    monkeypatch.setattr(locks, "birth_time_ns", lambda path: later_ns)
    monkeypatch.setattr(locks, "FILLED_WITHIN_NS", -1)
    with job.start():
        fails(lambda: by_descriptor("build.lock"))


def test_a_live_ranks_lock_stays_without_a_warning(job, capsys):
    path = os.path.abspath("build.lock")
    with job.start():
        own = job.files.locks
        peer = locks.Locks(own._folder, "first", "train", job.record.call)
        job.record.call(by_descriptor, path)
        job.record.call(peer.taken, path, is_sure=True)
        fails(lambda: by_descriptor(path))
        wait(job, 10 * locks.WARN_AFTER_S)
        assert os.path.exists(path) and path not in capsys.readouterr().err
        peer.close()
        wait(job, 1)
        assert not os.path.exists(path)


def test_a_path_by_another_name_is_freed_only_if_the_set_up_polls_it(job):
    with job.start():
        by_descriptor("busy")
    with job.start():
        fails(lambda: by_descriptor("busy"))
        wait(job, 10 * locks.WARN_AFTER_S)
        assert os.path.exists("busy")  # it may be the mark of a mail that was sent
        for _ in range(locks.MIN_POLLS - 1):
            wait(job, 1, lambda: fails(lambda: by_descriptor("busy")))
        by_descriptor("busy")


def test_data_with_a_locks_name_stays(job):
    with job.start():
        os.makedirs("lock", exist_ok=True)
        with open("uv.lock", "x") as file:
            file.write("package\n" * 1000)
    with job.start():
        assert job.record.call(lambda: os.path.isdir("lock") and os.path.isfile("uv.lock"))


def test_a_lock_that_a_finished_program_has_left_stays_for_a_later_launch(job, tmp_path):
    with job.start(shared=str(tmp_path / "writes")):
        by_descriptor("done.lock")
        job.train()
        job.finish()
        job.record.call(job.files.locks._at_exit)
    with job.start(launch="second", shared=str(tmp_path / "writes")):
        fails(lambda: by_descriptor("done.lock"))
