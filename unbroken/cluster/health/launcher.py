"""Connect a launcher to its health monitor and to drain requests."""

from __future__ import annotations

import os
from itertools import accumulate
from typing import TYPE_CHECKING

from unbroken.cluster.health.drainer import Standing
from unbroken.cluster.health.supervisor import HealthSupervisor
from unbroken.cluster.launcher.loop import Launcher
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.core.codec.digest import text_digest
from unbroken.core.host.hosts import node_name
from unbroken.core.host.os import hostname
from unbroken.core.ports import SystemNonces
from unbroken.health.options import HealthOptions, Placement

if TYPE_CHECKING:
    from torch.distributed.launcher.api import LaunchConfig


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
