"""The request that `unbroken leave` passes to an unmodified script, and the script's answer.

That command has the trainer write a checkpoint in its own format, to go on without unbroken.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from unbroken.core.ports import environment

LEAVE = "UNBROKEN_LEAVE"


class LeaveRequest(Struct, frozen=True, kw_only=True):
    """Have the trainer of the run in `directory` write its own checkpoint, and train no step.

    Attributes:
        answer_file: Where the `OwnCheckpoint` goes. Its folder exists only on the host of `pid`.
        pid: The process of `unbroken leave`. It is the job's launcher, so SIGTERM stops the job.
    """

    directory: str
    answer_file: str
    pid: int


class OwnCheckpoint(Struct, frozen=True, kw_only=True):
    """A checkpoint that a trainer has written.

    Attributes:
        step: As the trainer counts.
        argument: The trainer's argument that takes `path`.
        notes: Why its continuation may differ from an uninterrupted run.
    """

    path: str
    step: int
    argument: str
    notes: list[str] = []


def leave_request() -> LeaveRequest | None:
    """Return this process's request, or None."""
    text = environment(LEAVE)
    return msgspec.json.decode(text, type=LeaveRequest) if text else None
