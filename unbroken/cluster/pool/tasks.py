"""Workers that take the place of a node's Slurm tasks, under `srun unbroken run --attach` with one
task per GPU.
"""

from __future__ import annotations

from unbroken.cluster.pool.torchrun import Assignment
from unbroken.cluster.pool.workers import WorkerPool


class TaskPool(WorkerPool):
    """Gives each worker the variables of its task.

    An unchanged script may read its rank there, as Lightning's `SLURMEnvironment` does.
    """

    def _variables(self, assignment: Assignment, local: int) -> dict[str, str]:
        task = {
            "PROCID": assignment.ranks[local],
            "LOCALID": local,
            "NODEID": assignment.index,
            "NTASKS": assignment.world_size,
        }
        return super()._variables(assignment, local) | {
            f"SLURM_{name}": str(value) for name, value in task.items()
        }
