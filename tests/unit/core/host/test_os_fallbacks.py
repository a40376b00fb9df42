"""Python builds, kernels and file systems that lack a system call. The failures are injected."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from unbroken.core.errors import Permanent
from unbroken.core.host import os as host
from unbroken.core.ports import SystemClock
from unbroken.health.doctor.probes import try_writing
from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo
from unbroken.loggers.to_jsonl import JsonLines
from unbroken.store.tiers.disk import DiskTier


def failing(code: int) -> Callable[..., None]:
    def call(*args: object, **kwargs: object) -> None:
        raise OSError(code, os.strerror(code))

    return call


@pytest.fixture(autouse=True)
def like_conda(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in (
        (os, "pidfd_open"),
        (os, "memfd_create"),
        (fcntl, "F_ADD_SEALS"),
        (signal, "pidfd_send_signal"),
    ):
        monkeypatch.delattr(module, name, raising=False)


@pytest.mark.long
@pytest.mark.parametrize("refusal", [0, errno.ENOSYS, errno.EPERM])
def test_a_process_is_watched_and_killed(refusal: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if refusal:
        monkeypatch.setattr(host, "_system_call", failing(refusal))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        fd = host.pidfd(child.pid)
        assert host.wait_any([fd], 0.05) == []
        host.signal_process(child.pid, fd, signal.SIGKILL)
        assert host.wait_any([fd], 60) == [fd]
        assert host.peek_exit(child.pid) == -signal.SIGKILL
    os.close(fd)
    with pytest.raises(ProcessLookupError):
        host.pidfd(child.pid)


def test_a_memory_file_is_sealed() -> None:
    with open(host.memory_file("test", 4096), "r+b") as file:
        assert not os.get_inheritable(file.fileno())
        for size in (0, 8192):
            with pytest.raises(PermissionError):
                file.truncate(size)


def test_without_hard_links_the_first_writer_still_wins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "link", failing(errno.EPERM))
    tier = DiskTier(str(tmp_path))
    overtaken = (b"second" * tier.create("a", [b"first"]) for _ in range(1))
    with pytest.raises(FileExistsError):
        tier.create("a", overtaken)
    assert (tier.read("a"), os.listdir(tmp_path)) == (b"first", ["a"])
    monkeypatch.setattr(host, "_system_call", failing(errno.EINVAL))
    with pytest.raises(Permanent, match="local directory and copy_to="):
        tier.create("b", [b"x"])


def test_without_locks_metrics_are_written_and_a_required_lock_is_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fcntl, "flock", failing(errno.ENOSYS))
    sink, run = JsonLines(""), RunInfo("ab" * 16, str(tmp_path), 0)
    sink.open(run)
    sink.write([Row(step=1, values={"loss": 0.25, "samples": 1})])
    sink.close()
    with open(run.file) as file:
        assert "0.25" in file.read()
        with pytest.raises(host.LocksUnsupported, match="mount -o flock"):
            host.try_lock(file.fileno())
    assert not try_writing(str(tmp_path), SystemClock(), 0).has_locks
