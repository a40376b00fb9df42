"""Run the health monitor's process beside a launcher, and send it the node's position in the job
and the job's failures. A second thread passes drain requests on to the launcher.

The launcher's main thread only starts and closes this.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
from collections.abc import Callable, Sequence
from itertools import accumulate

import msgspec
from msgspec.structs import replace

from unbroken.cluster.health.drainer import Drainer, Standing
from unbroken.cluster.launcher.loop import Launcher
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.sidecar import start_sidecar, supervise
from unbroken.compat.torchrun import LaunchConfig
from unbroken.core.codec.digest import text_digest
from unbroken.core.host.hosts import node_name
from unbroken.core.host.os import hostname
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.core.restarts.failures import Failure
from unbroken.health.options import HealthOptions, Placement, Update

START_DELAY_S = 10.0
"""The monitor does not compete with the workers' start, and a shorter launch never pays for it."""
POLL_S = 2.0
MAX_FAILURES_SENT = 8
EXIT_TIMEOUT_S = 2.0


class HealthSupervisor:
    """Starts the monitor from a daemon thread, and restarts it if it dies.

    A second thread runs the `Drainer`.

    Args:
        options: The monitor's settings.
        placement: Returns this node's position in the job, or None while it has none.
        failures: Returns the job's failures, oldest first.
        publish: Passes the node's drain request and risk on to the leader.
    """

    def __init__(
        self,
        options: HealthOptions,
        placement: Callable[[], Placement | None],
        failures: Callable[[], Sequence[Failure]],
        publish: Callable[[Standing], None],
    ) -> None:
        self._options = options
        self._placement = placement
        self._failures = failures
        self._sent_failures: set[float] = set()
        self._process: subprocess.Popen[bytes] | None = None
        self._closing = threading.Event()
        delay_s = min(START_DELAY_S, options.interval_s)
        monitoring = (
            "health monitor",
            self._run_monitor,
            self._closing,
            delay_s,
            "this node is no longer monitored",
        )
        self._thread = threading.Thread(
            target=supervise, args=monitoring, name="health supervisor", daemon=True
        )
        self._thread.start()
        drainer = Drainer(options, publish, SystemClock())
        self._drainer = threading.Thread(
            target=drainer.run,
            args=(placement, self._closing, delay_s),
            name="drainer",
            daemon=True,
        )
        self._drainer.start()

    def close(self) -> None:
        """Give the monitor a moment to record the last failure, then kill it."""
        self._closing.set()
        self._thread.join(EXIT_TIMEOUT_S)
        self._drainer.join(EXIT_TIMEOUT_S / 4)
        if self._process is not None:
            self._process.kill()

    def _run_monitor(self) -> int:
        self._process = process = start_sidecar("unbroken.cluster.health", stdin=subprocess.PIPE)
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError), process.stdin as pipe:
            sent, is_last = None, False
            while process.poll() is None and not is_last:
                is_last = self._closing.is_set()
                placement = self._placement()
                if placement is not None and (
                    (failures := self._new_failures()) or placement != sent
                ):
                    pipe.write(
                        msgspec.json.encode(Update(self._options, placement, failures)) + b"\n"
                    )
                    pipe.flush()
                    sent = placement
                self._closing.wait(min(POLL_S, self._options.interval_s))
        return process.wait()

    def _new_failures(self) -> tuple[Failure, ...]:
        recent = self._failures()[-MAX_FAILURES_SENT:]
        new = tuple(
            replace(failure, message="")
            for failure in recent
            if failure.at_s not in self._sent_failures
        )
        self._sent_failures = {failure.at_s for failure in recent}
        return new


def supervise_health(
    options: HealthOptions, config: LaunchConfig, launcher: Launcher, links: WorkerLinks
) -> HealthSupervisor:
    """Start the background threads. The caller closes the result."""

    def publish(standing: Standing) -> None:
        launcher.meeting.publish(**standing._asdict())

    return HealthSupervisor(
        options,
        _Locator(options, config, launcher.meeting, links),
        lambda: launcher.history,
        publish,
    )


class _Locator:
    """Returns this node's position in the job, or None before the rendezvous.

    The node's name never changes, whatever its index.
    """

    def __init__(
        self, options: HealthOptions, config: LaunchConfig, meeting: Meeting, links: WorkerLinks
    ) -> None:
        self._options = options
        self._meeting = meeting
        self._links = links
        self._job = text_digest(
            config.run_id, config.rdzv_endpoint, hostname() if config.max_nodes == 1 else ""
        )[:16]
        self._id = SystemNonces().nonce()
        self._max_nodes = config.max_nodes

    def __call__(self) -> Placement | None:
        meeting, run = self._meeting, self._links.run
        job, rules = meeting.peek(), meeting.endpoint.rules
        if job is None or not job.members:
            return None
        index = job.index_of(meeting.node.id)
        size = len(job.members)
        master = job.store[0]
        ranks = [] if index is None else list(job.ranks_of(index))
        folder = run[0] if run else job.run
        min_nodes = rules.min_nodes if rules.has_spares else None
        return Placement(
            job=self._job,
            node=node_name(
                self._options.node,
                master,
                os.getpid() if min_nodes else index or 0,
                self._max_nodes,
            ),
            launcher=self._id,
            index=-1 if index is None else index,
            num_nodes=size,
            min_nodes=min_nodes,
            ranks=tuple(ranks),
            first_ranks=tuple(accumulate((one.workers for one in job.members[:-1]), initial=0)),
            master=master,
            scratch=os.path.dirname(self._links.path),
            link=self._links.path,
            folder=folder,
            run=run if run and ranks and run[2] == ranks[0] else None,
        )
