"""The writer's lease in a bucket, and the local folder of such a run."""

import os

import pytest

from tests.rigs.clocks import VirtualClock
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_run import this_writer
from unbroken.core.errors import Fenced, Transient
from unbroken.core.host.hosts import ROUND_VARIABLE
from unbroken.store.logs import lease as leases
from unbroken.store.logs.lease import BucketLease
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import local_folder, require_apart


@pytest.fixture
def tier(monkeypatch):
    monkeypatch.setattr(BucketLease, "_keep_renewing", lambda self: None)  # the tests renew
    monkeypatch.setenv(ROUND_VARIABLE, "job/1")
    return MemoryTier()


@pytest.fixture
def remote(tier):
    return BucketLease.acquire(tier, this_writer(host="elsewhere", pid=42))


def test_a_holder_that_renews_is_named(tier, remote):
    with pytest.raises(Fenced, match="process 42 on elsewhere"):
        BucketLease.acquire(tier, this_writer(), clock=VirtualClock(lambda _: remote._update()))
    remote.check()
    assert not Repository.exists(tier), "a lease does not make the prefix foreign"


@pytest.mark.parametrize(
    ("job_round", "waited_s"),
    [("job/1", leases.EXPIRY_S), ("other/2", leases.EXPIRY_S), ("job/2", 0)],
)
def test_a_silent_or_superseded_holder_is_replaced_for_good(
    tier, remote, monkeypatch, job_round, waited_s
):
    monkeypatch.setenv(ROUND_VARIABLE, job_round)
    lease = BucketLease.acquire(tier, this_writer(), clock=(clock := VirtualClock()))
    assert "process 42 on elsewhere" in lease.took_over and clock.now_s == waited_s
    remote._update()
    with pytest.raises(Fenced, match="has taken over"):
        remote.check()
    remote.release()
    lease.check()


def test_a_release_ends_the_wait(tier, remote):
    clock = VirtualClock(lambda _: remote.release())
    assert (
        BucketLease.acquire(tier, this_writer(), clock=clock).took_over is None
        and clock.now_s == leases.POLL_S
    )


def test_a_dead_holder_on_this_host_is_replaced_at_once(tier):
    BucketLease.acquire(tier, this_writer(pid=1 << 30))
    assert (
        BucketLease.acquire(tier, this_writer(), clock=(clock := VirtualClock())).took_over
        and clock.now_s == 0
    )


def test_an_outage_does_not_fence_the_holder(tier, remote, monkeypatch):
    def fail(prefix):
        raise Transient("no answer")

    remote.status = {"last_applied": 7}
    with monkeypatch.context() as patch:
        patch.setattr(tier, "list", fail)
        remote._update()
        remote.check()
    remote._update()
    assert remote._read()[1].status == {"last_applied": 7}


def test_each_run_has_a_local_folder_even_without_a_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert local_folder("/runs/a", "1") == "/runs/a"
    assert (
        local_folder("s3://b/a", "1")
        == local_folder("s3://b/a", "1")
        != local_folder("s3://b/a", "2")
    )
    monkeypatch.setenv("XDG_CACHE_HOME", os.devnull)
    folder = local_folder("s3://b/a", "1")
    assert os.path.isdir(folder)
    os.rmdir(folder)


def test_a_copy_inside_the_run_is_refused():
    require_apart("s3://b/run-copy", "s3://b/run")
    with pytest.raises(ValueError, match="overlap"):
        require_apart("s3://b/run/copy", "s3://b/run")
