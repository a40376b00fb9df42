"""SIGKILL of `quantise` anywhere: every checkpoint is whole, exact or quantised, and the newest are
exact (I1, I2, I3).
"""

from __future__ import annotations

import random
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.rigs.quantised_run import LOSSY, all_of, moved, quantised, saved
from tests.rigs.store_child import in_child, killed_at
from tests.rigs.store_run import load, objects_of, start
from unbroken.core.ports import SystemNonces
from unbroken.store.logs.log import is_exact
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.long


PLACES = [
    "quantise.opened",
    "store.create.before_fsync",
    "store.create.before_link",
    "store.create.after_link",
    "store.write.after_packs",
    "store.write.after_manifest",
    "quantise.written",
    "store.log.before_create",
    "store.log.after_create",
    "quantise.committed",
    "store.collect.after_prune",
    "store.collect.after_manifests",
    "store.delete",
]


def prepared(root: Path) -> DiskTier:
    tier = DiskTier(str(root))
    trainer = start(tier, nonces=SystemNonces())
    for step in (1, 2, 3):
        trainer.save(step, logical=moved(step))
    return tier


def assert_nothing_is_lost(tier: DiskTier, wanted: tuple[int, ...] = (1, 2, 3)) -> None:
    repository = Repository.open(tier)
    assert tuple(commit.step for commit in all_of(tier)) == wanted
    for commit in all_of(tier):
        found, exact = load(repository, commit), saved(commit.step)
        assert is_exact(commit) or commit.step < 3
        assert {name for name in exact if found[name] != exact[name]} <= (
            set() if is_exact(commit) else LOSSY
        )
    report = repository.verify()
    assert report.ok, report.bad


def assert_completed(tier: DiskTier) -> None:
    """One more does the rest and leaves nothing behind; a writer goes on from the newest."""
    quantised(tier, keep_exact=1)
    assert [is_exact(commit) for commit in all_of(tier)] == [False, False, True]
    assert quantised(tier, keep_exact=1).quantised == []
    trainer = start(tier, nonces=SystemNonces())
    assert trainer.generation.base_step == 3
    trainer.save(4, logical=moved(4))
    trainer.collect(9)
    assert_nothing_is_lost(tier, (1, 2, 3, 4))
    repository = Repository.open(tier)
    assert {*tier.list("manifests"), *tier.list("packs")} == objects_of(repository, all_of(tier))
    assert [path for path in Path(tier.root).rglob(".*") if ".tmp-" in path.name] == []


@pytest.mark.parametrize("place", PLACES)
def test_I1_I2_I3_a_quantising_killed_at_a_named_place_is_completed_by_the_next(
    tmp_path: Path, place: str
) -> None:
    for nth in (1, 2):
        tier = prepared(tmp_path / f"run{nth}")
        assert killed_at(place, nth, lambda tier=tier: quantised(tier, keep_exact=1)) or nth > 1, (
            "every place is passed"
        )
        assert_nothing_is_lost(tier)
        assert_completed(tier)


@pytest.mark.parametrize("seed", range(3))
def test_I1_I2_I3_a_quantising_killed_at_any_moment_is_completed_by_the_next(
    tmp_path: Path, seed: int
) -> None:
    tier = prepared(tmp_path / "run")

    def act(say: Callable[[str], None]) -> None:
        say("begins")
        quantised(tier, keep_exact=1)

    _, status = in_child(act, kill_after_s=random.Random(seed).uniform(0.001, 0.3))
    assert status in (0, signal.SIGKILL)
    assert_nothing_is_lost(tier)
    assert_completed(tier)
