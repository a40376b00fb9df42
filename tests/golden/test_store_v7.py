"""Files of format 7, with one manifest per node and an index, as they were first written."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.rigs.golden_run import payloads
from tests.rigs.spec_reader import Folder
from tests.rigs.store_run import objects_of
from tests.rigs.writing_nodes import Cluster, bytes_of, contents, golden_state, spread, write_golden
from unbroken.store import paths
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

RUN = Path(__file__).parent / "v7" / "run"
SPREAD = RUN.with_name("spread")
"""The same run, with each node's packs in a folder of their own."""


@pytest.mark.parametrize("run", [RUN, SPREAD])
def test_the_golden_run_reads_and_verifies(run: Path) -> None:
    repository = Repository.open(DiskTier(str(run)))
    assert [(c.step, len(c.manifests), c.milestone) for c in repository.visible()] == [
        (2, 4, False),
        (3, 3, True),
    ]
    for commit in repository.visible():
        assert contents(repository.tier, commit) == bytes_of(golden_state(commit.step))
    assert repository.verify().bad == []


@pytest.mark.parametrize("run", [RUN, SPREAD])
def test_the_format_page_is_enough_to_read_it(run: Path) -> None:
    folder = Folder(run)
    for step, commit in zip((2, 3), folder.visible(), strict=True):
        assert {
            pointer: data for (rank, pointer), data in folder.pieces(commit).items() if rank is None
        } == bytes_of(golden_state(step))


def test_this_version_writes_the_same_payloads(tmp_path: Path) -> None:
    write_golden(str(tmp_path))
    assert payloads(tmp_path) == payloads(SPREAD)


def test_only_the_names_of_packs_have_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "spread", lambda nonce, node: nonce)
    write_golden(str(tmp_path))
    assert payloads(tmp_path) == payloads(RUN)


def test_the_golden_run_is_continued_and_collected(tmp_path: Path) -> None:
    shutil.copytree(RUN, tmp_path / "run")
    cluster = Cluster.start(tier := DiskTier(str(tmp_path / "run")), 3)
    commit = cluster.save(4, spread(golden_state(4), 4, (3,), 3))
    cluster.collect(1)
    assert contents(tier, commit) == bytes_of(golden_state(4))
    assert {*tier.list("packs"), *tier.list("manifests")} == objects_of(
        cluster.repository, cluster.repository.visible()
    )
    assert cluster.repository.verify().bad == []
