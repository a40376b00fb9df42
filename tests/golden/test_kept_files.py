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
from unbroken.worker.record.logs import Length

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


if __name__ == "__main__":
    write()
