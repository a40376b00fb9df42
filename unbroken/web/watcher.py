"""Follow a run folder, and keep a `View` of it up to date for `status`, `report` and the dashboard.

Each journal line is read once, and nothing is written. The *status* needs only the ends of the
newest journal, and is quick to read. The *history* (`view.History`) needs all journals: it has the
metrics, and the *ledger* of how the run's time was spent.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import threading
from collections.abc import Callable, Iterable
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.errors import NoCheckpoint, UnbrokenError
from unbroken.core.journal.events import (
    CONTINUED,
    COPY_FAILED,
    COPY_REFUSED,
    DAMAGED,
    DIVERGED,
    POISONED,
    SAVE_FAILED,
)
from unbroken.core.journal.records import MAIN_LINEAGE, EventRecord
from unbroken.core.log import logger
from unbroken.core.ports import Clock, unix_time
from unbroken.health.files import NODES
from unbroken.health.job.reports import read_health
from unbroken.planner.formulas import HOUR_S
from unbroken.planner.quantities import Money
from unbroken.reporting.attempt import Attempt
from unbroken.reporting.budget import cost_of
from unbroken.reporting.clocks import memory_clock
from unbroken.reporting.commands import commands_of
from unbroken.reporting.launches import Launch, launch_status, ledger_of, read_launches
from unbroken.reporting.ledger import Ledger, ledger_from
from unbroken.reporting.state import Status
from unbroken.reporting.status import launches_of, read_status, status_before_run, status_from_agent
from unbroken.reporting.timeline import (
    AttemptReader,
    earlier_attempts,
    entries_of,
    has_steps,
    journal_end_s,
    outline_of,
    to_unix,
)
from unbroken.store.heads import locate
from unbroken.store.logs.lease import LeaseRecord, read_lease
from unbroken.store.logs.log import reach
from unbroken.store.paths import RUN
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.choose import absolute, is_object, name_of, tier_at
from unbroken.web.concerns import REPEATED_FAILURES
from unbroken.web.series import EXACT_POINTS, MAX_POINTS, MAX_SERIES, Metrics
from unbroken.web.view import History, View

POLL_S = 1.0
QUICK_HISTORY_STEPS = 20_000
MAX_BUSY_SHARE = 0.05
"""The ledger of a long run is rebuilt rarely enough to take at most this share of a core.

