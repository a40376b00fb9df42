"""The launch after a stop in the first set-up keeps the names that this set-up has chosen."""

import glob
import os
import shutil
from pathlib import Path

import pytest

from tests.rigs.paths import ROOT
from tests.rigs.recorded import RecordedJob, attached_command, files
from unbroken.cluster.attached.stopped_set_up import NOTES, take_record


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return RecordedJob(tmp_path)


def set_up(job, launch):
    attached_command(job.run, job.folder / f"private/a-{launch}").continue_first_set_up()
    with job.start(launch=launch):
        out = f"out/{len(glob.glob('out/*')):03d}"
        os.makedirs(out)
        Path(out, "config.json").write_text("{}")
    return out


@pytest.mark.parametrize(
    ("is_stopped", "is_used_since", "second"),
    [(True, False, "out/000"), (False, False, "out/001"), (True, True, "out/001")],
)
def test_a_numbered_folder(job, is_stopped, is_used_since, second):
    first = set_up(job, "first")
    job.launcher.close(is_finished=False, is_stopped_in_set_up=is_stopped)
    before_ns = os.stat(first).st_ctime_ns
    while is_used_since and os.stat(first).st_ctime_ns == before_ns:
        os.utime(first)
    assert set_up(job, "second") == second
    job.launcher.close(is_finished=False)
    assert not (job.run / NOTES).exists()


@pytest.mark.parametrize("ending", ["stop", "requeue", "unknown"])
def test_the_shell_does_not_find_a_half_made_file(job, monkeypatch, ending):
    with job.start(), monkeypatch.context() as patch:
        patch.setattr(job.files.unfinished, "end", lambda path: None)  # it is killed before that
        Path("data.bin").write_bytes(b"half")
    job.launcher.close(is_finished=False, is_stopped_in_set_up=ending == "stop")
    monkeypatch.setattr("unbroken.worker.job_files.unfinished.is_alive", lambda pid: False)
    if ending == "requeue":
        monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    attached_command(job.run, job.folder / "second").continue_first_set_up()
    assert os.path.exists("data.bin") == (ending == "unknown")  # a person may have completed it
    assert b"half" in files(job.folder).values()


def test_the_stored_form_is_read(tmp_path):
    (tmp_path / "run/.launch").mkdir(parents=True)
    shutil.copy(ROOT / "tests/golden/launch_notes/stopped.notes", tmp_path / "run/.launch")
    take_record(str(tmp_path / "run"), tmp_path / "record")
    assert b"/job/out/000" in (tmp_path / "record/0a1b2c3d/000000.jsonl").read_bytes()
