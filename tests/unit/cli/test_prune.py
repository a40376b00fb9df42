"""`unbroken prune` and `unbroken compact` as processes: their JSON, their exit codes, and what they
tell people.
"""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

import unbroken
from tests.rigs.commands import json_of, run_checked, run_command
from tests.rigs.store_run import WRITER, drifting, start, steps
from tests.rigs.warm import run_python
from unbroken.core.host.os import boot_id, hostname
from unbroken.core.journal.records import Writer
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.core.readable.amounts import size
from unbroken.health.doctor.capacity import folder_bytes
from unbroken.store.copies.ownership import claim
from unbroken.store.heads import Head, Heads, write_heads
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
        "other_branches": list,
        "skipped": list,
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


def saved_run(folder: Path, *numbers: int) -> None:
    trainer = start(DiskTier(str(folder)), nonces=SystemNonces())
    for step in numbers:
        trainer.save(step)


def listed(directory: Path | str) -> list[tuple[str, int]]:
    return [(one["lineage"], one["step"]) for one in json_of("ls", directory)]


def test_ls_and_prune_see_the_branches_that_a_run_has_left(tier: DiskTier) -> None:
    """The second branch is a run of its own, as one from a trainer's checkpoint can be."""
    unbroken.open(tier.root).branch(3, "from-3")
    saved_run(Path(tier.root, "branches", "from-20"), 21, 22)
    write_heads(tier.root, Heads(branches=(Head(lineage="from-3"), Head(run="from-20"))))
    left = [*(("original", step) for step in (1, 2, 3, 4)), ("from-3", 3)]
    assert listed(tier.root) == [*left, ("from-20", 21), ("from-20", 22)]
    assert listed(f"{tier.root}@main") == [("from-20", 21), ("from-20", 22)]
    said = run_checked("ls", tier.root).stdout
    assert "continues on the branch from-20" in said
    stored_bytes = sum(
        unbroken.open(tier.root, lineage=name).stored_bytes() for name in ("main", "original")
    )
    assert f"{size(stored_bytes)} on disk in all" in said

    assert json_of("prune", f"{tier.root}@from-3", "--keep", "1")["other_branches"] == []
    made = json_of("prune", tier.root, "--keep", "1")
    assert [one["lineage"] for one in (made, *made["other_branches"])] == [
        "from-20",
        "original",
        "from-3",
    ]
    assert listed(tier.root) == [("original", 1), ("original", 4), ("from-3", 3), ("from-20", 22)]
    assert json_of("verify", f"{tier.root}@from-3")["ok"]


def test_a_folder_of_runs_is_pruned_around_a_backup_a_running_and_a_damaged_one(
    tmp_path: Path,
) -> None:
    for name in ("a", "backup", "damaged", "team/b"):
        saved_run(tmp_path / name, 1, 2, 3)
    claim(DiskTier(str(tmp_path / "backup")), str(tmp_path / "a"), WRITER, SystemClock()).release()
    for pack in tmp_path.glob("damaged/packs/*/*"):
        pack.unlink()
    with unbroken.Store(tmp_path / "live") as store:
        for step in (1, 2):
            store.save(step, {"step": step}, wait=True)
        assert "would be removed" in run_command("prune", tmp_path, "--keep", 1, "--dry-run").stdout
        runs = json_of("prune", tmp_path, "--keep", "1", code=4)["runs"]
    assert {one["name"]: (one["exit_code"], len(one["skipped"])) for one in runs} == {
        "a": (0, 0),
        "backup": (0, 1),
        "damaged": (4, 1),
        "live": (0, 1),
        "team/b": (0, 0),
    }
    assert [len(listed(tmp_path / one["name"])) for one in runs] == [1, 3, 3, 2, 1]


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
