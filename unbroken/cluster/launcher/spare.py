"""What a launcher does while it has no ranks: it prepares to replace a node, or frees the memory of
the ranks that it had.

A spare cannot know which node it will replace, so the hot standbys that start here wait when the
script reads its rank. `standbys.py` starts groups of standbys, which do know their ranks.
"""

from __future__ import annotations

from unbroken.agent.channel import AGENT_MODULE, agent_environment
from unbroken.agent.warm import NewRanks, cancel_warm, start_warm, tell_warm
from unbroken.cluster.launcher.progress import ProgressMonitor
from unbroken.cluster.launcher.shared_imports import SharedImports
from unbroken.cluster.leader.job_state import JobState, NodeState
from unbroken.cluster.pool.hot_standby import PER_ATTEMPT, PER_NODE
from unbroken.cluster.pool.torchrun import Assignment
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.ports import Clock


class Spare:
    """Keeps a node without ranks ready to replace a lost one.

    Call `wait` periodically while the job runs without this node, and `started` once the node has
    workers.

    Attributes:
        has_released: The agent of the node's former ranks has been told to exit. A connection to it
            would keep it alive.
        imports: What the workers of other nodes import. None without a fork server.
    """

    def __init__(self, pool: WorkerPool, monitor: ProgressMonitor, clock: Clock) -> None:
        self.has_released = False
        self.imports = (
            None if pool.setup.server is None else SharedImports(pool.setup.server, clock)
        )
        self._pool = pool
        self._monitor = monitor

    def wait(self, node: NodeState, job: JobState, *, is_wanted: bool) -> None:
        """Free the memory of this node's former ranks, and start an agent and standbys in advance.

        A node that is drained or excluded is not wanted, and starts no agent or hot standby.
        """
        server = self._pool.setup.server
        standbys = self._pool.setup.hot_standbys
        if node.round >= 0 and not self.has_released:
            self.has_released = True
            self._monitor.release()
            self._pool.clear_standbys()
        if job.run and is_wanted:
            start_warm(AGENT_MODULE, agent_environment())
        if server is None or standbys is None:
            return
        size = job.world_size
        likely = Assignment(
            index=0,
            num_nodes=len(job.members),
            ranks=range(node.workers),
            world_size=size,
            role_rank=0,
            role_size=size,
        )
        if is_wanted and self.imports is not None and self.imports.take(node, job):
            self._pool.prepare_first_start(likely)
        server.stand_by(node.workers, [])
        has_groups = standbys.fits_job and (job.keeps_groups or not node.stays)
        if has_groups or job.standby_groups:
            return
        # A script that opens no run would train instead of waiting.
        if job.run and is_wanted and standbys.is_short():
            standbys.fill(self._pool.environments(likely), PER_ATTEMPT + PER_NODE)

    def fetch_early(self, job: JobState, ranks: range, *, is_new: bool) -> None:
        """Have the agent download the state of `ranks` while their workers run the script's set-up.

        Call before the workers start. Only a node that `is_new` in the job downloads it.
        """
        if self._pool.links.launch.lacks_memory:  # an earlier round's fetch may hold some
            cancel_warm()
        # Survivors that stay may be training, and then send their live state.
        elif is_new and job.run and not job.lost:
            start_warm(AGENT_MODULE, agent_environment())
            tell_warm(NewRanks(job.run, job.leader.job, tuple(ranks), job.world_size))

    def started(self) -> None:
        """Note that the node has ranks again."""
        self.has_released = False
