"""Each way to look for a path gives a restart's set-up the answer that the first set-up got."""

import glob
import os
import shutil
from pathlib import Path

import pytest

from unbroken.worker.job_files.view import View

FOLDERS = ["out", "out/step_1", "out/step_1/shards"]
FILES = ["out/last.pt", "out/step_1/model.pt", "out/step_1/shards/0.pt"]


def listed(entries):
    return sorted(entry.name for entry in entries)


VIEWS = {
    "stat": lambda path: bool(os.stat(path)),
    "lstat": lambda path: bool(os.lstat(path)),
    "access": lambda path: os.access(path, os.R_OK),
    "utime": lambda path: os.utime(path),
    "exists": os.path.exists,
    "lexists": os.path.lexists,
    "isdir": os.path.isdir,
    "isfile": os.path.isfile,
    "getsize": os.path.getsize,
    "Path.exists": lambda path: Path(path).exists(),
    "open": lambda path: open(path).close(),
    "open by bytes": lambda path: open(os.fsencode(path)).close(),
    "os.open": lambda path: os.close(os.open(path, os.O_RDONLY)),
    "read_bytes": lambda path: Path(path).read_bytes(),
    "listdir": lambda path: sorted(os.listdir(path)),
    "scandir": lambda path: listed(os.scandir(path)),
    "iterdir": lambda path: listed(Path(path).iterdir()),
    "glob by name": glob.glob,
    "glob inside": lambda path: glob.glob(f"{path}/*"),
    "glob from above": lambda path: path in glob.glob("**", recursive=True),
    "rglob": lambda path: listed(Path(path).rglob("*")),
    "walk": lambda path: list(os.walk(path)),
    "fwalk": lambda path: [found[:3] for found in os.fwalk(path)],
    "fwalk from above": lambda path: [found[:3] for found in os.fwalk(".")],
}


def look():
    answers = {}
    for path in FOLDERS + FILES:
        for name, view in VIEWS.items():
            try:
                answers[name, path] = view(path)
            except OSError as error:
                answers[name, path] = type(error)
    return answers


def train(job):
    job.train()
    for _ in job.steps(1):
        os.makedirs(FOLDERS[-1])
        for path in FILES:
            Path(path).write_bytes(b"weights")


@pytest.mark.parametrize("creator", ["user", "set-up", "training"])
def test_all_views_agree_whoever_has_created_the_folder(job, creator):
    def set_up():
        before = look()
        if creator == "set-up":
            os.mkdir("out")
        return before, look()

    if creator == "user":
        os.mkdir("out")
    with job.start():
        first = set_up()
        train(job)
    with job.start():
        for answers, expected in zip(set_up(), first, strict=True):
            assert {key for key in expected if answers[key] != expected[key]} == set()
        job.train(1)
        assert sorted(glob.glob("out/**/*.pt", recursive=True)) == FILES


def test_a_cache_is_removed_with_the_hidden_files_in_it(job):
    with job.start():
        os.makedirs("cache/settings")
        Path("cache/settings/config.yaml").write_text("size: 1")
        Path("cache/rows.npy").write_bytes(b"rows")
        train(job)
    with job.start():
        assert os.listdir("cache") == ["rows.npy"]
        shutil.rmtree("cache")
        assert not os.path.exists("cache")


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_folder_that_appeared_absent_can_be_made_although_another_rank_was_quicker(
    job, monkeypatch, has_trained
):
    with job.start(round_="first"):
        os.makedirs("out/sft")
        if has_trained:
            train(job)
    with job.start(round_="restart"):
        os.makedirs("out/sft")
    with job.start(round_="restart", rank=1):
        with monkeypatch.context() as before_rank_0:
            before_rank_0.setattr(View, "_created_in_round", lambda _: set())
            assert not os.path.exists("out/sft")
        os.makedirs("out/sft")
        with pytest.raises(FileExistsError):
            os.makedirs("out/sft")