A failure rebuilds it at once.
"""


class Options(Struct, frozen=True, kw_only=True):
    """The command line's choices.

    `price` is per GPU-hour, and `max_points` bounds the metrics that are kept.
    """

    lineage: str = MAIN_LINEAGE
    price: Money | None = None
    budget: Money | None = None
    total_steps: int | None = None
    stall_after_s: float | None = None
    max_points: int = MAX_POINTS


class Watcher:
    """Reads a run folder, or the log directory of a launcher.

    Any thread may read `view`, and one thread updates it.
    """

    def __init__(self, directory: str, options: Options, clock: Clock) -> None:
        self._directory = directory
        self._options = options
        self._clock = clock
        self._run: _Run | None = None
        shown = directory if options.lineage == MAIN_LINEAGE else f"{directory}@{options.lineage}"
        self.view = self._empty = View(
            directory=shown,
            read_s=self._now_s(),
            price=options.price,
            stall_after_s=options.stall_after_s,
        )

    def update(self, *, with_history: bool = True) -> View:
        """Read what is new.

        Args:
            with_history: If False, only the ends of the journal are read, which is fast at any
                length.

        Raises:
            NoCheckpoint: The folder is missing or empty.
            UnbrokenError: The folder is not a run, or cannot be read.
        """
        options, now_s = self._options, self._now_s()
        # A person may go back to another branch at any time.
        folder, lineage = locate(self._directory, options.lineage)
        tier = tier_at(folder)
        folder = name_of(tier)
        if rounds := _launches(folder):
            status, history = launch_status(rounds[-1], now_s), _priced(ledger_of(rounds), options)
            self.view = replace(self._empty, read_s=now_s, status=status, history=history)
            return self.view
        launches = launches_of(self._directory, options.lineage, now_s)
        empty = replace(self._empty, read_s=now_s, launches=launches)
        with naming(folder):
            if self._run is not None and not self._run.is_at(folder, lineage):
                self._run = None
            if self._run is None:
                early = status_before_run(tier, now_s, launches) or _ask_agent(folder, now_s)
                if early is not None:
                    self.view = replace(empty, status=early)
                    return self.view
                repository = Repository.open(tier, lineage)
                self._run = _Run(self._directory, repository, options, self._clock)
            self.view = self._run.read(empty, with_history)
        return self.view

    @property
    def repository(self) -> Repository | None:
        """The run as of the last update, if there is one."""
        return self._run.repository if self._run else None

    def needs_history(self) -> bool:
        """Return True if the history may add a concern to the view, such as a crash loop.

        Every such concern follows a failure. A long history is worth reading only if the failures
        are frequent.
        """
        repository, status = self.repository, self.view.status
        if repository is None or status is None:
            return False
        restarts = repository.log.state.generations[1:]
        if status.step <= QUICK_HISTORY_STEPS:
            return bool(restarts)
        if not status.is_live or len(restarts) < REPEATED_FAILURES:
            return False
        opening = next(entries_of(repository, restarts[-REPEATED_FAILURES].number), None)
        return opening is not None and self.view.read_s - to_unix(opening.time) < HOUR_S

    def try_update(self, *, with_history: bool = True) -> View:
        """Like `update`, but an error is shown in the view."""
        try:
            self.update(with_history=with_history)
        except NoCheckpoint:
            self.view = replace(self._empty, read_s=self._now_s())
        except Exception as error:  # noqa: BLE001
            # Otherwise the page would show an old state forever.
            text = f"{type(error).__name__}: {error}"
            if text != self.view.error and not isinstance(error, UnbrokenError | OSError):
                logger.warning("Cannot read %s: %s", self._directory, text, exc_info=True)
            self.view = replace(self.view, error=text)
        return self.view

    def follow(self, stop: threading.Event, until: Callable[[], bool] = lambda: False) -> None:
        """Update the view until `stop` is set, or `until` returns True."""
        while not stop.is_set() and not until():
            before = self.view.error
            if (error := self.try_update().error) not in (None, before):
                logger.warning("Cannot read %s: %s", self._directory, error)
            stop.wait(POLL_S)

    def _now_s(self) -> float:
        return unix_time(self._clock)


class _Run:
    """The position in the records of one open run."""

    def __init__(
        self, directory: str, repository: Repository, options: Options, clock: Clock
    ) -> None:
        self.repository = repository
        self._directory = directory
        self._options = options
        self._clock = clock
        # Half of the points are left for old steps.
        exact_points = min(EXACT_POINTS, 1 + options.max_points // (2 * MAX_SERIES))
        self._metrics = Metrics(options.max_points, exact_points)
        self._reader = AttemptReader(
            repository, observe=self._metrics.observe if options.max_points else None
        )
        self._history: History | None = None
        self._has_news = False
        """The journals have lines that `_history` lacks."""
        self._due_s = -math.inf
        self._phase: tuple[object, ...] = ()
        """If this changes, as at a failure, the history is rebuilt without waiting for `_due_s`."""
        self._progress: tuple[int | None, int, float] = None, -1, 0.0
        """The last generation and step that were seen, and the Unix time of that progress."""

    def is_at(self, folder: str, lineage: str) -> bool:
        """Return False if the run has moved to another branch, or its folder was replaced."""
        place = name_of(self.repository.tier), self.repository.lineage
        return place == (folder, lineage) and self.repository.is_there()

    @functools.cached_property
    def _earlier(self) -> list[Attempt]:
        return earlier_attempts(self._directory, self.repository)

    def read(self, empty: View, with_history: bool) -> View:
        repository, folder = self.repository, name_of(self.repository.tier)
        if with_history:
            # The first time this may take long, so the present state is read after it.
            self._has_news |= self._reader.read()
        # Before the journal: a run that ends writes its last line, then frees the lease.
        lease = read_lease(folder, repository.lineage)
        repository.refresh()
        if with_history:
            self._has_news |= self._reader.read()
        now_s = unix_time(self._clock)
        journals = self._reader.journals()
        generations = repository.log.state.generations
        newest = journals.get(generations[-1].number) if generations else None
        if generations and not with_history:
            newest = outline_of(repository, generations[-1])
        status = read_status(
            repository, lease, now_s, self._options.total_steps, newest, launches=empty.launches
        )
        phase = (
            status.generation,
            status.phase,
            newest and (len(newest.events), len(newest.regroups)),
        )
        if self._has_news and (phase != self._phase or self._clock.monotonic() >= self._due_s):
            began_s = self._clock.monotonic()
            with contextlib.suppress(NoCheckpoint):  # the run is still starting
                self._history = _history(
                    repository, self._reader, self._earlier, self._metrics, self._options
                )
            self._has_news = False
            self._phase = phase
            self._due_s = began_s + (self._clock.monotonic() - began_s) / MAX_BUSY_SHARE
        health = read_health(folder, repository.lineage, now_s)
        last_step_s = (
            self._last_step_s(status, newest, lease, now_s) if has_steps(repository) else None
        )
        return replace(
            empty,
            read_s=now_s,
            status=status,
            is_partial=not with_history,
            history=self._history,
            health=health,
            last_step_s=last_step_s,
            stepped_s=self._stepped_s(status, newest, now_s) if has_steps(repository) else None,
            # Try the run folder first, because this host may have mounted it at another path than
            # the monitors have. The path that they report is needed if they write to a
            # `health_dir`.
            telemetry=(Path(folder, NODES), Path(health.telemetry or Path(folder, NODES)))
            if health
            else (),
            peer_clock=memory_clock(lease, "peer")
            if lease is not None and status.state != "dead"
            else [],
            problems=_problems(newest.events.values(), status) if newest else [],
            unreadable_journals=self._reader.damage(),
        )

    def _last_step_s(
        self, status: Status, newest: Attempt | None, lease: LeaseRecord | None, now_s: float
    ) -> float:
        """Date the last progress by when it was first seen, which needs no common clock.

        Progress from before the first look, or of a job that has ended, gets its time from the
        journal, or else from the lease.
        """
        if (status.generation, status.step) != self._progress[:2]:
            is_past = self._progress[1] < 0 or not status.is_live
            at_s = now_s
            if newest is not None and newest.last_step == status.step and is_past:
                at_s = min(
                    now_s, (newest.ends_s[-1] if newest.steps else newest.begin_s) + newest.offset_s
                )
            elif lease is not None and lease.renewed and is_past:
                at_s = min(now_s, to_unix(lease.renewed))
            self._progress = status.generation, status.step, at_s
        if lease is not None and lease.since and status.is_live:
            # A job that was started again has not stalled while it was down.
            return max(self._progress[2], to_unix(lease.since))
        return self._progress[2]

    def _stepped_s(self, status: Status, newest: Attempt | None, now_s: float) -> float | None:
        """Date the last completed step. Call after `_last_step_s`."""
        if newest is None:
            return (
                None
                if status.generation is None
                else journal_end_s(self.repository, status.generation)
            )
        if status.step > newest.generation.base_step:
            return self._progress[2]
        if not self._reader.journals():
            return None if status.step_age_s is None else now_s - status.step_age_s
        return max(
            (
                one.ends_s[-1] + one.offset_s
                for one in self._reader.journals().values()
                if one.steps
            ),
            default=None,
        )


def _ask_agent(folder: str, now_s: float) -> Status | None:
    """If the folder's file system is gone, only the agent on this host knows of the run."""
    if is_object(folder) or os.path.exists(os.path.join(folder, RUN)):
        return None
    from unbroken.agent.client import ask_agent

    reply = ask_agent((absolute(folder), MAIN_LINEAGE, 0))
    return None if reply is None else status_from_agent(reply.facts, now_s)


