"""Refuse a second launch of a running job before its command can change a file.

A user may start `unbroken run --attach runs/x` twice by mistake. But further nodes and spares also
start the same command while their job runs, so this check applies only once the first launch is
known to have one node. Other second launches are refused when they open the run.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Fenced, StoreError
from unbroken.core.host.os import boot_id, hostname, try_lock
from unbroken.core.host.runtime import runtime_directory
from unbroken.core.ports import Clock, unix_time
from unbroken.reporting.timeline import to_unix
from unbroken.store.logs.lease import read_lease
from unbroken.store.tiers.choose import identity_of

POLL_S = 0.25

RUNNING = "{directory}: {who} is writing this run: stop it, or choose another folder"


class LaunchLock(contextlib.ExitStack):
    """A lock on this host, which says that a job of one node uses a run folder.

    The run's lease cannot say that: it is free during a set-up, and an agent still holds it after
    its launcher has exited.
    """

    def __init__(self, directory: str) -> None:
        super().__init__()
        self._directory = directory
        self._is_held = False

    def take(self) -> bool:
        """Return False if another launch has the lock."""
        if self._is_held:
            return True
        name = f"launch-{text_digest(identity_of(self._directory))[:32]}"
        try:
            path = os.path.join(runtime_directory(), name)
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError:
            return True
        self.callback(os.close, fd)
        self._is_held = try_lock(fd, required=False)
        if self._is_held:
            self.callback(_remove, path)
        return self._is_held


def _remove(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)


def refuse_on_this_host(directory: str, clock: Clock) -> None:
    """Raise Fenced if a launch on this host has the folder.

    It tries several times, because another launch may hold the lock only for this same check.
    """
    for _ in range(4):
        with LaunchLock(directory) as lock:
            if lock.take():
                return
        clock.sleep(POLL_S)
    raise Fenced(RUNNING.format(directory=directory, who="another `unbroken run` on this host"))


def refuse_on_other_hosts(directories: Iterable[str], clock: Clock) -> None:
    """Raise Fenced if a process elsewhere keeps renewing the lease of one of these runs."""
    for directory in directories:
        with contextlib.suppress(OSError, StoreError):
            lease = read_lease(directory)
            if lease is None or not lease.renewed:
                continue
            if (lease.host, lease.boot_id) == (hostname(), boot_id()):
                continue
            age_s = max(0.0, unix_time(clock) - to_unix(lease.renewed))
            deadline_s = clock.monotonic() + lease.expiry_s / 2 - age_s
            now = read_lease(directory)
            while now == lease and clock.monotonic() < deadline_s:
                clock.sleep(POLL_S)
                now = read_lease(directory)
            if now not in (None, lease):
                who = f"process {lease.pid} on {lease.host}"
                raise Fenced(RUNNING.format(directory=directory, who=who))


def was_renewed(directory: str, since_s: float) -> bool:
    """Return True if a writer has probably held this run at that time or later."""
    with contextlib.suppress(OSError, StoreError):
        lease = read_lease(directory)
        if lease is not None and lease.renewed:
            return to_unix(lease.renewed) > since_s - lease.expiry_s / 2
    return False
