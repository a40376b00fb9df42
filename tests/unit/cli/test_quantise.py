"""`unbroken quantise`: what it prints and what machines read; and how the other commands tell of
what it left.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.rigs.quantised_run import moved
from tests.rigs.store_run import start
from unbroken.cli.app import app
from unbroken.core.ports import SystemNonces
from unbroken.store.tiers.disk import DiskTier


@pytest.fixture
def run(tmp_path: Path) -> str:
    trainer = start(DiskTier(str(tmp_path / "run")), nonces=SystemNonces())
    for step in (1, 2, 3):
        trainer.save(step, logical=moved(step), milestone=step == 1)
    return str(tmp_path / "run")


def said(*args: str, code: int = 0) -> str:
    done = CliRunner().invoke(app, list(args))
    assert done.exit_code == code, done.output
    return done.output


def test_it_says_what_happens_to_each_and_how_much_was_lost(run: str) -> None:
    assert re.search(
        r"2 +0 .*would be quantised", said("quantise", run, "--keep-exact", "1", "--dry-run")
    )
    shown = said("quantise", run, "--keep-exact", "1")
    assert re.search(r"1 +0 .*unchanged +milestone", shown)
    assert re.search(r"2 +0 .*quantised +weights exact; moments int4: error \d+\.\d\d%", shown)
    assert re.search(r"weights int7, moments int4: .* freed", shown)
    assert "nothing to do" in said("quantise", run, "--keep-exact", "1")
    assert re.search(r"quantised \(weights within 0\.00%, moments \d+\.\d\d%\)", said("ls", run))
    assert "exact root" in said("show", f"{run}@2")
    assert "3 checkpoints (1 of them quantised)" in said("verify", run)


def test_json_has_the_fixed_fields(run: str) -> None:
    made = json.loads(said("quantise", run, "--keep-exact", "1", "--milestones", "--json"))
    assert set(made) == {
        "lineage",
        "dry_run",
        "weights",
        "moments",
        "quantised",
        "stays",
        "freed_bytes",
    }
    assert [one["step"] for one in made["quantised"]] == [1, 2]
    assert set(made["quantised"][1]) == {"step", "generation", "size_bytes", "loss"}
    assert set(made["quantised"][1]["loss"]) == {"exact_root", "weights", "moments"}
    assert set(made["quantised"][1]["loss"]["weights"]) == {"scheme", "num", "largest", "rms"}
    listed = json.loads(said("ls", run, "--json"))
    assert [(one["kind"], one["loss"] is None) for one in listed] == [
        ("quantised", False),
        ("quantised", False),
        ("full", True),
    ]


def test_a_wrong_scheme_is_a_usage_error(run: str) -> None:
    done = CliRunner().invoke(app, ["quantise", run, "--weights", "int2"])
    assert done.exit_code == 2 and "give one of fp8, int8, int7, int4, int3" in done.stderr
