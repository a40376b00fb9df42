"""Journal metrics at step boundaries, and wake the metric sinks when steps are committed.

A sink is a target of the option `log_to`. `StepJournal` owns the `Reporter`.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

from unbroken.core.errors import SaveWarning
from unbroken.core.limits import LOG_CLOSE_S
from unbroken.core.log import logger
from unbroken.core.protocol.messages import Committed, Plan
from unbroken.loggers.feed import Feed
from unbroken.loggers.sink import RunInfo
from unbroken.training.session.journal_client import JournalClient
from unbroken.training.session.metrics import Metrics
from unbroken.training.settings import RunSettings


class Reporter:
    """Sends rank 0's metrics to the sinks, which run in background threads.

    Other ranks only validate their metrics.
    """

    def __init__(self, settings: RunSettings, plan: Plan, rank: int) -> None:
        self._clock = settings.clock
        self._metrics = Metrics(warns=rank == 0)
        wanted = settings.config.log_to if rank == 0 else ()
        self._feeds = [
            Feed(
                target, RunInfo(plan.run_id, settings.directory, plan.step, settings.config.lineage)
            )
            for target in wanted
        ]
        self._told: set[str] = set()
        # After a restart the sinks may lack what was committed before.
        self._newest = -1 if plan.source != "fresh" else 0
        self._has_ended = False

    def add(self, step: int, metrics: Mapping[str, Any]) -> None:
        """Add metrics for the step just completed."""
        self._metrics.add(step, metrics)

    def send(self, journal: JournalClient, step: int, *, wait: bool) -> None:
        """Journal the metrics that have arrived from the device.

        With `wait`, used before a snapshot, wait for all of them.
        """
        for known, values in self._metrics.take(step, wait=wait):
            if journal.keeps_backlog:
                journal.metrics(known, values)

    def committed(self, news: Committed | None) -> None:
        """Wake the sinks after a commit, and warn once about each sink that lags."""
        step = news.step if news is not None else 0
        if step > self._newest:
            self._newest = step
            for feed in self._feeds:
                feed.wake()
        for feed in self._feeds:
            if feed.failure and feed.name not in self._told:
                self._told.add(feed.name)
                text = (
                    f"metrics do not reach {feed.name}; training continues, and each commit tries "
                    f"again: {feed.failure}"
                )
                warnings.warn(text, SaveWarning, stacklevel=5)

    def end(self, *, complete: bool = True) -> None:
        """Flush and close all sinks within LOG_CLOSE_S, and warn about incomplete ones. Idempotent.

        `complete` also starts sinks that were never woken, because an earlier process may have been
        killed before updating them.
        """
        if self._has_ended:
            return
        self._has_ended = True
        feeds = [feed for feed in self._feeds if complete or feed.is_awake]
        for feed in feeds:
            feed.finish()
        end_s = self._clock.monotonic() + LOG_CLOSE_S
        for feed in feeds:
            lacks = feed.join(max(0.0, end_s - self._clock.monotonic()))
            if lacks:
                logger.warning(
                    f"metrics: {lacks}; the next start completes it, and so does `unbroken logs`"
                )
