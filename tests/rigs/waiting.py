"""How tests order events without sleeping: wait for a condition, wait for a process's exit, or hold
a process at a failpoint.
"""

import contextlib
import os
import select
import signal
import time
from pathlib import Path

from unbroken.core.host.os import pidfd

TIMEOUT_S = 60.0
"""Only a failing test waits this long, so it is generous enough for a saturated machine."""

HOLD_S = 5 * TIMEOUT_S
"""A test may start a whole node while it holds a process at a `Gate`."""


def wait_until(condition, what, timeout_s=TIMEOUT_S, *, every_s=0.005):
    """Return the first true value of `condition`, or fail with `what` did not happen."""
    began = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - began
        assert waited_s < timeout_s, f"not within {timeout_s:g} s: {what}"
        # A long wait must leave the CPU to the job. time.sleep is refused in the in-process tier.
        select.select([], [], [], max(every_s, min(0.05, waited_s / 50)))
    return value


def wait_for_exit(*pids, timeout_s=TIMEOUT_S):
    """Wait until these processes have exited, and so have closed their sockets and released their
    locks.

    The state in /proc is not enough: it shows a zombie as soon as the main thread has ended, while
    other threads still hold the files.
    """
    deadline = time.monotonic() + timeout_s
    for pid in pids:
        try:
            descriptor = pidfd(pid)  # conda's Python lacks os.pidfd_open
        except ProcessLookupError:
            continue
        try:
            exits = select.poll()
            exits.register(descriptor, select.POLLIN)
            assert exits.poll(max(deadline - time.monotonic(), 0) * 1000), (
                f"process {pid} has not exited within {timeout_s:g} s"
            )
        finally:
            os.close(descriptor)


def kill(pid, number=signal.SIGKILL):
    """Send a signal that ends a process, and wait for its exit."""
    assert pid != os.getpid(), (
        "an in-process test kills its agent, which is a thread: avoid that, or mark the test `long`"
    )
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)
    wait_for_exit(pid)


class Gate:
    """Holds another process at a failpoint until the test releases it. The gate then stays open."""

    def __init__(self, folder):
        self._folder = Path(folder)

    def arming(self, failpoint):
        """Return the source code that puts this gate at a failpoint of the process that runs it."""
        imports = "from tests.rigs.waiting import Gate; from unbroken.core.ports import arm"
        return f"{imports}; arm({failpoint!r}, Gate({str(self._folder)!r}).hold)"

    def holding(self):
        """Return the source code that holds the process that runs it at this gate."""
        return f"from tests.rigs.waiting import Gate; Gate({str(self._folder)!r}).hold()"

    def hold(self):
        if (self._folder / "gate.sigterm").exists():
            self._hold_until_sigterm()
            return
        (self._folder / "gate.reached").touch()
        wait_until((self._folder / "gate.released").exists, "the test releases the gate", HOLD_S)

    def open_on_sigterm(self):
        """Let the held process go on when SIGTERM has reached it, in place of `release`.

        A launcher announces a signal before it passes it on, so its output does not show that.
        Call this before the process's main thread reaches the gate.
        """
        (self._folder / "gate.sigterm").touch()

    def _hold_until_sigterm(self):
        with open(self._folder / "gate.sigterm", "wb") as signals:
            os.set_blocking(signals.fileno(), False)
            previous = signal.set_wakeup_fd(signals.fileno())  # the handlers stay as they are
            (self._folder / "gate.reached").touch()
            wait_until(lambda: signal.SIGTERM in Path(signals.name).read_bytes(), "SIGTERM", HOLD_S)
            signal.set_wakeup_fd(previous)

    def is_reached(self):
        return (self._folder / "gate.reached").exists()

    def wait_until_reached(self):
        wait_until(self.is_reached, "the process reaches the gate")

    def release(self):
        (self._folder / "gate.released").touch()

    def close(self):
        """Hold the next process too."""
        (self._folder / "gate.released").unlink()
        (self._folder / "gate.reached").unlink()


def wait_for_output(text: str, descriptor: int) -> None:
    """Wait until another process has written to a descriptor that `capfd` captures.

    `readouterr` would lose what arrives between its read and its truncation.
    """
    wait_until(lambda: text in Path(f"/proc/self/fd/{descriptor}").read_text(), repr(text))
