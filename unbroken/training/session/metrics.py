"""Carry the values of `run.log` to the journal, and from there to the targets of `log_to`.

`Metrics` buffers the values until `StepJournal` journals them, without synchronizing the device.
`MetricSinks` wakes the targets when a checkpoint has made the steps durable.

A value costs a microsecond, plus a small asynchronous copy if it is on an accelerator. It is read
once it has arrived, and at the latest at the next boundary, when the following step has
synchronized anyway to read its losses.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from typing import Any, Protocol

import torch

from unbroken.core.codec.metrics import MetricFilter, Value, as_value, check_value
from unbroken.core.errors import SaveWarning
from unbroken.core.limits import LOG_CLOSE_S
from unbroken.core.log import logger
from unbroken.core.protocol.messages import Committed, Plan
from unbroken.loggers.feed import Feed
from unbroken.loggers.sink import RunInfo
from unbroken.training.settings import RunSettings


class Later(Protocol):
    """A scalar that is being copied from a device."""

    @property
    def is_here(self) -> bool:
        """Return True if the copy has finished. Never blocks."""

    def read(self) -> Any:
        """Wait for the copy and return the value."""


class Fetched:
    """An asynchronous copy of a 0-dim tensor into pinned memory.

    Later writes to the tensor do not affect it.
    """

    def __init__(self, value: torch.Tensor) -> None:
        self._host = torch.empty((), dtype=value.dtype, device="cpu", pin_memory=True)
        self._host.copy_(value.detach(), non_blocking=True)
        self._arrival = torch.Event(device=value.device)
        # By default it is that of the current device.
        self._arrival.record(torch.accelerator.current_stream(value.device))

    @property
    def is_here(self) -> bool:
        return bool(self._arrival.query())

    def read(self) -> Any:
        self._arrival.synchronize()
        return self._host.item()


class Metrics:
    """The values of `run.log` that are not in the journal yet.

    It holds those of the step just completed, and those of the step before if they are still being
    copied from the device.
    """

    def __init__(self, *, warns: bool = True) -> None:
        self._by_step: dict[int, dict[str, Value | Later]] = {}
        self._filter = MetricFilter(_taken, warns=warns)

    def add(self, step: int, metrics: Mapping[str, Any]) -> None:
        """Merge metrics into the step's, without those that the journal cannot hold."""
        if not metrics:
            return
        merged = self._by_step.get(step, {})
        self._filter.merge(merged, metrics)
        if merged:
            self._by_step[step] = merged

    def take(self, step: int, *, wait: bool) -> Iterator[tuple[int, dict[str, Value]]]:
        """Yield each step whose values have arrived, once and in order.

        Waits for steps before `step`, or for all if `wait` is set.
        """
        for known in sorted(self._by_step):
            values = self._by_step[known]
            if wait or known < step or all(_is_here(value) for value in values.values()):
                del self._by_step[known]
                yield known, {name: _read(name, value) for name, value in values.items()}


class MetricSinks:
    """The targets of the option `log_to`, such as TensorBoard. Only rank 0 has any.

    Each runs in a background thread, and reads the metrics of committed steps from the journal.
    """

    def __init__(self, settings: RunSettings, plan: Plan, rank: int) -> None:
        self._clock = settings.clock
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


def _taken(name: str, value: Any) -> Value | Later:
    if isinstance(value, torch.Tensor):
        if value.ndim or value.is_complex() or value.device.type == "meta":
            what = f"a {value.dtype} tensor of shape {tuple(value.shape)} on {value.device.type}"
            raise TypeError(f"metric {name!r}: got {what}; log a 0-dim tensor of real numbers")
        if value.device.type != "cpu":
            return Fetched(value)
    return as_value(name, value)


def _is_here(value: Value | Later) -> bool:
    return isinstance(value, float | int | str) or value.is_here


def _read(name: str, value: Value | Later) -> Value:
    return value if isinstance(value, float | int | str) else check_value(name, value.read())
