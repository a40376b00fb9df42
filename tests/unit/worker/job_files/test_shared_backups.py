"""Other nodes go on working in the job's folder while a launcher backs it up."""

import os

import pytest

from unbroken.worker.job_files import keeper as keeper_module
from unbroken.worker.job_files import versions
from unbroken.worker.job_files.comparison import Comparison
from unbroken.worker.job_files.keeper import FileKeeper
from unbroken.worker.job_files.known_files import KnownFiles
from unbroken.worker.record.entries import Appended


@pytest.fixture
def log(tmp_path):
    path = tmp_path / "log.txt"
    path.write_text("1\n2\n3\n")
    return path


def backed_up(log):
    files = KnownFiles()
    files.add([Appended(str(log), 1, 0, 0)])
    keeper = FileKeeper(str(log.parent / "kept"), set(), lambda text: None)
    keeper.back_up(files, (), is_strict=True)
    return keeper


@pytest.mark.parametrize("is_emptied", [False, True])
def test_a_log_that_its_node_cuts_during_the_backup_is_kept_as_cut(log, monkeypatch, is_emptied):
    def cut_and_copy(source, target, copy=versions.copy):
        if source == str(log):
            os.truncate(log, 4)
        return copy(source, target)

    monkeypatch.setattr(versions, "copy", cut_and_copy)
    keeper = backed_up(log)
    if is_emptied:
        log.write_text("")
    keeper.settle(Comparison())
    assert log.read_text() == "1\n2\n"


def test_a_launcher_does_not_take_the_lock_of_a_backup_that_has_just_begun(log, monkeypatch):
    index = log.parent / "kept" / "repeat-0" / versions.INDEX
    index.parent.mkdir(parents=True)
    index.touch()
    locked = []
    monkeypatch.setattr(keeper_module, "try_lock", lambda fd, **_: locked.append(os.fstat(fd)))
    backed_up(log).settle(Comparison())
    assert len(locked) == 1 and not os.path.samestat(locked[0], index.stat())
