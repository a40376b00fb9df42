"""The stored form of a launch record.

`python -m tests.golden.test_launch_record` wrote launch_record_sealed.json, which has checksums.
Version 0.6.0 and earlier wrote records such as launch_record.json.
"""

import json
import os
import random
import re
import tempfile
from datetime import datetime
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.rigs.recorded import RecordedJob
from unbroken.store.copies.launch_damage import has_changed_line
from unbroken.worker.record.entries import (
    Before,
    Closed,
    FileState,
    Idle,
    Line,
    Output,
    Placed,
    Removed,
)
from unbroken.worker.record.storage import decoded

GOLDEN = Path(__file__).with_name("launch_record_sealed.json")


def set_up():
    folder = f"out-{datetime.now():%H%M%S%f}"
    os.mkdir(folder)
    return [
        folder,
        Path("settings.json").read_text(),
        random.random(),
        np.random.default_rng().random(),
        torch.initial_seed(),
        os.path.basename(tempfile.mkdtemp(dir=os.getcwd())),
    ]


def write():
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        Path("settings.json").write_text("first")
        job = RecordedJob(Path(folder))
        with job.start():
            seen = set_up()
            job.train()
            for _ in job.steps(1):
                Path(seen[-1], "best.pt").write_text("best")
                job.record.call(job.files.temporary.keep)
        files = {
            str(path).replace(folder, "FOLDER"): path.read_text().replace(folder, "FOLDER")
            for path in Path("run").rglob("*")
            if path.is_file()
        }
    files = {path: re.sub(r',"packages":\[.*?\]', "", text) for path, text in files.items()}
    GOLDEN.write_text(json.dumps({"seen": seen, "files": files}, indent=1) + "\n")


@pytest.mark.parametrize("name", ["launch_record.json", GOLDEN.name])
def test_a_stored_record_gives_the_same_folder_settings_and_draws(tmp_path, monkeypatch, name):
    """Other draws would give each existing run of an unseeded script another split of its data."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(globals(), "__name__", "__main__")
    golden = json.loads(GOLDEN.with_name(name).read_text())
    for path, text in golden["files"].items():
        stored = Path(path.replace("FOLDER", str(tmp_path)))
        stored.parent.mkdir(parents=True, exist_ok=True)
        stored.write_text(text.replace("FOLDER", str(tmp_path)))
    os.mkdir(golden["seen"][0])
    with RecordedJob(tmp_path).start(round_="restart"):
        assert set_up()[: len(golden["seen"])] == golden["seen"]
    if name == GOLDEN.name:
        assert Path(golden["seen"][-1], "best.pt").read_text() == "best"


def test_the_stored_checksums_are_accepted_and_notice_a_change():
    (journal,) = (
        text.encode()
        for path, text in json.loads(GOLDEN.read_text())["files"].items()
        if path.endswith("000000.jsonl")
    )
    sealed = b"".join(line for line in journal.splitlines(keepends=True) if b"FOLDER" not in line)
    assert b'"crc:' in sealed and not has_changed_line(sealed)
    assert has_changed_line(sealed.replace(b'",0,', b'",1,', 1))


def test_the_entries_that_came_after_the_first_release_are_read():
    stored = GOLDEN.with_name("launch_entries.jsonl").read_bytes()
    assert [line.entry for line in decoded(stored, Line)] == [
        Placed(copy=1, first_rank=0, rank=1, seed="00ff"),
        Output("/out/labels", 1, step=3, is_cache=True),
        Removed("/out/old", 1, 4),
        Closed(),
        Before("/out/new", 1, 4, 0, None),
        Before("/out/count", 1, 4, 1, FileState(0o100644, 1, 5, 7, digest="00ff")),
        Closed(is_finished=True),
        Idle("/out/rows", 2, 0, 4, 6),
    ]


if __name__ == "__main__":
    write()
