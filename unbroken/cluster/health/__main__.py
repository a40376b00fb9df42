"""The health monitor's process, which `HealthSupervisor` starts and feeds with JSON updates.

It exits when the launcher closes its standard input, even if a driver or a file system hangs.
"""

from __future__ import annotations

import contextlib
import queue
import signal
import sys
import threading
import time

import msgspec

from unbroken.cluster.health.monitor import NodeMonitor
from unbroken.core.errors import describe
from unbroken.core.host.mounts import guard_folders
from unbroken.core.log import warn_once
from unbroken.core.ports import SystemClock, stop_signals
from unbroken.health.alerts.outbox import flush
from unbroken.health.options import Update

FINISH_TIMEOUT_S = 1.5


def _work(updates: queue.SimpleQueue[Update | None]) -> None:
    if (update := updates.get()) is None:
        return
    monitor = NodeMonitor(update.options, update.placement, SystemClock())
    while update is not None:
        try:
            monitor.tick(update.placement, update.failures)
        except Exception as error:  # noqa: BLE001 - the next round may succeed
            text = f"A health check failed, which does not affect the job: {describe(error)}"
            warn_once(monitor, text, about=type(error).__name__)
        update = Update(update.options, update.placement)
        with contextlib.suppress(queue.Empty):
            update = updates.get(timeout=monitor.tick_s)
    monitor.close()


def main() -> None:
    """Pass the launcher's updates to the monitoring thread."""
    guard_folders()
    # Signals to the whole job are meant for the workers, so ignore them. Unlike SIG_IGN, an empty
    # handler is not inherited by the tools that the monitor starts.
    for number in stop_signals():
        signal.signal(number, lambda *_: None)
    updates: queue.SimpleQueue[Update | None] = queue.SimpleQueue()
    worker = threading.Thread(target=_work, args=(updates,), daemon=True)
    worker.start()
    for line in sys.stdin.buffer:
        updates.put(msgspec.json.decode(line, type=Update))
    updates.put(None)
    deadline_s = time.monotonic() + FINISH_TIMEOUT_S
    worker.join(FINISH_TIMEOUT_S)
    flush(deadline_s - time.monotonic())


if __name__ == "__main__":
    main()
