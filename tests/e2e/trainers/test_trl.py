"""TRL's trainers with a LoRA of peft, kept by the callback for Hugging Face's Trainer, with the
real libraries.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import unbroken
from tests.rigs.forked_ranks import engine
from tests.rigs.struck import launch
from tests.rigs.trainer_logs import without_timings
from tests.scripts.every_trainer import TRL

pytestmark = pytest.mark.long

RANKS = 2
KINDS = ("sft", "dpo", "grpo")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    found = tmp_path_factory.mktemp("trl")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", engine("trl"))
        launch(
            RANKS,
            [],
            "-m",
            "tests.scripts.trl_run",
            str(found),
            preload="transformers.trainer",
            own_faults=len(KINDS),
        )
    return found


@pytest.mark.parametrize("kind", KINDS)
def test_I13_a_killed_trainer_of_trl_ends_in_the_same_bits(folder: Path, kind: str) -> None:
    """GRPO is killed, too, while it trains on completions that it has made steps before."""
    certificate = unbroken.open(folder / kind / "hit").certify(folder / kind / "whole")
    assert (certificate.grade, certificate.losses_equal) == ("exact", True), certificate.problems
    assert certificate.generations > 1
    hit, whole = (
        without_timings(json.loads((folder / kind / f"{name}.json").read_text()))
        for name in ("hit", "whole")
    )
    assert hit == whole


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("every trainer")
    command = [sys.executable, "-m", "tests.scripts.every_trainer", folder, *TRL]
    subprocess.run(
        command,
        env=os.environ | {"PYTHONPATH": os.pathsep.join([os.getcwd(), engine("trl")])},
        check=True,
    )
    return json.loads((folder / "results.json").read_text())


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", TRL)
def test_I24_every_trainer_ends_in_the_plain_scripts_bits_after_two_kills(results, kind):
    assert results[kind]["is_exact"], results[kind]
