"""Keep this launch's entry in the run's launch log (`reporting/launch_log.py`).

A script that fails while it imports or loads its data has not opened a run, so no journal records
it. The entry lets `status` and `report` show such a launch, and how it has ended.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable

from msgspec.structs import replace

from unbroken.cluster.launcher.bulletin import STORAGE_ERRORS
from unbroken.cluster.outcome import Outcome
from unbroken.core.host.os import current_pid, hostname
from unbroken.core.options.settings import early_option
from unbroken.core.ports import Clock, unix_time
from unbroken.core.redaction import hide_secrets
from unbroken.core.restarts.failures import Failure
from unbroken.diagnosis.last_output import last_lines
from unbroken.reporting.launch_log import End, LaunchEntry, own_machine, store_launch
from unbroken.reporting.timeline import to_unix
from unbroken.store import paths
from unbroken.store.heads import holds_run, locate
from unbroken.store.logs.board import RENEW_S
from unbroken.store.logs.lease import read_lease

CLOSE_S = 3.0
MAX_CHARS = 2000


class LaunchLogger:
    """Renews the entry from a thread until the run is open, and then stores only its end.

    The storage may hang, so no call waits for it for more than CLOSE_S.

    Args:
        has_opened: Tells without I/O whether the script has opened a run.
    """

    def __init__(self, directory: str, has_opened: Callable[[], bool], clock: Clock) -> None:
        self._directory = directory
        self._has_opened = has_opened
        self._clock = clock
        self._entry = LaunchEntry(
            host=hostname(),
            pid=current_pid(),
            machine=own_machine(),
            lineage=str(early_option("run", "lineage") or paths.MAIN),
            launched_s=unix_time(clock),
            seen_s=unix_time(clock),
        )
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="launch log", daemon=True)
        self._thread.start()

    def ended(self, outcome: Outcome, output: str = "") -> None:
        """Store how the job has ended, and the end of its output.

        After a failure, that of the rank which has caused it counts. It may be on another node.
        """
        if not outcome.has_failed:
            is_stopped = outcome.end_signal is not None or outcome.is_over_budget
            self.close("stopped" if is_stopped else "finished", outcome.reason, output=output)
            return
        if outcome.failures:
            output = _output_of(outcome.failures[-1]) or output
        if outcome.gave_up is None:
            self.close("failed", outcome.reason, output=output)
        else:
            self.close("failed", outcome.gave_up.text, outcome.gave_up.remedy, output)

    def close(self, end: End = "", reason: str = "", remedy: str = "", output: str = "") -> None:
        """End the thread, and store `end` if one is given. Later calls do nothing."""
        if self._closing.is_set():
            return
        self._entry = replace(
            self._entry,
            end=end,
            reason=_storable(reason)[:MAX_CHARS],
            remedy=_storable(remedy)[:MAX_CHARS],
            output=last_lines(output),
        )
        self._closing.set()
        self._thread.join(CLOSE_S)

    def _run(self) -> None:
        is_recorded, is_due = True, True
        while is_recorded and is_due and not self._closing.is_set():
            with contextlib.suppress(*STORAGE_ERRORS):
                is_open = holds_run(self._directory) and (self._has_opened() or self._is_written())
                is_recorded, is_due = self._store(), not is_open
            self._closing.wait(RENEW_S)
        self._closing.wait()
        if is_recorded and self._entry.end:
            with contextlib.suppress(*STORAGE_ERRORS):
                self._store()

    def _is_written(self) -> bool:
        """Return True if other nodes have opened the run since this launch, as a spare's do."""
        lease = read_lease(*locate(self._directory))
        return bool(lease and lease.renewed and to_unix(lease.renewed) > self._entry.launched_s)

    def _store(self) -> bool:
        return store_launch(self._directory, replace(self._entry, seen_s=unix_time(self._clock)))


def _output_of(failure: Failure) -> str:
    """A rank prints no error that another rank or its launcher prints, such as a refusal."""
    last_line = failure.message.rstrip().rpartition("\n")[2]
    is_printed = last_line in failure.output
    return failure.output if is_printed else f"{failure.output}\n{failure.message}"


def _storable(text: str) -> str:
    return hide_secrets(text).encode(errors="replace").decode()
