"""A loader that does not give what it should is found by its samples: the certificate speaks of
what was computed, not of what was due.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import unbroken
from tests.rigs.lying_loader import (
    BENDS,
    LIED_AT,
    SCRIPT,
    STEPS,
    lying_run,
)
from tests.rigs.ranks import run_ranks
from unbroken.checkpoint.certificate.certify import Certificate


def judge(directory: Path, bend: str, units: list[int]) -> None:
    """An honest run is certified; a lie is not, and the step and the units in which it was told are
    named.
    """
    certificate: Certificate = unbroken.open(directory).certify()
    if bend == "none":
        assert (certificate.certified, certificate.samples_exactly_once) == (True, True), (
            certificate.problems
        )
        return
    assert (certificate.certified, certificate.samples_exactly_once, certificate.grade) == (
        False,
        False,
        "none",
    )
    told = [
        text for text in certificate.problems if "did not compute the samples of its units" in text
    ]
    assert told == certificate.problems
    first = f"runs/main/journal/00000000.jsonl line [0-9]+: step {LIED_AT} "
    assert re.match(first, told[0]) and told[0].endswith(f"{units}"), told
    assert len(told) == (1 if bend != "drop" else STEPS - LIED_AT + 1), (
        "what a dropped sample shifts stays shifted"
    )
    assert unbroken.open(directory).verify().ok, (
        "nothing stored was changed: only the ledger can tell"
    )


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("how", ["Batches", "DataLoader"])
@pytest.mark.parametrize("bend", BENDS)
def test_I8_a_loader_that_lies_once_is_found(tmp_path: Path, how: str, bend: str) -> None:
    lying_run(tmp_path / "run", bend, how)
    judge(tmp_path / "run", bend, [0, 1, 2, 3] if bend == "drop" else [0])


@pytest.mark.long
def test_I8_a_loader_that_lies_on_one_of_three_ranks_is_found(tmp_path: Path) -> None:
    script = tmp_path / "lie.py"
    script.write_text(SCRIPT)
    run_ranks(
        [str(script), str(tmp_path)], 3, {"PYTHONPATH": str(Path(__file__).resolve().parents[3])}
    )
    for bend in BENDS:
        judge(tmp_path / bend, bend, [2])
