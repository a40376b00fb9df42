"""Interfaces to the outside world: clock, randomness, storage, environment and failpoints.

Code takes them as arguments so that tests can replace them. The model checker uses an in-memory
tier whose calls are atomic steps.
"""

from __future__ import annotations

import builtins
import os
import secrets
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime, timezone
from typing import Protocol

from unbroken.compat.python import parse_time

Buffer = bytes | bytearray | memoryview


class Clock(Protocol):
    """Wall time for display, and monotonic time for durations and timeouts."""

    def monotonic(self) -> float:
        """Seconds; comparable between processes of one host."""

    def utc(self) -> str:
        """Now, as RFC 3339 with milliseconds and Z."""

    def sleep(self, seconds: float) -> None:
        """Sleep for this many seconds."""


class SystemClock:
    """The host's clocks."""

    # Not a method of our own, because each step reads it a dozen times.
    monotonic = staticmethod(time.monotonic)

    def utc(self) -> str:
        now = datetime.now(timezone.utc)
        return now.strftime("%Y-%m-%dT%H:%M:%S.") + f"{now.microsecond // 1000:03d}Z"

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


class CostClock(SystemClock):
    """Times the training and our work in it, from which a run decides what it can afford.

    The schedules, the budgets and the meter read this clock. Timeouts and the journal's times never
    do, so a test can replace it and get the same snapshots on every machine.
    """

    thread_time = staticmethod(time.thread_time)
    process_time = staticmethod(time.process_time)


COST_CLOCK = CostClock()


def unix_time(clock: Clock) -> float:
    """Return the wall time in seconds since 1970."""
    return parse_time(clock.utc()).timestamp()


class Nonces(Protocol):
    """Source of names that are never reused."""

    def nonce(self) -> str:
        """32 hex digits."""


class SystemNonces:
    """Nonces from the operating system."""

    def nonce(self) -> str:
        return secrets.token_hex(16)


class Tier(Protocol):
    """A place that stores named objects, such as a run folder or a bucket.

    Paths are relative, '/'-separated, checked against escaping the root.

    Errors: FileNotFoundError, FileExistsError (`create` only), else `Permanent` or `Transient` with
    the OS error chained. Any call may run concurrently with any other. `create` is atomic: readers
    see nothing or the whole object.
    """

    def create(self, path: str, parts: Iterable[Buffer]) -> int:
        """Create an object unless it exists, and return its size once it is durable.

        The concatenation of `parts` is the object.
        """

    def append(self, path: str, data: Buffer) -> None:
        """Append durably, creating the object if needed.

        Empty `data` syncs the existing content. One writer per path.

        May raise Permanent for an object that `create` wrote with content.
        """

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        """Bytes [offset, offset+length) or to the end; shorter when the object is."""

    def size(self, path: str) -> int:
        """Size in bytes."""

    def sweep(self) -> list[str]:
        """Remove temporary files left by interrupted `create` calls of writers that have exited.

        Returns their paths.
        """

    def list(self, prefix: str) -> builtins.list[str]:
        """Return the sorted paths of all objects under `prefix`, without temporary files.

        A missing folder is empty.
        """

    def folders(self, prefix: str) -> builtins.list[str]:
        """Return the sorted names of the folders directly under `prefix`.

        The result may be stale, like that of `list`.
        """

    def delete(self, path: str) -> None:
        """Delete an object. A missing one is ignored."""


_armed: dict[str, Callable[[], None]] = {}

position: list[int] = [0, 0]
"""This process's [current step, generation], maintained by the trainer for fault injection."""


def failpoint(name: str) -> None:
    """Mark a point where a fault can be injected. It does nothing when unarmed."""
    if _armed and (strike := _armed.get(name)):
        strike()


def arm(name: str, strike: Callable[[], None] | None) -> None:
    """Install a callback at failpoint `name`. None removes it."""
    if strike is None:
        _armed.pop(name, None)
    else:
        _armed[name] = strike


def environment(name: str, default: str = "") -> str:
    """Read an environment variable.

    All UNBROKEN_* and launcher variables are read through this function.
    """
    return os.environ.get(name, default)


def set_environment(name: str, value: str) -> None:
    """Change one environment variable of this process."""
    os.environ[name] = value


@contextmanager
def temporary_environment(name: str, value: str) -> Iterator[None]:
    """Change one environment variable for the duration of a block."""
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before


def stop_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that ask a trainer to finish its step and exit: SIGTERM, SIGUSR1 and any
    that the launcher was given.
    """
    more = (
        name
        for name in environment("UNBROKEN_STOP_SIGNALS").split(",")
        if name in signal.Signals.__members__
    )
    return tuple(
        dict.fromkeys((signal.SIGTERM, signal.SIGUSR1, *(signal.Signals[name] for name in more)))
    )


def whole_environment() -> dict[str, str]:
    """Return a copy of the environment, for child processes."""
    return dict(os.environ)
