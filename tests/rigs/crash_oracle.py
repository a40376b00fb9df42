"""What must hold after any crash: nothing acknowledged is lost, nothing half is seen, a new writer
goes on, no rubbish stays (I1 I2 I3).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

from tests.rigs.crash_life import BRANCH, Book, Pages, begun, expected, is_there, node_states
from tests.rigs.store_run import StillClock, objects_of
from tests.rigs.writing_nodes import Cluster
from unbroken.checkpoint.branch import make_branch
from unbroken.core.errors import Damaged, NoCheckpoint
from unbroken.core.host.os import is_alive
from unbroken.core.journal.records import CommitEntry
from unbroken.core.ports import SystemNonces, Tier
from unbroken.store import paths
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

Maker = Callable[[], Tier]


class Loss(AssertionError):
    """What should never be."""


def judge(make: Maker, book: Book) -> None:
    """Raises Loss.

    The place is written to: a new writer goes on in it. Each `make()` is the tier of another
    process.
    """
    for lineage, pages in book.lineages.items():
        _reader(make(), lineage, pages)
    _writer(make())


def _reader(tier: Tier, lineage: str, pages: Pages) -> None:
    """Just what is visible must be, and each of it is whole, to the bit."""
    try:
        repository = Repository.open(tier, lineage)
    except NoCheckpoint as error:
        if pages.sure:
            raise Loss(
                f"{lineage}: steps {sorted(pages.sure)} were acknowledged, and now: {error}"
            ) from error
        return
    seen = {commit.step: commit for commit in repository.visible()}
    if lost := set(pages.sure) - set(seen):
        raise Loss(
            f"{lineage}: steps {sorted(lost)} were acknowledged and are not visible; there are "
            f"{sorted(seen)}"
        )
    if odd := set(seen) - set(pages.sure) - pages.maybe:
        raise Loss(f"{lineage}: steps {sorted(odd)} are visible and must not be")
    for step, commit in seen.items():
        try:
            _compare(repository, commit)
        except Damaged as error:
            if step not in pages.hurt:
                raise Loss(f"{lineage}: step {step} is visible and not whole: {error}") from error


def _compare(repository: Repository, commit: CommitEntry) -> None:
    state = StoredState(repository.tier, commit)
    readings = [state.read(state.pieces), *map(state.read_rank, range(state.world_size))]
    found = {
        (stored.rank, stored.piece.pointer): bytes(data)
        for reading in readings
        for stored, data in reading
    }
    if found != (saved := expected(commit.step, state.world_size)):
        differing = [name for name, data in saved.items() if found.get(name) != data]
        raise Loss(
            f"step {commit.step} was loaded with other bytes than were saved: "
            f"{differing or 'more pieces'}"
        )


def _writer(tier: Tier) -> None:
    """Three nodes continue the run, and one node its branch.

    Afterwards no unreferenced file is left.
    """
    trainers = [begun(tier, SystemNonces(), world_size=3)]
    _step(trainers[0])
    if isinstance(tier, DiskTier) and BRANCH in tier.folders(paths.RUNS):
        if not is_there(tier, BRANCH):  # cut off while it was made: it is made again
            newest = trainers[0].repository.visible()[-1].step
            make_branch(
                Repository.open(tier),
                tier,
                newest,
                BRANCH,
                {},
                clock=StillClock(),
                nonces=SystemNonces(),
            )
        trainers.append(begun(tier, SystemNonces(), BRANCH))
        _step(trainers[1])
    for trainer in trainers * 2:  # what one lineage withdraws may have been another's to delete
        trainer.collect(1)
    needed: set[str] = set()
    for trainer in trainers:
        seen = trainer.repository.visible()
        needed |= objects_of(trainer.repository, seen)
        report = trainer.repository.verify()
        if not report.ok:
            raise Loss(f"{trainer.repository.lineage}: verify after recovery: {report.bad}")
    there = {*tier.list(paths.MANIFESTS), *tier.list(paths.PACKS)}
    if there != needed:
        raise Loss(
            f"left over: {sorted(there - needed)[:4]}, missing: {sorted(needed - there)[:4]}"
        )
    if isinstance(tier, DiskTier) and (left := _temporaries(tier.root)):
        raise Loss(f"temporaries are left: {left[:4]}")


def _temporaries(root: str) -> list[str]:
    """Those whose process has ended: another one may have its number meanwhile."""
    names = [path.name for path in Path(root).rglob(".*") if ".tmp-" in path.name]
    return [
        name
        for name in names
        if (match := re.search(r"\.(\d+)-[0-9a-f]{8}-[0-9a-f]{8}\.tmp-", name))
        and not is_alive(int(match[1]))
    ]


def _step(trainer: Cluster) -> None:
    step = trainer.journal.generation.base_step + 1
    trainer.save(step, node_states(step, trainer.journal.generation.world_size))
    seen = trainer.repository.visible()
    if seen[-1].step != step:
        raise Loss(
            f"{trainer.repository.lineage}: step {step} was saved after recovery, and the newest "
            f"is {seen[-1].step}"
        )
    _compare(trainer.repository, seen[-1])
