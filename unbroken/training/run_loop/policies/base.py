"""The interface of a recovery policy, which decides how a `Run` continues after a failed step.

When a step's reduction fails, the `Stepper` calls `step_failed`. The policy either has the same
ranks try the step again, or answers None, and `Run` then calls `regroup`. A *deal* says which rank
computes which units (micro-batches) of a step.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple

from unbroken.core.order.deal import Deal, Report
from unbroken.training.run_loop.step.update import Finished
from unbroken.training.session.session import Session


class FirstAttempt(NamedTuple):
    """What is special about the first step of a new process group.

    `deal` says who computes which units, or is None for the usual deal. `finished` has the results
    that this rank keeps from the failed attempt.
    """

    deal: Deal | None = None
    finished: Finished | None = None


class Policy(ABC):
    """One rank's side of a recovery policy. All ranks make the same calls."""

    def __init__(self, session: Session) -> None:
        self.options = session.context.settings.policy
        self._session = session

    @property
    def lacks_ranks(self) -> bool:
        """True while training continues without some ranks."""
        return False

    def has_replacements(self) -> bool:
        """Return True if replacements are ready to join.

        The answer reaches all ranks with the step's flags, so only one rank needs to know it.
        """
        return False

    def deal(self, step: int, regular: Deal) -> Deal:
        """Return the assignment of a step.

        `regular` divides the units evenly among the current ranks.
        """
        return regular

    def applied(self, step: int, deal: Deal) -> None:  # noqa: B027
        """Take note of a step that has been applied."""

    @abstractmethod
    def open(self) -> FirstAttempt | None:
        """Open the session.

        Returns the first step's assignment if this process has joined ranks that are training.
        """

    @abstractmethod
    def step_failed(self, step: int, attempt: int, error: Exception) -> int | None:
        """Return the attempt in which the same ranks retry a failed step, or None if they must
        `regroup`. May raise StepLost.
        """

    @abstractmethod
    def regroup(
        self, report: Report, finished: Finished | None, *, admit: bool
    ) -> FirstAttempt | None:
        """Continue in a new process group. Call between two steps.

        Args:
            report: What this rank has applied and computed.
            finished: The gradients of `report.finished`.
            admit: Wait for the replacements that are starting.

        Returns:
            The next step's assignment if the ranks have kept their state, or None if they have
            resumed from a snapshot.

        Raises:
            StepLost: This process must be restarted.
        """
