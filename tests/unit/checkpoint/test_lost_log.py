"""A folder that has lost files is never reported as empty, because the script would start again at
step 0.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp

import unbroken
from unbroken.core.ports import arm
from unbroken.integrations.dcp import StorageWriter, latest

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def save(folder: Path, kind: str, steps: range) -> None:
    with unbroken.Store(folder, keep=1) as store:
        for step in steps:
            state = {"w": torch.full((4,), step)}
            if kind == "store":
                store.save(step, state, wait=True)
            else:
                dcp.save(state, storage_writer=StorageWriter(folder, step=step, keep=1))
    StorageWriter(folder).close()


@pytest.mark.parametrize("kind", ["store", "dcp"])
@pytest.mark.parametrize(
    "lost",
    ["runs/main/log/*", "runs/main/*/*", "runs/main/log/*[1-9].json", "runs/main/*/* manifests/*"],
)
def test_lost_files_are_reported_and_what_is_left_is_kept(
    tmp_path: Path, kind: str, lost: str
) -> None:
    save(tmp_path, kind, range(1, 4))
    for path in [path for pattern in lost.split() for path in tmp_path.glob(pattern)]:
        path.unlink()
    packs = set(tmp_path.glob("packs/*/*"))
    for call in (
        unbroken.Store(tmp_path).latest,
        unbroken.Store(tmp_path).load,
        lambda: latest(tmp_path),
    ):
        with pytest.raises(unbroken.NoCheckpoint, match="restore runs/main/log from a copy"):
            call()
    with pytest.raises(
        (unbroken.NoCheckpoint, dcp.CheckpointException), match="restore runs/main/log from a copy"
    ):
        save(tmp_path, kind, range(1))
    assert set(tmp_path.glob("packs/*/*")) == packs
    assert not unbroken.open(tmp_path).verify().ok


def test_failed_first_saves_leave_an_empty_folder(tmp_path: Path) -> None:
    def fail() -> None:
        raise OSError(28, "No space left on device")

    with unbroken.Store(tmp_path) as store:
        arm("saving.before_commit", fail)
        try:
            for step in (1, 2):
                with pytest.raises(unbroken.SaveFailed):
                    store.save(step, {"step": step}, wait=True)
        finally:
            arm("saving.before_commit", None)
        assert store.latest() is None
    save(tmp_path, "store", range(1))
    assert latest(tmp_path) == 0
