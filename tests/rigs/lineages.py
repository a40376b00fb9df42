"""A run on disk to branch from, and the check that its lineages leave nothing behind."""

from pathlib import Path

from tests.rigs.store_run import load, objects_of, start, steps, whole_value
from unbroken.checkpoint.branch import make_branch
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.store import paths
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

FLOATS = 20_000
"""80 kB: an array with chunks of its own, which lineages share."""


def branch(tier: DiskTier, step: int, name: str) -> None:
    make_branch(
        Repository.open(tier), tier, step, name, {}, clock=SystemClock(), nonces=SystemNonces()
    )


def tier_with_three_steps(root: Path) -> DiskTier:
    tier = DiskTier(str(root))
    trainer = start(tier, nonces=SystemNonces(), num_floats=FLOATS)
    for step in (1, 2, 3):
        trainer.save(step)
    return tier


def assert_tidy(tier: DiskTier, lineages: list[str]) -> None:
    """All that is visible is whole.

    After a start and a collection in each lineage nothing is left that none of them needs.
    """
    for lineage in lineages:
        repository = Repository.open(tier, lineage)
        assert [whole_value(load(repository, commit)) for commit in repository.visible()] == steps(
            tier, lineage
        )
    trainers = [
        start(tier, nonces=SystemNonces(), num_floats=FLOATS, lineage=lineage)
        for lineage in lineages
    ]
    for trainer in trainers:
        trainer.save(trainer.generation.base_step + 1)
    for trainer in trainers * 2:  # what one lineage withdraws may have been another's to delete
        trainer.collect(1)
    needed: set[str] = set()
    for trainer in trainers:
        needed |= objects_of(trainer.repository, trainer.repository.visible())
        report = trainer.repository.verify()
        assert report.ok, report.bad
    assert {*tier.list(paths.MANIFESTS), *tier.list(paths.PACKS)} == needed
