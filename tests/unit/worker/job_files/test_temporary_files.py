"""A temporary file that the training writes keeps its name and its content."""

import os
import shutil
import tempfile
from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    (folder := tmp_path / "scratch").mkdir()
    folder.chmod(0o1777)
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    return folder


def in_folder():
    return Path(tempfile.mkdtemp()) / "best.pt"


def as_file():
    descriptor, name = tempfile.mkstemp(".pt")
    os.close(descriptor)
    return Path(name)


def train(job, best, first=0):
    job.train(first)
    for step in job.steps(4):
        if step == 2:
            best.write_bytes(b"best")
        saved = job.record.call(job.files.temporary.keep)
    return saved


@pytest.mark.parametrize("make", [in_folder, as_file])
@pytest.mark.parametrize("node", ["a", "b"], ids=["killed", "on another node"])
def test_the_best_weights_outlive_the_worker_and_the_node(job, scratch, make, node):
    with job.start():
        (best := make()).write_bytes(b"initial")
        saved = train(job, best)
    if node == "b":
        shutil.rmtree(scratch)
        scratch.mkdir()
    with job.start(node=node):
        (again := make()).write_bytes(b"initial")
        train(job, again, 3)
        assert again == best and again.read_bytes() == b"best"
        assert not job.files.temporary.resume(saved) + job.files.temporary.has_other_names()
    assert len(os.listdir(scratch)) == 1


def test_a_folder_that_only_the_set_up_uses_is_a_new_one(job):
    with job.start():
        (first := in_folder()).write_bytes(b"unpacked")
        train(job, Path("best.pt"))
    with job.start():
        assert in_folder() != first


def test_a_file_that_is_gone_for_good_is_named(job, scratch):
    with job.start():
        saved = train(job, best := in_folder())
    best.unlink()
    shutil.rmtree(job.run / ".launch" / "kept")
    with job.start():
        in_folder()
        job.train(3)
        assert job.files.temporary.resume(saved) == [str(best)]


def test_a_link_that_has_taken_the_name_is_not_followed(job, tmp_path):
    with job.start():
        train(job, best := in_folder())
    shutil.rmtree(best.parent)
    (other := tmp_path / "other").mkdir()
    best.parent.symlink_to(other)
    with job.start():
        assert in_folder() != best and job.files.temporary.has_other_names()
    assert not os.listdir(other)


@pytest.mark.parametrize("is_in_snapshot", [False, True])
def test_the_file_of_an_interrupted_atomic_save_is_removed(job, is_in_snapshot):
    with job.start():
        job.train()
        os.close(tempfile.mkstemp(dir=".")[0])
        (name,) = os.listdir()
        Path(name).write_bytes(b"weights")
        if is_in_snapshot:  # the restored state may refer to it
            job.boundary()
    with job.start():
        job.train()
        list(job.steps(2))
    assert os.listdir() == [name] * is_in_snapshot


def test_a_lost_steps_atomic_save_does_not_get_its_temporary_name_back(job):
    for _ in range(2):
        with job.start():
            job.train()
            for _ in job.steps(2):
                descriptor, name = tempfile.mkstemp(dir=".")
                with open(descriptor, "wb") as file:
                    file.write(bytes(100))
                os.replace(name, "newest.pt")
            job.finish()
    assert os.listdir() == ["newest.pt"]


def test_a_finished_cache_with_a_random_name_outlives_a_kill_in_the_set_up(job):
    os.mkdir("cache")
    for _ in range(2):
        with job.start():
            if not os.path.exists("cache/index"):
                with tempfile.NamedTemporaryFile(dir="cache", delete=False) as file:
                    file.write(b"tokens")
                Path("cache/index").write_text(file.name)
            assert Path(Path("cache/index").read_text()).read_bytes() == b"tokens"
