"""The stored form of backups, tallies and notes.

`python -m tests.golden.test_kept_files` wrote kept_files.json: a launch is killed just after its
set-up has cleared the output folder.
"""

import json
import os
import shutil
import tempfile
from pathlib import Path

from tests.rigs.recorded import RecordedJob
from unbroken.training.launches.job_logs import _DECODER
from unbroken.worker.job_files.logs import Length
from unbroken.worker.job_files.undo import SavedFiles
from unbroken.worker.job_files.versions import Displaced
from unbroken.worker.record.entries import FileState

GOLDEN = Path(__file__).with_name("kept_files.json")


def write():
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        job = RecordedJob(Path(folder))
        with job.start():
            os.mkdir("out")
            job.train()
            for step in job.steps(2):
                Path(f"out/model-{step}").write_text("weights")
                with open("out/rows", "a") as file:
                    print(step, file=file)
        with job.start():
            job.record.call(shutil.rmtree, "out")
        paths = [path for path in sorted(Path("run").rglob("*")) if path.is_file()]
        files = {str(path): path.read_text().replace(folder, "FOLDER") for path in paths}
    GOLDEN.write_text(json.dumps(files, indent=1) + "\n")


def test_a_stored_backup_is_put_back_and_its_log_is_cut(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in json.loads(GOLDEN.read_text()).items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text.replace("FOLDER", str(tmp_path)))
    for line in filter(None, next(Path("run").rglob("index")).read_text().splitlines()):
        kept = json.loads(line)
        os.utime(kept["copy"], ns=(0, kept["mtime_ns"]))
    job = RecordedJob(tmp_path)
    job.snapshots[1, 1] = [Length(str(tmp_path / "out/rows"), 0, 2, False, False)]
    with job.start(launch="second", round_="relaunch"):
        job.train(1)
    files = {path.name: path.read_text() for path in Path("out").iterdir()}
    assert files == {"model-1": "weights", "model-2": "weights", "rows": "1\n"}


def test_a_save_that_version_0_3_0_has_lost_makes_way_for_its_repeat(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    journal = Path("run/.launch/train/000000.jsonl")
    journal.parent.mkdir(parents=True)
    stored = json.loads(GOLDEN.read_text())[str(journal)].replace("FOLDER", str(tmp_path))
    journal.write_text(stored.replace("model-2", "step-2"))
    Path("run/run.json").touch()
    Path("out/step-2").mkdir(parents=True)
    Path("out/step-2/weights").write_text("torn")
    job = RecordedJob(tmp_path)
    job.snapshots[1, 1] = []
    with job.start(round_="restart"):
        job.train(1)
        assert not os.path.exists("out/step-2")


def test_the_stored_states_of_a_snapshot_and_the_files_of_lost_steps_are_read(tmp_path):
    stored = json.loads(GOLDEN.with_name("lost_steps.json").read_text())
    old, new = (_DECODER.decode(bytes.fromhex(stored[key])) for key in ("lengths", "snapshot"))
    assert old == new.lengths == [Length("/out/rows", 7, 2, False, False)]
    state = FileState(0o100644, 1, 5, 7, digest="00ff")
    assert new.files == SavedFiles("round-0", 1, 2, 9, {"/a": state, "/b": None}, {"00ff": b"1"})

    for name, text in stored["files"].items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text.replace("FOLDER", str(tmp_path)))
    (tmp_path / "old.pt").symlink_to("/proc/self/removed-before-the-restart")
    Displaced(str(tmp_path / "kept/lost-0")).put_back()
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"new.pt": "weights"}


def test_the_stored_position_of_a_log_of_values_is_read(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    stored = json.loads(GOLDEN.with_name("lost_steps.json").read_text())["values"]
    job = RecordedJob(tmp_path)
    with job.start():
        job.train()
    job.snapshots[1, 1] = _DECODER.decode(bytes.fromhex(stored))
    with job.start():
        job.train(1)
        assert job.files.logs.positions == {"values:0:logs": 4}


if __name__ == "__main__":
    write()
