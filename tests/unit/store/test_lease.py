"""The lease: one live writer, taken over at once on the same host and after it has expired on
another.
"""

from __future__ import annotations

import errno
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from tests.rigs.clocks import VirtualClock
from tests.rigs.store_child import in_child, suicide
from tests.rigs.store_run import this_writer
from unbroken.core.errors import Fenced, Refused
from unbroken.core.host.os import hostname
from unbroken.store.logs import lease as leases
from unbroken.store.logs.lease import WriterLease


def try_in_child(root: str) -> list[str]:
    def act(say: Callable[[str], None]) -> None:
        try:
            say(f"got {WriterLease.acquire(root, this_writer(pid=os.getpid())).took_over}")
        except Fenced as e:
            say(f"fenced {e}")

    return in_child(act)[0]


@pytest.mark.long
def test_a_second_process_is_refused_and_told_who_holds_the_run(tmp_path: Path) -> None:
    lease = WriterLease.acquire(str(tmp_path), this_writer())
    (said,) = try_in_child(str(tmp_path))
    assert re.search(
        rf"fenced .*process {os.getpid()} on {re.escape(hostname())} \(since 2026-01-01", said
    )
    lease.release()
    assert try_in_child(str(tmp_path)) == ["got None"]


@pytest.mark.long
def test_the_lease_of_a_dead_process_is_taken_over_and_said_so(tmp_path: Path) -> None:
    def die_holding(say: Callable[[str], None]) -> None:
        WriterLease.acquire(str(tmp_path), this_writer(pid=os.getpid()))
        say(str(os.getpid()))
        suicide()

    (pid,), status = in_child(die_holding)
    assert os.WTERMSIG(status) == signal.SIGKILL
    lease = WriterLease.acquire(str(tmp_path), this_writer())
    assert lease.took_over is not None
    assert f"process {pid} " in lease.took_over
    lease.release()


def test_what_another_boot_of_this_host_left_is_taken_over(tmp_path: Path) -> None:
    (tmp_path / "writer.json").write_bytes(
        msgspec.json.encode(this_writer(pid=1, boot_id="an earlier boot"))
    )
    lease = WriterLease.acquire(str(tmp_path), this_writer())
    assert lease.took_over is not None
    lease.release()


@pytest.fixture
def remote(tmp_path, monkeypatch):
    """A lease of another host that keeps its file lock and renews only when the test says so."""
    monkeypatch.setattr(leases.Timeouts, "renew_s", 3600)
    lease = WriterLease.acquire(str(tmp_path), this_writer(host="elsewhere", pid=42))
    del leases._held[lease.path]
    yield lease
    lease.release()


def test_the_file_that_a_released_version_left_on_another_host_expires(tmp_path):
    (tmp_path / "writer.json").write_bytes(
        msgspec.json.encode(this_writer(host="elsewhere", pid=42))
    )
    clock = VirtualClock()
    lease = WriterLease.acquire(str(tmp_path), this_writer(), clock=clock)
    assert "process 42 on elsewhere" in lease.took_over and clock.now_s == leases.EXPIRY_S
    lease.release()


@pytest.mark.parametrize(("holders", "waited_s"), [("4", 2), ("600", 300)])
def test_I12_the_lease_expires_by_the_node_timeout_of_its_holder(
    tmp_path, monkeypatch, remote, holders, waited_s
):
    monkeypatch.setenv("UNBROKEN_NODE_TIMEOUT_S", holders)
    remote._renew()
    monkeypatch.delenv("UNBROKEN_NODE_TIMEOUT_S")
    clock = VirtualClock()
    WriterLease.acquire(str(tmp_path), this_writer(), clock=clock).release()
    assert clock.now_s == waited_s


def test_a_writer_that_renews_at_the_last_moment_is_not_displaced(tmp_path, remote):
    clock = VirtualClock(lambda now_s: now_s == leases.EXPIRY_S and remote._renew())
    with pytest.raises(Fenced, match=r"process 42 on elsewhere .* is writing this run"):
        WriterLease.acquire(str(tmp_path), this_writer(), clock=clock)
    remote.check()


