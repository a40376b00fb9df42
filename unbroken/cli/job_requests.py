"""Send a request to the job of a run folder, and wait until it has had its effect.

For example, `unbroken save` writes a request into the folder, where the launcher polls for it and
answers by changing its state. The command writes the request again at each poll, and returns once
the commit log has a new checkpoint. If no answer comes and no lease shows a writer, no job runs.
"""

from __future__ import annotations

import math
import os
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress

from unbroken.checkpoint.reference import parse_place
from unbroken.cli.other_trainings import last_training
from unbroken.core.errors import Refused, UnbrokenError
from unbroken.core.host.os import is_alive
from unbroken.core.journal.records import CommitEntry
from unbroken.core.ports import SystemClock, SystemNonces, environment, unix_time
from unbroken.reporting.launch_log import own_machine, read_launch_log
from unbroken.reporting.status import status_at
from unbroken.reporting.timeline import to_unix
from unbroken.store.heads import holds_run, locate
from unbroken.store.logs.lease import read_lease
from unbroken.store.logs.log import newest_generation
from unbroken.store.logs.requests import Kind, Request, poll_interval_s, read_request, write_request
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.choose import tier_at
from unbroken.worker.link import LAUNCH_FILE

POLL_S = 0.2

SILENT_POLLS = 3
"""A launcher has gone if it misses so many of its polls, and nothing writes the run."""

STALE_LISTING_S = 70.0
"""How long a launcher on another host may take to see a new file: NFS caches folders for 60 s."""

CATCH_UP_S = 600.0
"""How long an export waits for a new checkpoint. The job may be in a long evaluation."""

_NO_LAUNCHER = (
    "{root} is being written, but no launcher answers. Start the job with this version's "
    "`unbroken run`. To stop it now, send SIGTERM to its workers"
)


class RunningJob:
    """The job that may be training in a run folder.

    Raises NoCheckpoint if the folder has no run, and this host has not launched one for it.
    """

    def __init__(self, directory: str) -> None:
        self.root = parse_place(directory).directory
        self._tier = tier_at(self.root)
        self._clock = SystemClock()
        self._was_heard = False
        self._silence_s, self._deadline_s = STALE_LISTING_S, math.inf
        self._branches = {locate(self.root)}
        """The folders and lineages that the job may be writing. A rollback adds one."""
        with naming(self.root):
            self._status = status_at(self.root, unix_time(self._clock))

    def in_present_training(self) -> RunningJob:
        """Return the same job in the folder that it writes. It may have begun a later training."""
        last = self.root if self._status.is_live else last_training(self.root)
        return self if last == self.root else RunningJob(last)

    def stop(self) -> bool:
        """Return when the job has ended, or False if none was running."""
        launch = self._status.launch
        # A request would create the folder, and a script may refuse one that exists.
        if launch is not None and launch.machine == own_machine() and not holds_run(self.root):
            if launch.presence(unix_time(self._clock)) == "gone":
                return False
            os.kill(launch.pid, signal.SIGTERM)
            while is_alive(launch.pid):
                self._clock.sleep(POLL_S)
            return True
        self._deliver("stop", bool)
        return self._was_heard

    def save(self, *, keep: bool) -> int:
        """Return the step of a new checkpoint. Raises Refused if the job ends without one."""
        if not holds_run(self.root):
            raise Refused(f"{self.root} has nothing to save, because its training has not begun")
        known = self._commits()
        lease = read_lease(*locate(self.root))
        first_step = (lease.status.get("last_applied") if lease else None) or 0

        def new_steps() -> list[int]:
            new = (one for one in self._commits() if one not in known and one.step >= first_step)
            return [one.step for one in new if one.milestone or not keep]

        if not self._deliver("keep" if keep else "save", lambda: bool(new_steps())):
            step = self.newest_step()
            has = "no checkpoint" if step is None else f"step {step:,} as its newest checkpoint"
            raise Refused(f"no job runs in {self.root}, which has {has}")
        return new_steps()[-1]

    def catch_up(self) -> list[str]:
        """Have a training job save, if it is ahead of its checkpoints. Return a note if it has not.

        An export calls this, and takes the newest checkpoint in either case.
        """
        status = self._status
        if not status.is_live or status.step <= (self.newest_step() or 0):
            return []
        # A job's own child does not ask, because the training may be waiting for it.
        if status.phase == "running" and not environment(LAUNCH_FILE):
            self._deadline_s = self._clock.monotonic() + CATCH_UP_S
            if not read_launch_log(self.root, unix_time(self._clock)):  # it may have no launcher
                self._silence_s = SILENT_POLLS * poll_interval_s(self.root)
            with suppress(UnbrokenError, OSError):  # a teammate may only be able to read the folder
                self.save(keep=False)
        if status.step <= (self.newest_step() or 0):
            return []
        return [f"the job has reached step {status.step:,}, but has no checkpoint of it yet"]

    def restart(self) -> bool:
        """Return when the job has opened the run's new branch, or False if none is running."""
        self._branches.add(locate(self.root))
        # Each branch counts its own generations, and its creation has opened number 0.
        return self._deliver("restart", lambda: self._generation() > 0)

    def newest_step(self) -> int | None:
        return max((commit.step for commit in self._commits()), default=None)

    def _deliver(self, kind: Kind, is_done: Callable[[], bool]) -> bool:
        """Repeat a request until `is_done` returns True. Returns False if the job has gone."""
        now, poll_s = self._clock.monotonic, poll_interval_s(self.root)
        sender = SystemNonces().nonce()
        heard_s, sent_s, request = now(), -math.inf, None
        while not is_done():
            version, stored = read_request(self._tier)
            if request and stored and stored.id == request.id and stored.state != "sent":
                heard_s, self._was_heard, request = now(), True, None
            silent_s = now() - heard_s
            is_gone = silent_s > SILENT_POLLS * poll_s or self._has_ended()
            if is_gone and not self._is_written():
                return is_done()
            if silent_s > self._silence_s:
                raise Refused(_NO_LAUNCHER.format(root=self.root))
            if now() > self._deadline_s:
                raise Refused(f"the job in {self.root} has not served the request in time")
            if now() - sent_s > poll_s:
                # Workers that have restarted know nothing of an earlier request to save.
                attempt = self._generation() if kind in ("save", "keep") else 0
                request, sent_s = Request(id=f"{sender}-{attempt}", kind=kind), now()
                write_request(self._tier, version, request)
            self._clock.sleep(POLL_S)
        return True

    def _has_ended(self) -> bool:
        """Return True if the folder shows that. Only an attached command's launches are logged."""
        now_s = unix_time(self._clock)
        launches = read_launch_log(self.root, now_s)
        if not launches or launches[-1].presence(now_s) != "gone":
            return False
        return not status_at(self.root, now_s).is_live  # other nodes may go on without that one

    def _is_written(self) -> bool:
        now_s = unix_time(self._clock)
        for folder, lineage in self._branches:
            if (lease := read_lease(folder, lineage)) is None:
                continue
            is_fresh = bool(lease.renewed) and now_s - to_unix(lease.renewed) < lease.expiry_s
            if is_alive(lease.pid) if lease.has_local_pid else is_fresh:
                return True
        return False

    def _repository(self) -> Repository | None:
        folder, lineage = locate(self.root)
        return Repository.open(tier_at(folder), lineage) if holds_run(folder) else None

    def _commits(self) -> Sequence[CommitEntry]:
        repository = self._repository()
        return () if repository is None else repository.visible()

    def _generation(self) -> int:
        repository = self._repository()
        newest = None if repository is None else newest_generation(repository.log.state)
        return -1 if newest is None else newest.number
