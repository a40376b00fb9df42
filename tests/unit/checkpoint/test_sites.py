"""Replication, failover and failback, interrupted at every write."""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_run import (
    WRITER,
    CountedNonces,
    StillClock,
    Trainer,
    newest_good,
    objects_of,
    opened,
    start,
    steps,
    whole_value,
)
from unbroken.checkpoint.sites import fail_over, open_replica
from unbroken.cli.app import app
from unbroken.core.errors import Fenced, NoCheckpoint, Refused, Transient
from unbroken.core.ports import Buffer, Tier
from unbroken.store.logs import lease
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier
from unbroken.store.tiers.wrapper import WrappedTier


class Link(WrappedTier):
    """Calls `action` before write number `at`."""

    def __init__(self, tier: Tier, at: int, action: Callable[[], object]) -> None:
        super().__init__(tier)
        self.left, self.action = at, action

    def count(self) -> None:
        self.left -= 1
        if self.left == -1:
            self.action()

    def create(self, path: str, parts: Iterable[Buffer]) -> int:
        self.count()
        return super().create(path, parts)

    def append(self, path: str, data: Buffer) -> None:
        self.count()
        super().append(path, data)

    def delete(self, path: str) -> None:
        self.count()
        super().delete(path)


class DataLink(Link):
    """Begins to count at the first pack, after the copy has been claimed."""

    has_begun = False

    def count(self) -> None:
        if self.has_begun:
            super().count()

    def create(self, path: str, parts: Iterable[Buffer]) -> int:
        self.has_begun |= path.endswith(".pack")
        return super().create(path, parts)


def cut() -> None:
    raise Transient("link down")


def interrupted(tier: MemoryTier, work: Callable[[Tier], object]) -> Iterator[MemoryTier]:
    """Yield what `work` leaves behind when it is cut at each write, and finally when
    it completes.
    """
    for at in itertools.count():
        clone = MemoryTier(tier.snapshot())
        link = Link(clone, at, cut)
        with suppress(Transient):
            work(link)
        yield clone
        if link.left >= 0:
            return


def value(tier: Tier, lineage: str = "main") -> int:
    repository = Repository.open(tier, lineage)
    assert repository.verify().bad == []
    return whole_value(newest_good(repository)[1])


def two_sites() -> tuple[MemoryTier, MemoryTier, Trainer]:
    a, b = MemoryTier(), MemoryTier()
    trainer = start(a)
    trainer.save(1)
    trainer.save(2)
    open_replica(a, b).sync()
    return a, b, trainer


def test_a_copy_cut_at_any_write_is_valid_and_can_catch_up_or_be_promoted() -> None:
    a, b, trainer = two_sites()
    trainer.save(3, milestone=True)
    start(a).save(4)
    start(a).save(5)
    seen = set()
    for copy in interrupted(b, lambda link: open_replica(a, link, keep=1).sync()):
        seen.add(value(copy))
        promoted = MemoryTier(copy.snapshot())
        assert fail_over(promoted).step == value(promoted) == value(copy)
        open_replica(a, copy).sync()
        assert (value(copy), steps(copy)[-2:]) == (5, [3, 5])
    assert seen == {2, 5} and steps(copy) == [3, 5]


def test_a_rollback_at_the_source_does_not_empty_the_copy() -> None:
    a, b, trainer = two_sites()
    opened(trainer.repository, trainer.repository.visible()[0], CountedNonces("rollback")).save(3)
    assert {value(copy) for copy in interrupted(b, lambda link: open_replica(a, link).sync())} == {
        1,
        2,
        3,
    }


@pytest.mark.parametrize("at", range(4))
def test_I6_a_promotion_fences_a_copy_in_flight(at: int) -> None:
    a, b, trainer = two_sites()
    trainer.save(3)
    with pytest.raises(Fenced):
        open_replica(a, Link(b, at, lambda: fail_over(b)), keep=1).sync()
    start(a).save(4)
    with pytest.raises(Fenced, match="was promoted at step 2"):
        open_replica(a, b, keep_as="wrong-direction")
    assert value(b) == 2


def test_follow_reports_the_lag_during_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    a, b, trainer = two_sites()
    monkeypatch.setattr(StillClock, "utc", lambda self: "2026-01-01T00:01:30.000Z")
    trainer.save(9)
    reports = open_replica(a, DataLink(b, 1, cut)).follow(0)
    assert [(lag.lag_steps, lag.lag_s, lag.failure) for lag in itertools.islice(reports, 2)] == [
        (7, 90, "link down"),
        (0, 0, ""),
    ]
    fail_over(b)
    with pytest.raises(Fenced):
        next(reports)


