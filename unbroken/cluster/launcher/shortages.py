"""Give the job our memory or disk space after it has failed for lack of them (I23).

Snapshots, peer copies and hot standbys take host memory beside the job's own. If the OOM killer has
ended a worker, a restart with all of them in place would end in the same way.
"""

from __future__ import annotations

import errno
import math
import os
import re

from unbroken.cluster.launcher.surroundings import Surroundings
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.ports import unix_time
from unbroken.core.protocol.messages import Retrying
from unbroken.core.restarts.failures import OUTAGES, Failure
from unbroken.diagnosis.error_rules import SHARED_MEMORY
from unbroken.health.low_memory import LACK_S, LowMemoryMark, has_run_out

GIVEN_BACK = (
    "the job has run out of host memory, so unbroken frees its own: snapshots are staged on disk, "
    "without peer copies or hot standbys. Checkpoints and restarts continue, and a lost node goes "
    "back to the newest checkpoint"
)


class Shortages:
    """Gives up memory or disk space of ours after the job has run out of it.

    All nodes act alike, because they have the same needs and would otherwise fail one after the
    other.
    """

    def __init__(self, pool: WorkerPool, around: Surroundings) -> None:
        self._pool = pool
        self._around = around
        self._lacked_s = -math.inf
        self._mark = LowMemoryMark()
        self._run = ""

    def look(self) -> None:
        """Call while the workers run. Leaves a mark in the run folder while memory is nearly full.

        If the OOM killer then ends the whole container, the next launch finds the mark here.
        """
        links = self._pool.links
        opened = links.state.runs.opened
        if not opened:
            return
        clock = self._around.clock
        run = opened[-1].directory
        if run != self._run:
            self._run = run
            self._mark.remove()
            if has_run_out(run, unix_time(clock)):
                self._lacked_s = clock.monotonic()
                links.launch.lacks_memory = True
                self._around.say(GIVEN_BACK)
        self._mark.update(run, clock.monotonic())

    def close(self) -> None:
        self._mark.remove()

    def give_back(self, failure: Failure | None) -> None:
        """Call before the workers start, with what has ended the last round."""
        if failure is None:
            return
        launch = self._pool.links.launch
        now_s = self._around.clock.monotonic()
        # A full /dev/shm does not count, because our slots are not there.
        is_out_of_memory = failure.kind == "host_memory" and not re.search(
            SHARED_MEMORY, failure.error
        )
        is_new = is_out_of_memory and not launch.lacks_memory
        if is_out_of_memory:
            self._lacked_s = now_s
            self._pool.clear_standbys()
        if failure.kind == "device_memory" and self._pool.setup.hot_standbys is not None:
            self._pool.setup.hot_standbys.free_devices()
        if is_new and failure.run:
            self._around.say(GIVEN_BACK)
        launch.lacks_memory = now_s - self._lacked_s < LACK_S
        is_over_quota = failure.kind == "storage" and os.strerror(errno.EDQUOT) in failure.summary
        self._around.monitor.send(
            Retrying(
                is_after_outage=failure.kind in OUTAGES,
                lacks_memory=is_new,
                is_over_quota=is_over_quota,
            )
        )
