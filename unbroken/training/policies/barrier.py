"""The default policy: when a rank is lost, all ranks wait for its replacement and resume from the newest snapshot."""

from __future__ import annotations

from unbroken.core.order.deal import Report
from unbroken.training.policies.base import Policy
from unbroken.training.step.update import Finished


class Barrier(Policy):
    """Survivors are restarted, or with `--survivors stay` roll back in place."""

    def open(self) -> None:
        self._session.open()

    def step_failed(self, step: int, attempt: int, error: Exception) -> int | None:
        verdict = self._session.checkpointer.retry(step, attempt, error)
        return None if verdict.rejoin else verdict.attempt

    def regroup(self, report: Report, finished: Finished | None, *, admit: bool) -> None:
        self._session.rejoin()
