"""A run on sshfs has one writer, although each host has its own locks, inodes and cached sizes."""

import os

import pytest

from tests.rigs.clocks import VirtualClock
from tests.rigs.fuse_clients import CachedSizes, grant_all_locks, number_inodes_by_name
from tests.rigs.store_run import this_writer
from unbroken.cluster.attached.second_launch import refuse_on_other_hosts
from unbroken.core.errors import Fenced, Permanent
from unbroken.core.host.os import hostname, refresh_attributes
from unbroken.core.ports import SystemClock
from unbroken.store.logs import lease as leases
from unbroken.store.logs.lease import WriterLease, read_lease
from unbroken.store.tiers.disk import DiskTier


@pytest.fixture
def acquire(tmp_path, monkeypatch):
    """Take the lease for another machine, which renews it only when the test says so."""
    grant_all_locks(monkeypatch)
    monkeypatch.setattr(leases.Timeouts, "renew_s", 3600)
    taken = []

    def acquire(host, clock=None):
        writer = this_writer(host=host, boot_id=f"boot {len(taken)}", pid=42 + len(taken))
        taken.append(WriterLease.acquire(str(tmp_path), writer, clock=clock or VirtualClock()))
        return leases._held.pop(taken[-1].path)

    yield acquire
    for lease in taken:
        lease.release()


def grow(lease):
    """The first record has no status, so the next one is longer."""
    lease.status = {"steps": [0] * 10 * (lease._renewals + 1)}
    lease._renew()


def test_a_record_that_has_outgrown_its_cached_size_is_not_taken_for_a_free_lease(
    acquire, monkeypatch
):
    first = acquire("first")
    CachedSizes(monkeypatch).look_at(first.path)
    grow(first)
    with pytest.raises(Fenced, match=r"on first .* is writing this run"):
        acquire("second", VirtualClock(lambda now_s: grow(first)))


def test_a_second_launch_sees_a_renewal_that_has_outgrown_the_cached_size(
    acquire, monkeypatch, tmp_path
):
    first = acquire("first")
    CachedSizes(monkeypatch).look_at(first.path)
    clock = VirtualClock(lambda now_s: grow(first))
    clock.utc = SystemClock().utc
    with pytest.raises(Fenced, match="on first is writing this run"):
        refuse_on_other_hosts([str(tmp_path)], clock)


def test_a_record_that_grows_during_the_read_is_read_again(acquire, monkeypatch, tmp_path):
    acquire("first")
    pread, torn = os.pread, [b'{"host": "fir']
    monkeypatch.setattr(os, "pread", lambda *args: torn.pop() if torn else pread(*args))
    assert read_lease(str(tmp_path)).host == "first"


def test_the_lock_says_nothing_about_another_machine_with_the_same_name(acquire):
    first = acquire(hostname())
    with pytest.raises(Fenced, match="is writing this run"):
        acquire(hostname(), VirtualClock(lambda now_s: first._renew()))


def test_I16_a_displaced_writer_notices_although_the_new_file_has_the_same_inode(
    acquire, monkeypatch
):
    number_inodes_by_name(monkeypatch)
    frozen = acquire("first")
    acquire("second").check()
    with pytest.raises(Fenced, match=r"on second .* has taken over this run"):
        frozen.check()


def test_of_two_hosts_that_both_found_the_lease_free_the_later_one_keeps_it(acquire, tmp_path):
    earlier = acquire("first")
    os.truncate(earlier.path, 0)  # what the other host has read
    later = acquire("second")
    earlier._renew_if_own()
    with pytest.raises(Fenced, match="has taken over this run"):
        earlier.check()
    earlier.release()
    later.check()
    assert read_lease(str(tmp_path)).host == "second"


@pytest.mark.parametrize(("was_late", "keeper"), [(False, "first"), (True, "second")])
def test_an_established_holder_gives_way_only_after_a_late_renewal(
    acquire, tmp_path, was_late, keeper
):
    established = acquire("first")
    for _ in range(leases._CONTESTED_RENEWALS):
        established._renew_if_own()
    os.truncate(established.path, 0)
    newcomer = acquire("second")
    established._renewed_s -= 3 * leases.Timeouts().renew_s * was_late
    established._renew_if_own()
    newcomer._renew_if_own()
    assert read_lease(str(tmp_path)).host == keeper


@pytest.mark.parametrize(
    ("ask", "answer"), [(DiskTier.read, b"first\nsecond\n"), (DiskTier.size, 13)]
)
def test_a_reader_gets_the_lines_that_another_host_has_appended(tmp_path, monkeypatch, ask, answer):
    tier = DiskTier(str(tmp_path))
    tier.append("journal", b"first\n")
    CachedSizes(monkeypatch).look_at(tmp_path / "journal")
    with open(tmp_path / "journal", "ab") as file:
        file.write(b"second\n")
    assert ask(tier, "journal") == answer


def test_a_failed_append_keeps_the_lines_of_another_host(tmp_path, monkeypatch):
    def fail(fd):
        raise OSError(5, "Input/output error")

    tier = DiskTier(str(tmp_path))
    tier.append("notes", b"first\n")
    CachedSizes(monkeypatch).look_at(tmp_path / "notes")
    with open(tmp_path / "notes", "ab") as file:
        file.write(b"second\n")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(Permanent):
        tier.append("notes", b"third\n")
    assert (tmp_path / "notes").read_bytes() == b"first\nsecond\n"


def test_the_kernel_accepts_the_request_for_fresh_attributes(tmp_path):
    with open(tmp_path / "file", "wb") as file:
        assert refresh_attributes(file.fileno())
