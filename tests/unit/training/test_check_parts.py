"""How `unbroken check` gets to an epoch's end, and compares and puts back a program's files."""

import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from tests.rigs.scripts_in_process import Script
from unbroken.core.launch.trial import PROGRESS, Trial
from unbroken.training.check_files import different_files, read_contents
from unbroken.training.session.trial_course import TrialCourse
from unbroken.worker.job_files.check import ChangedFiles, watching_command


@pytest.mark.parametrize(
    ("texts", "differs"),
    [
        (["loss 1.5 in 3.1 s", "loss 0 in 3.2 s", "loss 0 in 3.3 s"], True),
        (["10:31 loss 1, time: 2", "10:32 loss 1, time: 3", "10:32 loss 1, time: 3"], False),
        (["process 1", "process 2", "process 3"], False),
        (["loss 1", "loaded\nloss 1", "loaded\nloss 1"], False),
    ],
)
def test_a_log_differs_by_what_both_resumes_repeat_apart_from_times(tmp_path, texts, differs):
    path, contents = tmp_path / "log", []
    for text in texts:
        path.write_text(text)
        contents.append(read_contents([str(path)]))
    assert different_files(*contents) == [str(path)] * differs


def test_a_cleared_folder_comes_back_and_only_caches_and_others_files_stay(tmp_path):
    (tmp_path / "list").mkdir()
    (out := tmp_path / "out").mkdir()
    (out / "best").write_text("earlier")
    (out / "latest").symlink_to("best")
    files = ChangedFiles(str(tmp_path / "list"))
    for path in (*out.iterdir(), out):
        files.before_change(str(path), destroys=True, is_output=False)
    shutil.rmtree(out)
    out.mkdir()
    for name in ("latest", "log", "cache"):
        files.before_change(str(out / name), destroys=True, is_output=name != "cache")
        (out / name).write_text("new")
    (out / "other").write_text("theirs")
    files.put_back(keeps_caches=True, say=print)
    found = {path.name: path.read_text() for path in out.iterdir()}
    assert found == {"best": "earlier", "latest": "earlier", "cache": "new", "other": "theirs"}


def test_only_the_trials_rows_leave_a_table_that_another_job_appends_to(tmp_path):
    (tmp_path / "list").mkdir()
    (table := tmp_path / "results.csv").write_text("epoch,loss\n0,1.0\n")
    files = ChangedFiles(str(tmp_path / "list"))
    for row, is_own in [(b"0,1.0\n", True), (b"7,0.2\n", False), (b"1,0.", True), (b"9\n", True)]:
        with open(table, "ab") as file:
            if is_own:
                files.appended(str(table), file.tell(), row)
            file.write(row)
    files.put_back(keeps_caches=True, say=print)
    assert table.read_text() == "epoch,loss\n0,1.0\n7,0.2\n"


def files_below(folder):
    return {str(path): path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def run_as_trial(tmp_path, command):
    (tmp_path / "list").mkdir()
    trial = Trial(
        directory=str(tmp_path / "trials/1"), kill_step=4, last_step=8, files=str(tmp_path / "list")
    )
    with watching_command(trial) as starter:
        starter.submit(subprocess.run, ["bash", "-ec", command], check=True).result()
    said = []
    ChangedFiles(trial.files).put_back(keeps_caches=True, say=said.append)
    return said


@pytest.fixture
def work(tmp_path, monkeypatch):
    (tmp_path / "work/out/deep").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    for name in ("last.pt", "out/best.pt", "out/deep/rows.csv"):
        Path(name).write_text(f"{name}\n")
    return tmp_path / "work"


NATIVE = "import sqlite3; sqlite3.connect('empty.db').execute('create table rows (one)')"


@pytest.mark.parametrize(
    "command",
    [
        "cp last.pt out/best.pt",
        "rm -r out; mkdir -p out/new; echo x > out/new/log",
        "mv out old; mkdir out; ln -s ../old out/latest",
        "echo row >> out/deep/rows.csv; echo row >> out/deep/rows.csv",
        "echo row >> last.pt; cp out/best.pt last.pt",
        "printf new | dd of=last.pt conv=notrunc; cp out/best.pt last.pt",
        "sed -i s/out/in/ out/deep/rows.csv; cd out; find . -name '*.pt' -delete",
        "ln -f last.pt out/best.pt; echo x > /dev/null",
        f'{sys.executable} -S -c "{NATIVE}"',
    ],
)
def test_the_files_are_as_before_after_a_shell_or_native_code(tmp_path, work, command):
    Path("empty.db").touch()
    before = files_below(work)
    run_as_trial(tmp_path, command)
    assert files_below(work) == before


def test_rows_that_nobody_has_counted_are_kept_aside(tmp_path, work):
    (said,) = run_as_trial(tmp_path, "echo row >> out/deep/rows.csv")
    assert Path(said.rpartition(" ")[2]).read_text() == "row\n"


def test_a_file_that_another_job_has_open_is_not_cut(tmp_path, work):
    with open("last.pt", "a"):
        (said,) = run_as_trial(tmp_path, "echo row >> last.pt")
    assert "another process" in said and Path("last.pt").read_text() == "last.pt\nrow\n"


def test_a_command_fails_before_it_destroys_what_cannot_be_kept(tmp_path, work, monkeypatch):
    monkeypatch.setattr("unbroken.worker.job_files.versions.keep_copy", lambda kept: False)
    with pytest.raises(subprocess.CalledProcessError):
        run_as_trial(tmp_path, "rm last.pt")
    assert Path("last.pt").exists()


def test_long_epochs_are_cut_and_the_trial_ends_in_time(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.nn.Module, "eval", torch.nn.Module.eval)
    monkeypatch.setattr(PROGRESS, "cuts", set())
    step = 0
    trial = Trial(directory=str(tmp_path / "trial"), kill_step=4, last_step=8, is_open_ended=True)
    course = TrialCourse(trial, SimpleNamespace(monotonic=lambda: 10.0 * step))
    while not course.ends_at(step):
        step += 1
        course.saves(step, SimpleNamespace(share=lambda own, _: [own]))
    assert (step, PROGRESS.cuts) == (17, {8, 12, 16})

    text = "for epoch in range(3):\n    for _ in range(99):\n        update(torch.randn(4, 8))"
    script = Script(tmp_path, text)
    script.attached()
    assert script.num_updates == 16
