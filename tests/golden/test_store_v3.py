"""Files of format 3, a state that is sharded over two nodes, as they were first written."""

from __future__ import annotations

import shutil
import struct
from pathlib import Path

import unbroken
from tests.rigs.golden_run import table
from unbroken.checkpoint.dcp_state import DcpState
from unbroken.checkpoint.dcp_tree import DcpTree
from unbroken.core.tensors.boxes import Box
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

RUN = Path(__file__).parent / "v3" / "run"


def test_the_golden_run_reads_whole_and_in_parts_and_verifies() -> None:
    repository = Repository.open(DiskTier(str(RUN)))
    assert [(c.step, c.kind, len(c.manifests), c.milestone) for c in repository.visible()] == [
        (2, "sharded", 3, False),
        (3, "sharded", 3, True),
    ]
    for commit in repository.visible():
        joined, sharded = (
            DcpTree(StoredState(repository.tier, commit)),
            DcpState.open(repository.tier, commit),
        )
        assert bytes(joined["/model/w"][1]) == table(commit.step).tobytes()
        assert bytes(joined["/model/b"][1]) == struct.pack("<7f", *[commit.step] * 7)
        assert bytes(joined["/step"][1]) == struct.pack("<q", commit.step)
        assert bytes(sharded.value("step")["/state/step"][1]) == struct.pack("<q", commit.step)
        ((_, _, data),) = sharded.read_regions([("model.w", Box((3, 10), (1, 5)))])
        assert bytes(data) == table(commit.step)[3:4, 10:15].tobytes()
    report = repository.verify()
    assert (report.ok, report.bad) == (True, [])


def test_it_can_be_branched(tmp_path: Path) -> None:
    archive = unbroken.open(shutil.copytree(RUN, tmp_path / "run"))
    assert archive.branch(2, "b").root == archive.steps()[0].root
    assert (
        archive.verify("b").ok
        and archive.diff(unbroken.open(tmp_path / "run", "b")).differences == []
    )
