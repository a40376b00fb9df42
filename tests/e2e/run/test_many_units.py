"""A step with many units is journalled as one digest, and journals that list every unit still
verify.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import unbroken
from tests.rigs.journals import journal
from tests.rigs.tiny_run import samples, train
from unbroken.core.order import ledger
from unbroken.training.run_loop import stepper

pytestmark = pytest.mark.usefixtures("runtime")


def listed(directory: Path, units: int, steps: int) -> list[int]:
    """Train, and return the number of digests in each journalled step."""
    torch.manual_seed(0)
    train(
        directory,
        steps,
        model=torch.nn.Linear(4, 2),
        data=unbroken.Batches(samples(2 * units), global_batch=units),
        units=units,
    )
    return [len(record["units"]) for record in journal(directory) if record["type"] == "step"]


@pytest.mark.long
def test_a_step_may_have_more_digests_than_fit_a_message(directory: Path) -> None:
    assert listed(directory, 4096, 1) == [1]
    certificate = unbroken.open(directory).certify()
    assert certificate.certified and certificate.samples_exactly_once


@pytest.mark.long
def test_a_journal_that_lists_all_units_continues_and_equals_a_new_one(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(ledger, "MAX_LISTED_UNITS", 2048)
        listed(directory / "old", 65, 1)
    assert (listed(directory / "old", 65, 2), listed(directory / "new", 65, 2)) == ([65, 1], [1, 1])
    certificate = unbroken.open(directory / "old").certify(directory / "new")
    assert certificate.certified and certificate.grade == "exact"


def test_one_wrong_sample_shows_in_the_digest(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stepper, "unit_digest", lambda ids: ledger.unit_digest(ids + (ids == 7)))
    listed(directory, 65, 2)
    assert not unbroken.open(directory).certify().certified
