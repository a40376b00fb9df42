"""Files of format 7, with one manifest per node and an index, as they were first written."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.rigs.stranger import Folder
from tests.rigs.writing_nodes import bytes_of, contents, golden_state, write_golden
from unbroken.core.errors import NewerFormat
from unbroken.store import sealed
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

RUN = Path(__file__).parent / "v7" / "run"


def tree(root: Path) -> dict[Path, bytes]:
    return {path.relative_to(root): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def test_the_golden_run_reads_and_verifies() -> None:
    repository = Repository.open(DiskTier(str(RUN)))
    assert [(c.step, len(c.manifests), c.milestone) for c in repository.visible()] == [(2, 4, False), (3, 3, True)]
    for commit in repository.visible():
        assert contents(repository.tier, commit) == bytes_of(golden_state(commit.step))
    assert repository.verify().bad == []


def test_the_format_page_is_enough_to_read_it() -> None:
    folder = Folder(RUN)
    for step, commit in zip((2, 3), folder.visible(), strict=True):
        assert {pointer: data for (rank, pointer), data in folder.pieces(commit).items() if rank is None} == bytes_of(golden_state(step))


def test_this_version_writes_the_same_bytes(tmp_path: Path) -> None:
    write_golden(str(tmp_path))
    assert tree(tmp_path) == tree(RUN)


def test_a_reader_of_format_6_refuses_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sealed, "FORMAT", 6)
    with pytest.raises(NewerFormat):
        Repository.open(DiskTier(str(RUN)))
