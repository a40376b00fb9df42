"""Feed one sink from the journals in a background thread.

Training never waits for it, and its errors become warnings.

A *sink* receives a run's metrics. It is a file, or a *tracker* such as Weights & Biases or MLflow.
Each sink reports the last step that it holds, so after a crash it receives exactly the steps that
it lacks. A tracker cannot take steps back, and may refuse the id of a deleted run. In both cases it
gets a new run with all steps: a new *revision*.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
from dataclasses import replace

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Refused, SaveFailed, describe
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.log import logger
from unbroken.core.ports import failpoint
from unbroken.core.readable import progress
from unbroken.loggers.choose import JSON_LINES, TRACKERS, Target, is_deleted, make
from unbroken.loggers.rows import Rows
from unbroken.loggers.sink import IN_SINK, RunInfo, Sink
from unbroken.store import paths
from unbroken.store.logs.lease import holder
from unbroken.store.repository import naming
from unbroken.store.tiers.choose import absolute, tier_at

_BATCH_ROWS = 1000
"""Rows to read and write at a time, about 300 KiB.

A failing sink has received at most one partial batch.
"""

_MAX_REVISIONS = 4
"""Revisions to try at a time. An older copy of the run folder does not know the newest ones."""


def catch_up(sink: Sink, rows: Rows, held: int) -> int:
    """Write the committed steps after step `held`, and return the sink's newest step."""
    committed = rows.committed()
    held = max(held, rows.base)
    missing = rows.after(held, committed) if committed > held else iter(())
    progress.begin("Sending steps", max(0, committed - held))
    while batch := list(itertools.islice(missing, _BATCH_ROWS)):
        sink.write(batch)
        held = batch[-1].step
        progress.advance(len(batch))
        failpoint("log.written")
    return held


def _open(sink: Sink, target: Target, run: RunInfo) -> int:
    """Open a sink, in a new revision if a tracker's run cannot continue. Returns its last step."""
    if target.kind not in TRACKERS:
        return sink.open(run)
    tier = tier_at(run.directory)
    # Each revision after the first has a file in the run folder, whose name ends with its number.
    prefix = f"{paths.TRACKERS}/{text_digest(str(target), run.tracker_id)[:32]}."
    stored = [path for path in tier.list(paths.TRACKERS) if path.startswith(prefix)]
    newest = max((int(path.removeprefix(prefix)) for path in stored), default=0)
    reason = ""
    for revision in range(newest, newest + _MAX_REVISIONS):
        try:
            held = sink.open(replace(run, revision=revision))
        except Exception as error:
            if not is_deleted(error):
                raise
            reason = "was deleted"
        else:
            if held <= run.step:
                break
            reason = f"has steps up to {held}, but the job continues from step {run.step}"
        sink.close()
    else:
        raise Refused(f"each run that was tried in {target.kind} {reason}: choose another project")
    if revision > newest:
        tier.create(f"{prefix}{revision}", [reason.encode()])
        logger.info(f"metrics: the run in {target.kind} {reason}. A new one gets all steps.")
    return held


def complete(target: Target, directory: str, lineage: str = MAIN_LINEAGE) -> tuple[int, int]:
    """Update a sink for `unbroken logs`, and return the sink's last step before and after.

    Raises Refused while the run is active, except for file sinks, which have their own lock.
    """
    with naming(directory):
        rows = Rows(tier_at(directory), lineage)
    alive = holder(directory, lineage) if target.kind not in (JSON_LINES, "tensorboard") else None
    if alive is not None:
        raise Refused(
            f"{directory}: process {alive.pid} is still training this run, and writes to its "
            "sinks: wait until it has ended"
        )
    sink = make(target)
    run = RunInfo(rows.run_id, absolute(directory), rows.committed(), lineage)
    token = IN_SINK.set(True)
    try:
        held = _open(sink, target, run)
        now = catch_up(sink, rows, held)
    except BaseException:  # raised again: whatever it was, the sink must let go
        with contextlib.suppress(Exception):  # safe: the error before it is the one that matters
            sink.close()
        raise
    finally:
        IN_SINK.reset(token)
    sink.close()
    return held, now


class Feed:
    """Feeds one sink in a background thread.

    `training/session/metrics.py` has one for each sink. Call all methods from the training
    thread; only `join` blocks.

    `start` is the run and the step that it resumes from. `failure` explains why the sink lags, and
    is "" otherwise.
    """

    def __init__(self, target: Target, start: RunInfo) -> None:
        self.name = str(target)
        self.failure = ""
        self._target = target
        self._start = start
        self._sink: Sink | None = None
        self._rows: Rows | None = None
        self._held = 0
        self._has_opened = False
        self._turn = threading.Condition()
        self._is_wanted = self._is_ending = False
        self._thread: threading.Thread | None = None

    def wake(self) -> None:
        """Notify the thread of a commit."""
        with self._turn:
            self._is_wanted = True
            self._turn.notify()
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name=f"log {self.name}", daemon=True)
            self._thread.start()

    @property
    def is_awake(self) -> bool:
        """True once `wake` has been called."""
        return self._thread is not None

    def finish(self) -> None:
        """Ask the thread to catch up, flush and exit."""
        with self._turn:
            self._is_ending = True
        self.wake()

    def join(self, timeout_s: float) -> str:
        """Wait for `finish`, and describe what the sink still lacks, or return "".

        A later start completes it.
        """
        assert self._thread is not None, "finish first"
        self._thread.join(timeout_s)
        if self._thread.is_alive():
            return f"{self.name} was not done in time and holds steps up to {self._held}"
        return f"{self.name} holds steps up to {self._held}: {self.failure}" if self.failure else ""

    def _work(self) -> None:
        IN_SINK.set(True)
        while True:
            with self._turn:
                self._turn.wait_for(lambda: self._is_wanted or self._is_ending)
                self._is_wanted, ending = False, self._is_ending
            try:
                self._feed()
                if ending:
                    self._close()
                self.failure = ""
            except Exception as error:  # noqa: BLE001
                # A sink's error is reported and must not stop training.
                self.failure = describe(error)
                self._rows = None
                # Safe: the error before it is the one that matters.
                with contextlib.suppress(Exception):
                    self._close()
            if ending:
                return

    def _feed(self) -> None:
        if self._rows is None:
            rows = Rows(tier_at(self._start.directory), self._start.lineage)
            if rows.run_id != self._start.run_id:
                raise SaveFailed("the run folder has been replaced by another run's")
            self._rows = rows
        if self._sink is None:
            self._sink = make(self._target)
            newest = max(self._start.step, self._rows.committed())
            if self._target.kind in TRACKERS and not self._has_opened:
                newest = self._start.step  # later steps in it cannot be from this start
            run = replace(self._start, step=newest, has_lease=True)
            self._held = _open(self._sink, self._target, run)
            self._has_opened = True
        self._held = catch_up(self._sink, self._rows, self._held)

    def _close(self) -> None:
        sink = self._sink
        self._sink = None
        if sink is not None:
            sink.close()
