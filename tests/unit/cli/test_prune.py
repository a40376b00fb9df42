"""`unbroken prune` and `unbroken compact` as processes: their JSON, their exit codes, and what they
tell people.
"""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from tests.rigs.commands import json_of, run_checked
from tests.rigs.store_run import drifting, start, steps
from tests.rigs.warm import run_python
from unbroken.cli.disk_use import folder_bytes
from unbroken.core.host.os import boot_id, hostname
from unbroken.core.journal.records import Writer
from unbroken.core.ports import SystemNonces
from unbroken.core.readable.amounts import size
from unbroken.store.logs.lease import WriterLease
from unbroken.store.packs.deltas import Encoding
from unbroken.store.tiers.disk import DiskTier


@pytest.fixture
def tier(tmp_path: Path) -> DiskTier:
    tier = DiskTier(str(tmp_path / "run"))
    trainer = start(tier, nonces=SystemNonces())
    for step in (1, 2, 3, 4):
        trainer.save(step, milestone=step == 1)
    return tier


def test_json_has_the_fixed_fields_and_the_dry_run_tells_the_same(tier: DiskTier) -> None:
    wanted = {
        "lineage": str,
        "rules": str,
        "dry_run": bool,
        "stays": list,
        "goes": list,
        "freed_bytes": int,
        "num_files": int,
        "num_leftovers": int,
    }
    foreseen = json_of("prune", tier.root, "--keep", "1", "--keep-every", "3 steps", "--dry-run")
    assert {key: type(value) for key, value in foreseen.items()} == wanted
    assert [(one["step"], one["reasons"]) for one in foreseen["goes"]] == [
        (2, ["no rule keeps it"])
    ]
    assert steps(tier) == [1, 2, 3, 4]
    made = json_of("prune", tier.root, "--keep", "1", "--keep-every", "3")
    assert made == foreseen | {"dry_run": False}
    assert steps(tier) == [1, 3, 4]


def test_people_are_told_what_went_what_stays_and_why(tier: DiskTier) -> None:
    said = run_checked("prune", tier.root, "--keep", "1", "--keep-hours", "2").stdout
    assert [line.split()[0] for line in said.splitlines()[1:5]] == ["1", "2", "3", "4"]
    assert "milestone" in said and "the newest of the hour 2026-01-01T00Z" in said
    assert (
        "removed  no rule keeps it" in said
        and "kept: the newest 1, milestones, one per hour for 2 hours" in said
    )
    assert "freed: 4 files, 0 of them left by interrupted saves" in said
    assert "size" not in said, "checkpoints share bytes, so their sizes do not add up"
    assert f"now holds {size(folder_bytes(tier.root))}." in said
    assert "0 B freed: 0 files" in run_checked("prune", tier.root, "--keep", "1").stdout


@pytest.mark.parametrize(
    "option",
    [("--keep", "0"), ("--keep-every", "1h"), ("--keep-hours", "-1"), ("--keep-best", "max 3")],
)
def test_nonsense_is_a_usage_error_that_names_the_option(
    tier: DiskTier, option: tuple[str, str]
) -> None:
    error = json_of("prune", tier.root, *option, code=2)["error"]
    assert option[0].removeprefix("--").replace("-", "_") in error["text"]
    assert steps(tier) == [1, 2, 3, 4]


@pytest.mark.long
def test_refused_with_exit_code_4_while_somebody_writes_and_3_where_nothing_is(
    tier: DiskTier, tmp_path: Path
) -> None:
    lease = WriterLease.acquire(
        tier.root, Writer(host=hostname(), pid=os.getpid(), boot_id=boot_id(), since="now")
    )
    # Another process than the writer.
    done = run_python("-m", "unbroken", "prune", tier.root, "--keep", "1", "--json")
    error = json.loads(done.stdout)["error"]
    assert (done.returncode, error["kind"]) == (4, "Fenced") and str(os.getpid()) in error["text"]
    assert json_of("prune", tier.root, "--keep", "1", "--dry-run")["goes"]
    lease.release()
    assert steps(tier) == [1, 2, 3, 4]
    assert json_of("prune", tmp_path / "nowhere", code=3)["error"]["kind"] == "NoCheckpoint"
    assert not (tmp_path / "nowhere").exists()