def test_a_wait_that_the_caller_has_made_counts_only_for_the_same_record(tmp_path, remote):
    outdated, clock = leases.read_lease(str(tmp_path)), VirtualClock(lambda _: remote._renew())
    remote._renew()
    with pytest.raises(Fenced):
        WriterLease.acquire(str(tmp_path), this_writer(), clock=clock, expired=outdated)
    expired, clock = leases.read_lease(str(tmp_path)), VirtualClock()
    WriterLease.acquire(str(tmp_path), this_writer(), clock=clock, expired=expired).release()
    assert clock.now_s == 0


def test_a_lease_that_is_released_during_the_wait_is_taken_at_once(tmp_path, remote):
    clock = VirtualClock(lambda now_s: remote.release())
    WriterLease.acquire(str(tmp_path), this_writer(), clock=clock).release()
    assert clock.now_s == leases.POLL_S


def test_I16_a_frozen_writer_is_displaced_and_cannot_touch_its_successors_lease(tmp_path, remote):
    lease = WriterLease.acquire(str(tmp_path), this_writer(), clock=VirtualClock())
    remote._renew()
    with pytest.raises(Fenced, match="has taken over this run"):
        remote.check()
    remote.release()
    assert leases.read_lease(str(tmp_path)).pid == os.getpid()
    lease.release()


@pytest.mark.long
def test_a_file_system_without_locks_still_has_one_writer(tmp_path, monkeypatch):
    def unsupported(fd, operation):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr("fcntl.flock", unsupported)
    lease = WriterLease.acquire(str(tmp_path), this_writer())
    assert try_in_child(str(tmp_path))[0].startswith("fenced")
    lease.release()
    assert try_in_child(str(tmp_path)) == ["got None"]


@pytest.mark.long
def test_a_process_takes_over_its_own_lease(tmp_path: Path) -> None:
    first = WriterLease.acquire(str(tmp_path), this_writer())
    second = WriterLease.acquire(str(tmp_path), this_writer())
    assert (first.is_held, second.is_held) == (False, True)
    assert second.took_over == "an earlier lease of this process"
    first.release()
    assert try_in_child(str(tmp_path))[0].startswith("fenced")
    second.release()
    second.release()


def test_a_torn_lease_file_does_not_stop_anybody(tmp_path: Path) -> None:
    (tmp_path / "writer.json").write_bytes(b'{"host":"els')
    lease = WriterLease.acquire(str(tmp_path), this_writer())
    assert lease.took_over is None
    lease.release()


def test_the_folder_is_made_and_the_file_stays_after_release(tmp_path: Path) -> None:
    lease = WriterLease.acquire(str(tmp_path / "new" / "run"), this_writer())
    lease.release()
    assert (tmp_path / "new/run/writer.json").read_bytes() == b""


@pytest.mark.long
def test_removing_the_file_of_a_living_writer_gives_the_next_one_a_file_of_its_own(
    tmp_path: Path,
) -> None:
    lease = WriterLease.acquire(str(tmp_path), this_writer())
    (tmp_path / "writer.json").unlink()
    assert try_in_child(str(tmp_path)) == ["got None"]
    lease.release()


@pytest.mark.long
def test_a_child_that_inherited_the_lock_does_not_release_its_parents(tmp_path: Path) -> None:
    lease = WriterLease.acquire(str(tmp_path), this_writer())
    in_child(lambda say: None)
    assert try_in_child(str(tmp_path))[0].startswith("fenced")
    lease.release()


