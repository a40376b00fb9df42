"""The launchers' notice board, from which `unbroken status` learns why a job is not training.

It is a file in the run folder (`store/logs/board.py`).
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.restarts.failures import CauseKind, Move
from unbroken.core.restarts.step_down import StepDown

_AWAITED: dict[CauseKind, str] = {
    "storage": "storage",
    "service": "a service",
    "node": "a node's driver",
    "device_memory": "the stopped workers to release their devices",
}


class Waiting(Struct, frozen=True, kw_only=True):
    """Why a job does not train, although it has not given up.

    Attributes:
        subject: What it waits for, such as "storage".
        error: The failure that has made it wait.
        lasted_s, limit_s: How long it has waited, and how long it will at most.
        remedy: What a person can do to end the wait.
    """

    subject: str
    error: str
    lasted_s: float
    limit_s: float
    remedy: str = ""

    def __str__(self) -> str:
        return (
            f"waiting for {self.subject}, for {self.lasted_s:.0f} s of at most {self.limit_s:.0f} "
            f"s: {self.error}"
        )


class Board(Struct, frozen=True, kw_only=True):
    """What a job waits for, and which devices, nodes and parts of unbroken it does without.

    Attributes:
        time_s: The Unix time of this state.
        excluded: The moves whose devices or nodes are out of the job.
        step_downs: The parts of unbroken that the job does without.
        missing: The nodes with ranks that are silent or have exited, by index.
        is_restarting: True from the end of a round until the next one's training loop.
        lacks_coordinator: The run's lease and journal are outdated. They are those of an earlier
            launch, or of a node 0 that has lost its ranks.
        stopped_by: The signal that has ended the launch. The journal has a stop only if workers
            were training then.
        unprotected: Why an attached job has no run.
    """

    time_s: float = 0.0
    waiting: Waiting | None = None
    excluded: tuple[Move, ...] = ()
    step_downs: tuple[StepDown, ...] = ()
    missing: dict[int, str] = {}
    is_restarting: bool = False
    lacks_coordinator: bool = False
    stopped_by: str = ""
    unprotected: str = ""

    @property
    def lasting(self) -> Board:
        """What stays true when its launcher has gone."""
        return replace(self, waiting=None, missing={}, is_restarting=False, lacks_coordinator=False)


def subject_of(kind: CauseKind) -> str:
    """Name what an outage with this kind of failure waits for."""
    return _AWAITED.get(kind, "the network")
