"""Files of format 6, with copies derived from their masters, as they were first written: readable,
and their payloads are still written the same.
"""

from __future__ import annotations

from pathlib import Path

from msgspec import UNSET

from tests.rigs.golden_run import halved, payloads, write
from tests.rigs.store_run import load
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

RUN = Path(__file__).parent / "v6" / "run"


def test_the_golden_run_reads_and_verifies() -> None:
    repository = Repository.open(DiskTier(str(RUN)))
    assert [(c.step, c.generation, c.kind) for c in repository.visible()] == [
        (2, 0, "full"),
        (3, 1, "full"),
    ]
    for commit in repository.visible():
        pieces = load(repository, commit)
        assert all(pieces[part.piece.pointer] == bytes(part.data) for part in halved(commit.step))
    report = repository.verify()
    assert (report.ok, report.bad) == (True, [])


def test_it_holds_copies_by_both_rules_and_stored_ones() -> None:
    repository = Repository.open(DiskTier(str(RUN)))
    for commit in repository.visible():
        (manifest,) = repository.manifests(commit)
        found = {
            s.piece.pointer: None if s.derived_from is UNSET else s.derived_from.rule
            for s in manifest.pieces
            if "/model" in s.piece.pointer
        }
        assert found == {
            "/model/b": "float32 to bfloat16",
            "/model/h": "float32 to float16",
            "/model/b_other": None,
            "/model/h_other": None,
        }


def test_this_version_writes_the_same_payloads(tmp_path: Path) -> None:
    write(str(tmp_path / "run"), states=halved)
    assert payloads(tmp_path / "run") == payloads(RUN)
