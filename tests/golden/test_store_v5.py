"""Files of format 5, with tables made smaller, as they were first written: they must
stay readable.
"""

from __future__ import annotations

import json
import struct
from pathlib import Path

from tests.rigs.golden_run import moving, write_squeezed
from tests.rigs.store_run import load
from unbroken.store.repository import Repository
from unbroken.store.sealed import FORMAT
from unbroken.store.tiers.disk import DiskTier

RUN = Path(__file__).parent / "v5" / "run"


def test_the_golden_run_reads_and_verifies() -> None:
    repository = Repository.open(DiskTier(str(RUN)))
    assert [(c.step, c.generation, c.kind) for c in repository.visible()] == [
        (2, 0, "incremental"),
        (3, 1, "incremental"),
    ]
    for commit, step in zip(repository.visible(), (2, 4), strict=True):
        pieces = load(repository, commit)
        assert all(pieces[part.piece.pointer] == bytes(part.data) for part in moving(step))
    report = repository.verify()
    assert (report.ok, report.bad) == (True, [])


def formats(run: Path) -> set[tuple[str, int, type]]:
    manifests = [json.loads(path.read_bytes()) for path in (run / "manifests").iterdir()]
    heads = [struct.unpack("<16sII", path.read_bytes()[:24]) for path in run.glob("packs/*/*.pack")]
    return {("manifest", one["format"], type(one["body"])) for one in manifests} | {
        ("pack", number, int) for _, number, _ in heads
    }


def test_all_its_tables_are_squeezed_and_this_version_writes_such_files(tmp_path: Path) -> None:
    write_squeezed(str(tmp_path / "run"))
    assert formats(RUN) == {("manifest", 5, str), ("pack", 5, int)}
    assert formats(tmp_path / "run") == {("manifest", FORMAT, str), ("pack", FORMAT, int)}
    assert {c.state_root for c in Repository.open(DiskTier(str(RUN))).visible()} == {
        c.state_root for c in Repository.open(DiskTier(str(tmp_path / "run"))).visible()
    }