@pytest.mark.parametrize("spooled", [False, True])
def test_the_source_deletes_a_checkpoint_during_its_upload(tmp_path: Path, spooled: bool) -> None:
    a, b, trainer = two_sites()
    trainer.save(3)
    link = DataLink(b, 0, lambda: (trainer.save(4), trainer.collect(1)))
    first, second = itertools.islice(
        open_replica(a, link, keep=1, spool=str(tmp_path) if spooled else None).follow(0), 2
    )
    assert (first.copy_step, "--spool" in first.failure) == ((3, False) if spooled else (2, True))
    assert second.copy_step == value(b) == 4
    assert not list(tmp_path.iterdir())


def test_retention_removes_the_files_of_a_failed_copy() -> None:
    a, b, trainer = two_sites()
    trainer.save(3)
    reports = open_replica(a, DataLink(b, 1, cut), keep=1).follow(0)
    assert next(reports).failure
    newest = trainer.save(4)
    next(reports)
    assert {*b.list("packs"), *b.list("manifests")} == objects_of(trainer.repository, [newest])


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("restarts", [0, 1, 3])
def test_failback_cut_at_any_write_keeps_both_histories(restarts: int) -> None:
    a, b, trainer = two_sites()
    fail_over(b)
    start(b, world_size=3).save(4, 40)
    trainer.save(3)
    for _ in range(restarts):
        trainer = start(a)
    trainer.save(4)
    trainer.save(5)
    trainer.collect(2)
    before = a.snapshot()
    with pytest.raises(Refused, match="--keep-as"):
        open_replica(b, a).sync()
    assert a.snapshot() == before
    for old in interrupted(a, lambda link: open_replica(b, link, keep_as="old", keep=1).sync()):
        open_replica(b, old, keep_as="old", keep=1).sync()
        assert (value(old), value(old, "old"), steps(old, "old")) == (40, 5, [4, 5])

    start(old).save(6)
    fail_over(b)
    with pytest.raises(Refused, match="already exists"):
        open_replica(b, old, keep_as="old")


def test_failback_needs_no_branch_if_the_old_site_stopped() -> None:
    a, b, _ = two_sites()
    fail_over(b)
    start(b).save(3)
    open_replica(b, a).sync()
    assert (value(a), steps(a)) == (3, [1, 2, 3])


def test_a_bucket_is_not_changed_under_a_running_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease.Timeouts, "renew_s", 0.02)
    monkeypatch.setattr(lease, "POLL_S", 0.02)
    a, b, trainer = two_sites()
    fail_over(b)
    trainer.save(3)
    bucket = WrappedTier(a)
    bucket.url = "s3://east/run"
    job = lease.BucketLease.acquire(bucket, WRITER)
    try:
        with pytest.raises(Fenced):
            open_replica(b, bucket, keep_as="old")
    finally:
        job.release()
    assert value(a) == 3
    open_replica(b, bucket, keep_as="old").sync()
    assert (fail_over(bucket).step, value(a, "old")) == (2, 3)


def test_a_copy_without_a_checkpoint_is_not_promoted() -> None:
    a, b = MemoryTier(), MemoryTier()
    trainer = start(a)
    assert open_replica(a, b).sync().lag_steps is None
    with pytest.raises(NoCheckpoint):
        fail_over(b)
    trainer.save(1)
    assert open_replica(a, b).sync().copy_step == 1


def test_commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(line: str, code: int = 0) -> str:
        result = CliRunner().invoke(app, line)
        assert result.exit_code == code, result.output
        return result.output

    monkeypatch.chdir(tmp_path)
    start(DiskTier(str(tmp_path / "a"))).save(7)
    assert "overlap" in run("replicate a a/b", 2)
    assert "--interval 'nan'" in run("replicate a b --interval nan", 2)
    assert "not a directory" in run("replicate a b --spool missing", 2)
    assert "s3://" in run("replicate a b --dst-profile west", 2)
    run("replicate a b --keep-as main", 2)
    run("replicate missing b", 3)
    run("failover b", 3)
    assert not Path("b").exists()
    assert "copy at step 7, lag 0 steps and 0.0 s" in run("replicate a b")
    assert json.loads(run("replicate a b --json"))["sent_bytes"] == 0
    assert "Promoted b at step 7" in run("failover b")
    assert "was promoted" in run("replicate a b --watch --interval 1min --timeout 30", 4)
