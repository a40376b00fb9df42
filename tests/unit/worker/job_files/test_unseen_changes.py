"""What a repeated set-up changes through a child process is repaired like its own writes."""

import os
from pathlib import Path

import pytest

from tests.rigs.recorded import natively


@pytest.mark.parametrize(
    ("command", "is_own"),
    [
        ("cp first.pt out/backup.pt", True),
        ("mkdir -p out && cp -f old/backup.pt out/; sync", True),
        ("cd out; date >backup.pt", True),
        ("cp out/backup.pt first.pt", False),
        ("python evaluate.py out/backup.pt >> scores", False),
    ],
)
def test_a_later_copy_outlives_the_repeat_of_an_earlier_one(job, monkeypatch, command, is_own):
    backup = Path("out/backup.pt")
    monkeypatch.setattr(os, "system", lambda _: natively(job, backup.write_bytes, b"other"))
    for step in (0, 2):
        with job.start():
            os.makedirs("out", exist_ok=True)
            os.system(command)
            job.train(step)
            for _ in job.steps(2):
                natively(job, backup.write_bytes, b"trained")
    assert backup.read_bytes() == (b"trained" if is_own else b"other")
