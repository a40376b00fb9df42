"""Rank 0's side of `--steer`, which adapts the snapshot interval and the `verify` share to risks.

A thread describes the job's `Situation`, such as its recent failures and the cost of a snapshot. It
passes that to the *advisor*, `health.job.advisor`, in a child process. The training loop picks up
the finished `Decision`, which may also ask for a snapshot or a rollback.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
from collections import deque

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.log import warn_once
from unbroken.core.ports import unix_time, whole_environment
from unbroken.core.protocol.messages import Plan
from unbroken.health.files import job_directory, read_json, write_json
from unbroken.health.job.advisor import Request
from unbroken.planner.steering import RECENT_FAILURES, Decision, Situation
from unbroken.planner.tuning import MAX_INTERVAL_S, AutoInterval
from unbroken.store.tiers.choose import absolute, local_folder
from unbroken.training.progress import Counters
from unbroken.training.settings import RunSettings
from unbroken.training.timing import Timings
from unbroken.worker.start_reason import attempt

PERIOD_S = 30.0
MIN_GAP_S = 5.0
"""The least time between two decisions, which applies after a failure."""

TIMEOUT_S = 60.0
COMMAND = (sys.executable, "-m", "unbroken.health.job.advisor")
HISTORY_FILE = "steering.json"
_POLL_S = 0.2
_FIRST_STALLS = 3


class _History(Struct, frozen=True, kw_only=True):
    """What steering keeps across restarts, in `HISTORY_FILE`.

    `attempt` is the launcher's latest attempt. `stalls_s` are the times for which the latest
    snapshots have held up training.
    """

    run_id: str
    started_s: float
    attempt: int = 0
    failures_s: tuple[float, ...] = ()
    stalls_s: tuple[float, ...] = ()
    consulted_s: float = 0.0
    decision: Decision | None = None


class Steering:
    """Asks the advisor how often to save and to verify, for one generation.

    The loop only appends to `timings` and calls `take`, neither of which can block.

    Attributes:
        verify_ppm: The `verify` share in parts per million. Rank 0 sends it in its `Flags`.
        distrusted: The first step that a rollback must discard, or 0. It is sent likewise.
        longest: The run's own checkpoint interval, which is the limit for the advisor's.
    """

    def __init__(
        self,
        settings: RunSettings,
        plan: Plan,
        counters: Counters,
        timings: Timings,
        began_s: float,
    ) -> None:
        self.verify_ppm = self.distrusted = 0
        self.longest = settings.config.interval
        self._settings = settings
        self._counters = counters
        self._timings = timings
        self._run_id = plan.run_id
        self._local = local_folder(absolute(settings.directory), plan.run_id)
        self._path = job_directory(self._local, settings.config.lineage) / HISTORY_FILE
        self._recovery_s = settings.clock.monotonic() - began_s
        self._decisions: deque[tuple[Decision, bool]] = deque()
        self._closing = threading.Event()
        threading.Thread(target=self._work, name="unbroken-steering", daemon=True).start()

    def take(self) -> tuple[Decision, bool] | None:
        """Return the next decision, if any, and whether it is new.

        An earlier generation's decision is not new. It still applies, except for the snapshot or
        rollback that it has asked for.
        """
        if not self._decisions:
            return None
        decision, is_new = self._decisions.popleft()
        self.verify_ppm = round(
            min(1.0, (self._settings.config.verify or 0) * decision.budget_factor) * 1e6
        )
        self.distrusted = self.distrusted or decision.distrusted * is_new
        return decision, is_new

    def close(self) -> None:
        """Make no more decisions. Does not wait."""
        self._closing.set()

    def _work(self) -> None:
        history = self._load()
        if history.decision is not None:
            self._decisions.append((history.decision, False))
        self._timings.stalls_s.extendleft(reversed(history.stalls_s))
        while not self._closing.wait(_POLL_S):
            # Store the first stalls at once, because the next start may fail before any snapshot.
            if len(history.stalls_s) < min(len(self._timings.stalls_s), _FIRST_STALLS):
                history = self._store(replace(history, stalls_s=tuple(self._timings.stalls_s)))
            now_s = unix_time(self._settings.clock)
            has_failed = bool(history.failures_s) and history.failures_s[-1] > history.consulted_s
            if abs(now_s - history.consulted_s) < (MIN_GAP_S if has_failed else PERIOD_S) or not (
                situation := self._observe(now_s, history)
            ):
                continue
            history = self._store(
                replace(history, consulted_s=now_s, stalls_s=tuple(self._timings.stalls_s))
            )
            if (
                decision := self._consult(situation, history.decision)
            ) and not self._closing.is_set():
                history = self._store(replace(history, decision=decision))
                self._decisions.append((decision, True))

    def _load(self) -> _History:
        """Read the history, and count this start as a failure if the launcher has made it."""
        now_s, history = unix_time(self._settings.clock), read_json(self._path, _History)
        if history is None or history.run_id != self._run_id:
            history = _History(
                run_id=self._run_id, started_s=now_s, consulted_s=now_s - PERIOD_S + MIN_GAP_S
            )
        failures_s = (
            (*history.failures_s[-RECENT_FAILURES:], now_s)
            if attempt() not in (0, history.attempt)
            else history.failures_s
        )
        return self._store(replace(history, attempt=attempt(), failures_s=failures_s))

    def _store(self, history: _History) -> _History:
        with contextlib.suppress(OSError):  # then only a restart forgets it
            if not self._path.parent.is_dir():
                # The run folder itself is not created, because the user may have removed it.
                for folder in reversed(self._path.parents[:3]):
                    folder.mkdir(exist_ok=True)
            write_json(self._path, history)
        return history

    def _observe(self, now_s: float, history: _History) -> Situation | None:
        config, step = self._settings.config, self._counters.step
        if (seen := self._timings.observed(step, len(history.failures_s), min_stalls=1)) is None:
            return None
        given = self.longest
        return Situation(
            now_s=now_s,
            step=step,
            seen=seen,
            recovery_s=self._recovery_s,
            started_s=history.started_s,
            failures_s=history.failures_s,
            max_interval_s=MAX_INTERVAL_S
            if isinstance(given, AutoInterval)
            else given.seconds or (given.steps or 1) * seen.step_s,
            budget=config.verify or 0.0,
        )

    def _consult(self, situation: Situation, previous: Decision | None) -> Decision | None:
        directory, lineage = absolute(self._settings.directory), self._settings.config.lineage
        request = Request(
            directory=directory,
            local_directory=self._local,
            lineage=lineage,
            situation=situation,
            previous=previous,
        )
        try:
            data, environment = (
                msgspec.json.encode(request),
                whole_environment() | {"OMP_NUM_THREADS": "1"},
            )
            done = subprocess.run(
                COMMAND,
                input=data,
                capture_output=True,
                timeout=TIMEOUT_S,
                env=environment,
                check=True,
            )
            return msgspec.json.decode(done.stdout, type=Decision)
        except (OSError, subprocess.SubprocessError, msgspec.MsgspecError) as error:
            if not self._closing.is_set():
                warn_once(
                    self,
                    f"Steering failed, and training continues with the current settings: {error}",
                )
            return None
