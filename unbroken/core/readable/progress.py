"""The progress of a long operation. The library reports it here, and the command line displays it.

There is one meter per process, so that worker threads can advance it. Reports are ignored unless a
command is `watching`.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Literal, NamedTuple, TypeVar

T = TypeVar("T")
Unit = Literal["items", "bytes"]


class Stage(NamedTuple):
    """One part of an operation. `total` is None if it is not known."""

    label: str
    done: int = 0
    total: int | None = None
    unit: Unit = "items"


class Meter:
    """Holds the current stage."""

    def __init__(self, label: str) -> None:
        self.stage = Stage(label, unit="bytes")
        self.lock = threading.Lock()


_meters: list[Meter] = []


@contextmanager
def watching(label: str) -> Iterator[Meter]:
    """Collect this process's reports.

    `label` names the operation until it begins a stage, and counts the bytes read and written.
    """
    _meters.append(Meter(label))
    try:
        yield _meters[-1]
    finally:
        _meters.pop()


def begin(label: str, total: int | None = None, unit: Unit = "items") -> None:
    """Start a stage, which ends the previous one."""
    for meter in _meters:
        with meter.lock:
            meter.stage = Stage(label, 0, total, unit)


def advance(amount: int = 1, unit: Unit = "items") -> None:
    """Count finished work. It is ignored if the current stage has another unit."""
    for meter in _meters:
        with meter.lock:
            if meter.stage.unit == unit:
                meter.stage = meter.stage._replace(done=meter.stage.done + amount)


def track(label: str, items: Iterable[T], total: int) -> Iterator[T]:
    """Iterate over `total` items as one stage."""
    begin(label, total)
    for item in items:
        yield item
        advance()
