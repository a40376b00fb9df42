"""The reasons for which the ranks of a job recover.

All of them take the same path, `Session.recover`, whose stages branch on the cause's type. A job
that was killed and restarted recovers with `Start`. After a NaN at step 50, the same processes
recover with `Rollback(at_most=49)`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from msgspec import Struct

from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Generation, Handover, Owed


class Cause:
    """Why the ranks recover.

    With `keeps_state` they continue with their live state, and otherwise they load a stored one.
    """

    keeps_state = False


class Start(Cause):
    """This process has just started, for the first time or after a failure."""


class Rejoin(Cause):
    """This process has outlived another rank, and returns to the newest snapshot together with its
    replacement.
    """


@dataclass(frozen=True)
class Rollback(Cause):
    """The state is unusable. The same ranks return to step `at_most` or earlier."""

    at_most: int


class LostAgent(Cause):
    """The ranks have no agent to save to.

    They start one, or attach to theirs again after a regrouping.
    """

    keeps_state = True


class Identity(Struct, frozen=True, array_like=True):
    """What the survivors tell a replacement rank, so that it can open a generation: the run's id,
    the state root at the last start, and the description of the run's `start_from`.
    """

    run_id: str
    root: str
    origin: dict[str, Any]


class Met(NamedTuple):
    """What the members of a new group have agreed on."""

    identity: Identity
    owed: Owed
    has_joiners: bool


class Regroup(Cause, ABC):
    """Ranks have left or are joining, and the survivors train on (`--policy async` or `shadow`).

    `MembersChange` in `run_loop/policies/asynchronous.py` implements it.
    """

    keeps_state = True

    @property
    @abstractmethod
    def is_replacement(self) -> bool:
        """True if this rank has no state yet."""

    @property
    @abstractmethod
    def met(self) -> Met:
        """The result of `meet`."""

    @abstractmethod
    def connect(self) -> None:
        """Form the process group of the ranks that continue."""

    @abstractmethod
    def meet(self, own: tuple[Owed, Identity] | None) -> None:
        """Tell the group what this rank has. A replacement has nothing."""

    @abstractmethod
    def level_state(
        self, context: RunContext, generation: Generation, own: Callable[[], Handover]
    ) -> Generation:
        """Bring the ranks that are behind, and the replacements, to the newest live state."""
