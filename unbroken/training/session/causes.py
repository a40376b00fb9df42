"""The reasons for `Session.recover`."""

from __future__ import annotations

from dataclasses import dataclass

from unbroken.core.order.deal import NO_STATE, Report
from unbroken.training.session.membership import Membership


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


@dataclass(frozen=True)
class Regroup(Cause):
    """Ranks have left or are joining, under a policy that continues.

    See `Policy.regroup` for `report` and `admit`.
    """

    keeps_state = True

    membership: Membership
    report: Report
    admit: bool = False

    @property
    def is_replacement(self) -> bool:
        """True if this rank has no state yet."""
        return self.report.step == NO_STATE