@pytest.mark.long
def test_I3_compact_says_what_it_does_and_then_there_is_nothing_to_do(tmp_path: Path) -> None:
    tier = DiskTier(str(tmp_path / "run"))
    trainer = start(tier, nonces=SystemNonces(), encoding=Encoding(max_depth=9))
    for step in range(1, 7):
        trainer.save(step, logical=drifting(step))
    run_checked("prune", tier.root, "--keep", "2")
    wanted = {
        "lineage": str,
        "dry_run": bool,
        "steps": list,
        "num_packs": int,
        "num_chunks": int,
        "num_whole": int,
    }
    foreseen = json_of("compact", tier.root, "--dry-run")
    assert {key: type(value) for key, value in foreseen.items()} == wanted | {
        "written_bytes": int,
        "freed_bytes": int,
    }
    assert foreseen["steps"] == [5, 6] and foreseen["num_whole"] == 1
    said = run_checked("compact", tier.root).stdout
    assert (
        said.startswith("rewritten: ")
        and "1 deltas stored in full; affected checkpoints: 5, 6" in said
        and said.rstrip().endswith("freed")
    )
    assert (
        run_checked("compact", tier.root).stdout
        == "nothing to do: all files are at least half in use\n"
    )
    assert json_of("verify", tier.root)["ok"] and [
        one["step"] for one in json_of("ls", tier.root)
    ] == [5, 6]


@pytest.mark.long
def test_a_branch_is_removed_after_a_look_and_what_one_removed_by_hand_has_left_is_found(
    tier: DiskTier,
) -> None:
    for name in ("hot", "cold"):
        run_checked("branch", tier.root, "3", name)
        start(tier, nonces=SystemNonces(), lineage=name).save(4)
    before = tier.list("")
    foreseen = json_of("branch", tier.root, "--remove", "hot", "--dry-run")
    assert {key: type(value) for key, value in foreseen.items()} == {
        "lineage": str, "dry_run": bool, "steps": list, "num_files": int, "freed_bytes": int
    }  # fmt: skip
    assert (foreseen["steps"], tier.list("")) == ([3, 4], before)
    assert (
        "lineage hot is removed: 2 checkpoints, steps 3 to 4; "
        in run_checked("branch", tier.root, "--remove", "hot").stdout
    )
    assert tier.folders("runs") == ["cold", "main"]
    shutil.rmtree(f"{tier.root}/runs/cold")
    said = run_checked("prune", tier.root, "--keep", "2").stdout
    assert (
        "more files" in said
        and "belong to no lineage: `unbroken prune DIR --orphans` removes them" in said
    )
    foreseen = json_of("prune", tier.root, "--orphans", "--dry-run")
    assert json_of("prune", tier.root, "--orphans") == foreseen | {"dry_run": False}
    assert foreseen["num_files"] > 0 and json_of("prune", tier.root, "--orphans")["num_files"] == 0
    assert "belong to no lineage" not in run_checked("prune", tier.root, "--keep", "2").stdout


@pytest.mark.matrix(quick=2)
@pytest.mark.parametrize(
    ("words", "code"),
    [
        (("branch", "--remove", "hot"), 3),
        (("branch", "--remove", "main"), 4),
        (("branch", "3"), 2),
        (("branch", "3", "hot", "--dry-run"), 2),
        (("branch", "3", "hot", "--remove", "hot"), 2),
        (("prune", "--orphans", "--keep", "1"), 2),
    ],
)
def test_what_cannot_be_removed_is_an_error_with_its_exit_code(
    tier: DiskTier, words: tuple[str, ...], code: int
) -> None:
    before = tier.list("")
    json_of(words[0], tier.root, *words[1:], code=code)
    assert tier.list("") == before
