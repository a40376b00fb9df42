"""The launcher's side of `--survivors stay`: replace lost workers while the others keep running.

The launcher announces the loss and starts the replacements. What the survivors do meanwhile is up
to them. If they cannot take a further loss before the replacements have joined, that loss leads to
an ordinary restart of all workers.

The survivors get a `Notice` of the lost ranks, and another once the replacements have started
(`is_started`). Each worker answers with a `Report`: it "stays" if it can survive a loss, is
"stalled" after a failed collective, is "joining" the new process group, or "leaves" with any peer.

The agent cannot announce the loss, because the coordinator may be on the lost node.
"""

from __future__ import annotations

import signal

from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.limits import STAY_S
from unbroken.core.options.policy_options import policy_in_force
from unbroken.core.ports import Clock
from unbroken.worker.link import Notice, Report


class WorkerReplacer:
    """Runs one replacement at a time on this node.

    Attributes:
        notice: What the survivors were told, until all workers of this node have joined.
        why_not: Why the replacement has failed, or "".
        cancelled: The replacements that `end_pending` has killed. Their exit is no failure.
    """

    def __init__(self, pool: WorkerPool, clock: Clock) -> None:
        self._pool = pool
        self._links = pool.links
        self._clock = clock
        self._reports = pool.links.reports
        self._continues = policy_in_force().continues  # the survivors train on meanwhile
        self._told: set[int] = set()
        self._since_s = 0.0
        self.notice: Notice | None = None
        self.why_not = ""
        self.cancelled: set[int] = set()

    @property
    def is_stuck(self) -> bool:
        """True if the workers wait for a replacement that has failed, and so cannot finish their
        step.
        """
        return self._pool.has_failed and self.notice is not None and not self._continues

    def can_stay(self) -> bool:
        """Return True if all workers that have joined can survive the loss of a peer, none has
        finished, and no replacement has raised.
        """
        pool = self._pool
        # An exit code of 0 means that a worker has finished.
        if not self._links.launch.keeps_survivors or not all(pool.codes.values()):
            return False
        if pool.codes and not pool.is_forked:
            return False
        pending = self._pending()
        if any(pool.codes.get(local, -1) > 0 for local in pending):
            return False
        return all(
            self._stays(self._reports.get(process.pid))
            for local, process in pool.living.items()
            if local not in pending
        )

    def end_pending(self) -> None:
        """Kill the replacements that have not joined yet.

        They wait in an attempt that a further loss has overtaken.
        """
        pool = self._pool
        for local in self._pending() - pool.codes.keys():
            pool.processes[local].kill()
            pool.codes[local] = -signal.SIGKILL
            pool.vacant.add(local)
            self.cancelled.add(local)

    def is_stalled(self) -> bool:
        """Return True if a worker waits because a collective has failed, and no replacement is on
        its way that explains it.
        """
        if self._pending():
            return False
        reports = (self._reports.get(process.pid) for process in self._pool.living.values())
        return any(report is not None and report.state == "stalled" for report in reports)

    def announce(self, notice: Notice) -> None:
        """Send the notice to the running workers, unless they have it."""
        if notice == self.notice:
            return
        if self.notice is None or self.notice.attempt != notice.attempt:
            self._since_s = self._clock.monotonic()
        self._told = {process.pid for process in self._pool.living.values()}
        self.notice = notice
        for pid in self._told:
            self._links.send(pid, notice)

    def start(self, notice: Notice) -> bool:
        """Announce and start the replacements of the failed workers.

        Returns False if one of those cannot be killed.

        Raises:
            ServerLost: No process can be forked.
        """
        pool, dead = self._pool, sorted(self._pool.codes)
        for local in dead:
            pool.processes[local].kill()  # what it has started, too
            self._links.forget(pool.processes[local].pid)
        if not pool.wait_until_dead(dead):
            return False
        self.announce(notice)
        for local in dead:
            pool.replace(local, notice.env)
            self.cancelled.discard(local)
        return True

    def has_failed(self) -> bool:
        """Return True if the replacement in progress cannot succeed, and set `why_not`.

        Once all workers of this node have joined, this clears `notice`.
        """
        if (notice := self.notice) is None:
            return False
        reports = {
            process.pid: self._reports.get(process.pid) for process in self._pool.processes.values()
        }
        aware = {
            pid: report.state
            for pid, report in reports.items()
            if report is not None and report.attempt >= notice.attempt
        }
        late = [
            str(local)
            for local, process in self._pool.living.items()
            if process.pid in self._told - aware.keys()
        ]
        if notice.is_started and len(aware) == len(reports) and "joining" not in aware.values():
            self.notice = None
        elif not all(self._pool.codes.values()):
            self.why_not = (
                "a worker has finished before the replacement could join: all workers are started "
                "again"
            )
        elif late and self._clock.monotonic() - self._since_s > STAY_S:
            self.why_not = (
                f"local ranks {', '.join(late)} did not rejoin within {STAY_S:g} s: all workers "
                "are started again"
            )
        return bool(self.why_not)

    def reset(self, notice: Notice | None = None) -> None:
        """Forget all workers, because new ones start.

        With `notice`, they are the replacements of a lost node.
        """
        self._links.forget()
        self.notice = notice
        self._told = set()
        self.why_not = ""
        self.cancelled = set()

    def _pending(self) -> set[int]:
        """Return the local ranks of the replacements that have started, but have not joined yet."""
        is_meeting = self.notice is not None and self.notice.is_started
        return {
            local
            for local, process in self._pool.processes.items()
            if is_meeting and process.pid not in self._reports
        }

    def _stays(self, report: Report | None) -> bool:
        if report is None or report.state == "leaves":
            return False
        if self.notice is None or not self.notice.is_started:
            return True
        # Under `--policy barrier`, a worker that has not acknowledged the notice may be joining,
        # and cannot survive another loss. Under other policies, it accepts any number of notices.
        return report.state != "joining" and (
            report.attempt >= self.notice.attempt or self._continues
        )
