"""Expose the launcher's stop signals as a descriptor that can be polled together with pidfds."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType

ALWAYS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1)


def named(names: str) -> set[signal.Signals]:
    """Parse the comma-separated names of `--signals-to-handle`. Raises ValueError for a bad one."""
    found = set()
    for name in filter(None, (word.strip() for word in names.split(","))):
        try:
            found.add(signal.Signals[name])
        except KeyError:
            raise ValueError(f"--signals-to-handle: no signal is called {name!r}") from None
        if name in ("SIGKILL", "SIGSTOP"):
            raise ValueError(f"--signals-to-handle: no process can handle {name}")
    return found


class Interrupted(BaseException):
    """Raised when a signal arrives inside `SignalInbox.interrupting`."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.signal = signal.Signals(number)


class SignalInbox:
    """A queue of the stop signals that the launcher has received, with a descriptor to poll.

    `fd` is readable while any are pending. Use it only in the main thread of a process that owns
    its signals.
    """

    def __init__(self, signals: Iterable[signal.Signals]) -> None:
        self._signals = tuple(signals)
        self._arrived: list[signal.Signals] = []
        self._interrupts = False
        self.fd, self._wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def install(self) -> None:
        """Install the signal handlers.

        Under `nohup`, SIGHUP stays ignored, also in the processes that this one starts.
        """
        for sig in self._signals:
            if sig == signal.SIGHUP and signal.getsignal(sig) == signal.SIG_IGN:
                continue
            signal.signal(sig, self._arrive)
        signal.set_wakeup_fd(self._wake, warn_on_full_buffer=False)

    @contextmanager
    def interrupting(self) -> Iterator[None]:
        """Raise Interrupted inside this block if a signal is pending or arrives."""
        self._interrupts = True
        try:
            if self._arrived:
                raise Interrupted(self._arrived[0])
            yield
        finally:
            self._interrupts = False

    def take(self) -> list[signal.Signals]:
        """Signals that arrived since the last call, oldest first."""
        with suppress(BlockingIOError):
            while os.read(self.fd, 4096):
                pass
        arrived = self._arrived
        self._arrived = []
        return arrived

    def post(self, sig: signal.Signals) -> None:
        """Queue a signal that this process has decided on itself."""
        self._arrived.append(sig)
        os.write(self._wake, b"\0")

    def _arrive(self, number: int, frame: FrameType | None) -> None:
        self._arrived.append(signal.Signals(number))
        if self._interrupts:
            raise Interrupted(number)