@pytest.mark.long
def test_a_forked_child_does_not_keep_a_released_lease(tmp_path: Path) -> None:
    """A DataLoader worker has copies of our descriptors; what we release must be free all
    the same.
    """
    first = WriterLease.acquire(str(tmp_path), this_writer())
    ready, go = os.pipe(), os.pipe()
    child = os.fork()
    if child == 0:
        os.write(ready[1], b"x")
        os.read(go[0], 1)
        os._exit(0)
    try:
        os.read(ready[0], 1)
        first.release()
        done = subprocess.run(
            [sys.executable, "-c", _ACQUIRE, str(tmp_path)], capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
    finally:
        os.write(go[1], b"x")
        os.waitpid(child, 0)
        for fd in (*ready, *go):
            os.close(fd)


_ACQUIRE = """
import sys, os
from unbroken.core.journal.records import Writer
from unbroken.core.host.os import hostname, boot_id
from unbroken.store.logs.lease import WriterLease
WriterLease.acquire(sys.argv[1], Writer(host=hostname(), pid=os.getpid(), boot_id=boot_id(), since="now")).release()
"""  # noqa: E501


def a_link(path: Path) -> None:
    path.symlink_to("../precious.txt")


def a_link_to_nothing(path: Path) -> None:
    path.symlink_to("../nothing.txt")


@pytest.mark.parametrize("make", [a_link, a_link_to_nothing, Path.mkdir, os.mkfifo])
def test_a_lock_file_that_is_no_file_is_refused_and_nothing_is_written_through_it(
    tmp_path: Path, make: Callable[[Path], None]
) -> None:
    (tmp_path / "precious.txt").write_text("my thesis")
    (tmp_path / "run").mkdir()
    path = tmp_path / "run" / "writer.json"
    make(path)
    with pytest.raises(
        Refused, match=rf"{re.escape(str(path))}: not a regular file\. .* remove it"
    ):
        WriterLease.acquire(str(tmp_path / "run"), this_writer())
    assert (tmp_path / "precious.txt").read_text() == "my thesis"
    assert not (tmp_path / "nothing.txt").exists()


@pytest.mark.long
def test_I9_a_disk_that_fails_while_a_lease_is_let_go_does_not_keep_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(fd: int, length: int) -> None:
        raise OSError(5, "Input/output error")

    lease = WriterLease.acquire(str(tmp_path), this_writer())
    with monkeypatch.context() as patch:
        patch.setattr(os, "ftruncate", fail)
        lease.release()
    assert not lease.is_held
    assert try_in_child(str(tmp_path)) == [
        f"got process {os.getpid()} on {hostname()} (since 2026-01-01T00:00:00.000Z)"
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    ("start", "wins"),
    [
        ("j/1/6", True),
        ("j/2/0", True),
        ("j/1/5", False),
        ("j/0/9", False),
        ("k/9/9", False),
        ("", False),
    ],
)
def test_only_a_later_start_of_the_same_job_displaces_a_live_holder(
    tmp_path, monkeypatch, start, wins
) -> None:
    monkeypatch.setenv("UNBROKEN_ROUND", "j/1/5")
    lease = WriterLease.acquire(str(tmp_path), this_writer())
    monkeypatch.setenv("UNBROKEN_ROUND", start)
    assert try_in_child(str(tmp_path))[0].startswith("got" if wins else "fenced")
    lease.release()


@pytest.fixture
def replaced_pod(tmp_path, monkeypatch):
    """The lease of a pod with this name on another machine. Its file lock stays, as on NFSv3."""
    monkeypatch.setattr(leases.Timeouts, "renew_s", 3600)
    lease = WriterLease.acquire(
        str(tmp_path), this_writer(boot_id="another machine", pid=2**22 + 1)
    )
    del leases._held[lease.path]
    yield lease
    lease.release()


def test_the_stale_lock_of_a_pod_with_the_same_name_expires(tmp_path, replaced_pod):
    clock = VirtualClock()
    lease = WriterLease.acquire(str(tmp_path), this_writer(), clock=clock)
    assert "whose lease expired" in lease.took_over and clock.now_s == leases.EXPIRY_S
    lease.release()


def test_a_live_pod_with_the_same_name_is_not_called_dead(tmp_path, replaced_pod):
    with pytest.raises(Fenced, match="is writing this run"):
        WriterLease.acquire(
            str(tmp_path), this_writer(), clock=VirtualClock(lambda now_s: replaced_pod._renew())
        )
