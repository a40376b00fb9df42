"""Files of format 4, with quantised checkpoints, as they were first written: they must stay
readable, to the same numbers.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.rigs.quantised_run import LOSSY, WEIGHTS, moved
from tests.rigs.store_run import load
from unbroken.core.codec.planes import IDENTITY, PLANES, QUANTISED, QUANTISED_DIFFERENCE
from unbroken.core.journal.records import Loss
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

RUN = Path(__file__).parent / "v4" / "run"
ROOTS = [
    (1, "quantised", "bf216edc3c8855e0"),
    (2, "quantised", "5b5089237031ae3d"),
    (3, "full", "08576401d82da691"),
]


def test_the_golden_run_reads_to_the_same_numbers_and_verifies() -> None:
    repository = Repository.open(DiskTier(str(RUN)))
    commits = repository.visible(lossy=True)
    assert [(c.step, c.kind, c.state_root[:16]) for c in commits] == ROOTS
    assert [c.step for c in repository.visible()] == [3]
    for commit in commits:
        exact = {part.piece.pointer: bytes(part.data) for part in moved(commit.step, 16_500)}
        found = load(repository, commit)
        differing = {pointer for pointer in found if found[pointer] != exact[pointer]}
        assert differing == (
            set() if commit.step == 3 else LOSSY - {WEIGHTS} if commit.step == 1 else LOSSY
        )
    report = repository.verify()
    assert (report.ok, report.bad, report.num_quantised) == (True, [], 2)


def test_it_says_what_was_lost() -> None:
    (first, second, _) = Repository.open(DiskTier(str(RUN))).visible(lossy=True)
    assert isinstance(first.loss, Loss) and isinstance(second.loss, Loss)
    assert (first.loss.weights.num, second.loss.weights.num, second.loss.moments.num) == (
        0,
        16_500,
        33_000,
    )
    assert second.loss.weights.rms == pytest.approx(0.0003644, rel=1e-3)
    assert second.loss.exact_root != second.state_root


def test_it_holds_every_codec_that_loses_something() -> None:
    repository = Repository.open(DiskTier(str(RUN)))
    codecs = {
        chunk.codec
        for c in repository.visible(lossy=True)
        for manifest in repository.manifests(c)
        for chunk in manifest.chunks
    }
    assert codecs == {IDENTITY, PLANES, QUANTISED, QUANTISED_DIFFERENCE}
