"""What other hosts and containers leave in a shared folder, and the cheap ways to keep it fresh."""

import os
import time

import msgspec
import pytest

from unbroken.core.errors import Permanent, Refused
from unbroken.core.journal.records import EventRecord
from unbroken.core.ports import SystemClock
from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo
from unbroken.loggers.to_jsonl import JsonLines
from unbroken.store import paths
from unbroken.store.logs.journal import JournalWriter, read_journal
from unbroken.store.logs.lease import WriterLease, holder, own_writer, read_lease
from unbroken.store.logs.register import TierRegister
from unbroken.store.tiers.disk import DiskTier

NONCE = "0" * 32


def test_a_lost_hosts_partial_file_is_swept_once_it_is_old(tmp_path):
    old, new = (tmp_path / f".{name}.pack.7-0000000a-0000000b.tmp-1" for name in "ab")
    old.touch()
    new.touch()
    os.utime(old, (time.time() - 2 * 86400,) * 2)
    assert DiskTier(str(tmp_path)).sweep() == [old.name] and new.exists()


@pytest.mark.parametrize(("table", "is_local"), [("another", False), (None, True)])
def test_the_pid_of_another_container_is_not_looked_up(tmp_path, table, is_local):
    lease = WriterLease.acquire(str(tmp_path), own_writer(SystemClock()))
    record = msgspec.structs.replace(read_lease(str(tmp_path)), process_table=table)
    assert holder(str(tmp_path)) is not None
    lease.release()
    (tmp_path / "writer.json").write_bytes(msgspec.json.encode(record))
    assert (holder(str(tmp_path)) is not None) == is_local


@pytest.mark.parametrize("num_swaps", [1, 3, 4, 9])
def test_a_leader_that_was_replaced_cannot_renew(tmp_path, num_swaps):
    register = TierRegister(DiskTier(str(tmp_path)), "lease")
    assert register.swap(0, b"old") and all(map(register.renew, range(1, 10)))
    assert register.read() == (10, b"old") and len(list(tmp_path.glob("lease/*"))) == 4
    assert not register.swap(9, b"too late")
    assert all(register.swap(10 + number, b"new") for number in range(num_swaps))
    assert not register.renew(10) and register.read().value == b"new"


def test_an_open_journal_is_checked_again_before_it_could_have_a_successor(tmp_path):
    tier = DiskTier(str(tmp_path))
    writer = JournalWriter(tier, "main", 0, NONCE)

    def write(step):
        writer.add(EventRecord(name="note", step=step))
        writer.sync(is_contested=True)

    write(1)
    with writer.kept_open(3600):
        assert writer.is_open
        write(2)
    assert [line.record.step for line in read_journal(tier, "main", 0, NONCE)] == [1, 2]
    with writer.kept_open(0), pytest.raises(Permanent, match="another writer"):
        tier.append(paths.journal("main", 0), b"of a successor\n")
        write(3)
    with writer.kept_open(3600), pytest.raises(Permanent, match="another writer"):
        write(4)


def test_the_job_takes_its_own_metrics_from_a_writer_that_keeps_the_lock(tmp_path):
    path = tmp_path / "metrics.jsonl"
    lost, stranger, successor = sinks = [JsonLines(str(path)) for _ in range(3)]
    lost.open(RunInfo("id", "", 0))
    lost.write([Row(step=1, values={})])
    with pytest.raises(Refused, match="another process"):
        stranger.open(RunInfo("other", "", 1, has_lease=True))
    assert successor.open(RunInfo("id", "", 1, has_lease=True)) == 1
    for sink in (lost, successor):
        sink.write([Row(step=2, values={})])
    for sink in sinks:
        sink.close()
    assert path.read_text() == '{"step":1}\n{"step":2}\n'