def _launches(folder: str) -> list[Launch]:
    return [] if Path(folder, RUN).exists() else read_launches(folder)


def _history(
    repository: Repository,
    reader: AttemptReader,
    earlier: list[Attempt],
    metrics: Metrics,
    options: Options,
) -> History:
    pairs = itertools.pairwise(sorted(reader.journals().items()))
    return replace(
        _priced(ledger_from(repository, reader, earlier), options),
        commands=commands_of([*earlier, *reader.attempts()]),
        series=metrics.points(),
        survives_to=reach(repository.log.state),
        rolled_back=frozenset(
            number for (number, _), (_, after) in pairs if CONTINUED.name not in after.events
        ),
        offsets_s={number: attempt.offset_s for number, attempt in reader.journals().items()},
    )


def _priced(ledger: Ledger, options: Options) -> History:
    cost = (
        None
        if options.price is None
        else cost_of(ledger, options.price, options.budget, options.total_steps)
    )
    return History(ledger=ledger, cost=cost)


def _problems(events: Iterable[EventRecord], status: Status) -> list[EventRecord]:
    """Return the failed saves and copies that no later snapshot in their tier has superseded.

    Damage and divergence have no tier, so they always remain.
    """
    tiers = {
        SAVE_FAILED.name: "disk",
        POISONED.name: "disk",
        COPY_FAILED.name: "copy",
        COPY_REFUSED.name: "copy",
        DAMAGED.name: "",
        DIVERGED.name: "",
    }
    saved = {name: tier.step for name, tier in status.tiers.items()}
    return [
        event
        for event in events
        if event.name in tiers and event.step > saved.get(tiers[event.name], -1)
    ]
