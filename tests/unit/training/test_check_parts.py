"""How `unbroken check` gets to an epoch's end, and compares and puts back a program's files."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import torch

from tests.rigs.scripts_in_process import Script
from tests.rigs.warm import CHECKOUT
from unbroken.core.errors import Refused
from unbroken.core.launch.trial import PROGRESS, TRIAL, Trial
from unbroken.training.check_files import different_files, read_contents
from unbroken.training.session.trial_course import TrialCourse
from unbroken.worker.job_files.check import ChangedFiles, NeedsPrivileges, traced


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


@pytest.mark.parametrize("content", [b"", b"\x80\x04N."], ids=["empty", "a pickle"])
def test_a_file_whose_content_is_not_compared_can_still_be_lost(tmp_path, content):
    (path := tmp_path / "best").write_bytes(content)
    whole = read_contents([str(path)])
    assert different_files(whole, {}, {}) == [str(path)]
    assert not different_files(whole, whole, whole)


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


def files_below(folder):
    return {str(path): path.is_file() and path.read_bytes() for path in folder.rglob("*")}


SANDBOX = [sys.executable, f"{CHECKOUT}/tests/scripts/without_seccomp.py"]
needs_root = pytest.mark.skipif(os.geteuid(), reason="needs root")


def run_as_trial(tmp_path, command, *, around=(), meanwhile=lambda: None, **facts):
    """Return the command's output, and what the check says afterwards."""
    (tmp_path / "list").mkdir()
    trial = Trial(
        directory=str(tmp_path / "trials/1"),
        kill_step=4,
        last_step=8,
        files=str(tmp_path / "list"),
        **facts,
    )
    done = subprocess.run(
        [*around, *traced(["bash", "-ec", command])],
        env=os.environ | {TRIAL: msgspec.json.encode(trial).decode()},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    meanwhile()
    said = []
    try:
        ChangedFiles(trial.files).raise_if_ended(trial)
        done.check_returncode()
    finally:
        ChangedFiles(trial.files).put_back(keeps_caches=True, say=said.append)
    return done.stdout, said


@pytest.fixture
def work(tmp_path, monkeypatch):
    (tmp_path / "work/out/deep").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    for name in ("last.pt", "out/best.pt", "out/deep/rows.csv"):
        Path(name).write_text(f"{name}\n")
    return tmp_path / "work"


NATIVE = "import sqlite3; sqlite3.connect('empty.db').execute('create table rows (one)')"
WRITEV = "import os; os.writev(os.open('last.pt', os.O_WRONLY | os.O_APPEND), [b'a', b'b'])"


@pytest.mark.long
@pytest.mark.parametrize(
    "around", [(), pytest.param(SANDBOX, marks=needs_root)], ids=["seccomp", "no seccomp"]
)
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
        f'{sys.executable} -S -c "{WRITEV}"',
        "echo row >> out/new.log; cat last.pt >> out/new.log",
        "echo row >> last.pt; printf new | dd of=last.pt conv=notrunc",
    ],
)
def test_the_files_are_as_before_after_a_shell_or_native_code(tmp_path, work, command, around):
    Path("empty.db").touch()
    before = files_below(work)
    run_as_trial(tmp_path, command, around=around)
    assert files_below(work) == before


@pytest.mark.long
@pytest.mark.parametrize(("table", "old"), [("last.pt", "last.pt\n"), ("out/new.csv", "")])
@pytest.mark.parametrize("cut", ["", "truncate -s -4 $t; echo row >> $t"], ids=["whole", "resumed"])
def test_only_the_trials_rows_leave_a_table_that_another_job_appends_to(
    tmp_path, work, table, old, cut
):
    def other_job():
        with open(table, "a") as file:
            file.write("theirs\n")

    command = f"t={table}; printf 1, >> $t; echo 2 >> $t; echo row >> $t; {cut}"
    _, (said,) = run_as_trial(tmp_path, command, meanwhile=other_job)
    assert Path(table).read_text() == f"{old}theirs\n" and table in said


@pytest.mark.long
def test_an_updated_file_that_another_job_has_open_is_not_replaced(tmp_path, work):
    with open("last.pt", "a"):
        _, (said,) = run_as_trial(tmp_path, "printf next | dd of=last.pt conv=notrunc")
    assert "another process" in said and Path("last.pt").read_text() == "next.pt\n"


@pytest.mark.long
def test_a_command_is_ended_before_it_destroys_what_cannot_be_kept(tmp_path, work):
    Path("last.pt").write_bytes(bytes(1 << 20))
    with pytest.raises(Refused, match=r"last\.pt"):
        run_as_trial(tmp_path, "rm last.pt", around=["prlimit", "--fsize=100000"])
    assert Path("last.pt").stat().st_size == 1 << 20


@pytest.mark.long
def test_a_command_that_cannot_be_traced_is_not_started(tmp_path, work):
    with pytest.raises(Refused, match="does not allow"):  # a process has only one tracer
        run_as_trial(tmp_path, "mkdir ../trials", around=traced([]))
    assert not (tmp_path / "trials").exists()


@pytest.mark.long
@needs_root
def test_a_setuid_program_works_in_a_second_attempt_whose_files_are_put_back(tmp_path, work):
    os.chown(shutil.copy(shutil.which("id"), "id"), 65534, -1)
    os.chmod("id", 0o4755)
    before, command = files_below(work), "cp last.pt out/best.pt; ./id -u; rm last.pt"
    with pytest.raises(NeedsPrivileges):
        run_as_trial(tmp_path, command)
    assert run_as_trial(tmp_path, command, needs_privileges=True)[0] == "65534\n"
    assert files_below(work) == before


@pytest.mark.long
def test_the_tracer_is_not_taken_for_a_debugger(tmp_path, work):
    code = (
        "import os, unbroken.core.host.os as host; print(host.process_facts(os.getppid()).tracer)"
    )
    assert run_as_trial(tmp_path, f'{sys.executable} -c "{code}"; true')[0] == "0\n"


def test_long_epochs_are_cut_and_the_trial_ends_in_time(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.nn.Module, "eval", torch.nn.Module.eval)
    monkeypatch.setattr(PROGRESS, "cuts", set())
    step = 0
    trial = Trial(directory=str(tmp_path / "trial"), kill_step=4, last_step=8, is_open_ended=True)
    course = TrialCourse(trial, SimpleNamespace(monotonic=lambda: 10.0 * step))
    while not course.ends_at(step):
        step += 1
        course.wants_milestone(step, SimpleNamespace(share=lambda own, _: [own]))
    assert (step, PROGRESS.cuts) == (17, {8, 12, 16})

    text = "for epoch in range(3):\n    for _ in range(99):\n        update(torch.randn(4, 8))"
    script = Script(tmp_path, text)
    script.attached()
    assert script.num_updates == 16
