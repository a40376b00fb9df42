"""Where slots go that do not fit in memory."""

import tempfile
from types import SimpleNamespace

import pytest

from unbroken.snapshot import allocator


@pytest.mark.parametrize(("free_bytes", "stays"), [(400, False), (10_000, True)])
def test_I23_slots_leave_the_jobs_disk_to_its_checkpoints(tmp_path, monkeypatch, free_bytes, stays):
    def disk_usage(folder):
        return SimpleNamespace(free=free_bytes if folder == str(tmp_path) else 10_000)

    monkeypatch.setattr(allocator.shutil, "disk_usage", disk_usage)
    monkeypatch.setattr(allocator, "_file_system", lambda folder: "ext4")
    expected = str(tmp_path) if stays else tempfile.gettempdir()
    assert allocator.slot_directory(str(tmp_path), 100) == expected
