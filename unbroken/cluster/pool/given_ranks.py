"""Run an attached command that a platform has started several times, such as once for each rank.

The command starts alone and with its own environment, because it may yet start a launcher. If one
of its processes begins to meet the other copies' ranks instead, it waits there. The launchers
of all copies then form one job, which adopts the running commands as its workers. No code runs
twice for that.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import structs

from unbroken.cluster.attached.service import AttachedCommand
from unbroken.cluster.pool.command import CommandPool
from unbroken.cluster.pool.torchrun import Assignment
from unbroken.cluster.pool.workers import Setup
from unbroken.compat.torchrun import LaunchConfig
from unbroken.core.host.hosts import NODE_NAME_VARIABLE
from unbroken.core.ports import Clock, environment
from unbroken.core.scheduler.scheduler_job import launch_of_job
from unbroken.worker.given_rank import export_hook
from unbroken.worker.link import ATTEMPT_VARIABLE


class CopyPool(CommandPool):
    """Runs one copy of the command. After `await_job` returns True, the next `start` adopts it."""

    def __init__(
        self, setup: Setup, clock: Clock, say: Callable[[str], None], service: AttachedCommand
    ) -> None:
        super().__init__(setup, clock, say, service)
        self._is_in_job = False
        self._awaits_round = False
        export_hook()

    @property
    def can_stand_by(self) -> bool:
        """A standby would meet the other ranks at the port of the running ones."""
        return super().can_stand_by and not self._is_in_job

    def await_job(self) -> bool:
        is_due = self.is_started and self.links.ranked is not None and not self._is_in_job
        if not is_due or self.links.state.is_stopping:
            return False
        self._is_in_job = self._awaits_round = True
        self.is_started = False
        return True

    def join(self, config: LaunchConfig) -> None:
        super().join(config)
        self.links.launch.id = launch_of_job()  # or else the leader names it

    def start(self, assignment: Assignment) -> None:
        # The command is one worker, however many ranks it starts.
        assignment = structs.replace(assignment, ranks=assignment.ranks[:1])
        if self._is_in_job:
            self.links.launch.variables = _job_variables(assignment)
        super().start(assignment)
        self._awaits_round = self.links.launch.is_forming = False

    def close(self) -> None:
        """Also end a command whose job has not formed."""
        if self._awaits_round:
            self.kill()
            self.stop()
            self.end_strays()
        super().close()

    def _variables(self, assignment: Assignment, local: int) -> dict[str, str]:
        return super()._variables(assignment, local) | self.links.launch.variables


def _job_variables(assignment: Assignment) -> dict[str, str]:
    """Return what our own code needs to know of a round. The ranks and their port stay as given."""
    return assignment.env | {
        ATTEMPT_VARIABLE: str(assignment.round),
        NODE_NAME_VARIABLE: environment(NODE_NAME_VARIABLE),
        "GROUP_RANK": str(assignment.index),
        "GROUP_WORLD_SIZE": str(assignment.num_nodes),
        "MASTER_ADDR": assignment.store[0],
    }
