"""Buffer the values of `run.log` until they are journalled, without synchronizing the device.

A value costs a microsecond, plus a small asynchronous copy if it is on an accelerator. It is read
once it has arrived, and at the latest at the next boundary, when the following step has
synchronized anyway to read its losses.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Protocol

import torch

from unbroken.core.codec.metrics import MetricFilter, Value, as_value, check_value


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
