"""The default policy: when a rank is lost, all ranks wait for its replacement and resume from the
newest snapshot.
"""

from __future__ import annotations

from unbroken.core.errors import StepLost
from unbroken.core.limits import MAX_ATTEMPTS, REPLACE_WAIT_S
from unbroken.core.order.deal import Report
from unbroken.core.protocol.messages import Refuse, Verdict
from unbroken.training.connections import Connections
from unbroken.training.run_loop.policies.base import Policy
from unbroken.training.run_loop.step.update import Finished


class Barrier(Policy):
    """Survivors are restarted, or with `--survivors stay` roll back in place."""

    def open(self) -> None:
        self._session.open()

    def step_failed(self, step: int, attempt: int, error: Exception) -> int | None:
        session = self._session
        verdict = ask_to_retry(
            session.context.connections,
            session.checkpointer.generation,
            step,
            attempt,
            error,
            can_stay=session.context.can_stay(),
        )
        return None if verdict.rejoin else verdict.attempt

    def regroup(self, report: Report, finished: Finished | None, *, admit: bool) -> None:
        self._session.rejoin()


def ask_to_retry(
    connections: Connections,
    generation: int,
    step: int,
    attempt: int,
    why: Exception,
    *,
    can_stay: bool = False,
) -> Verdict:
    """Report a failed step, and return the verdict on it.

    The agent may let the same ranks retry the step. If a rank is lost, a process that `can_stay`
    (`--survivors stay`) waits for the launcher's notice, and rejoins with the replacement. Raises
    StepLost if this process cannot continue.
    """
    if attempt + 1 >= MAX_ATTEMPTS:
        raise StepLost(f"step {step} was refused {attempt + 1} times in place: {why}") from why
    link, launcher = connections.link, connections.launcher
    refuse = Refuse(
        generation=generation,
        step=step,
        attempt=attempt,
        rank=connections.exchange.rank,
        reason=str(why)[:1000],
    )
    if not can_stay:
        launcher.report("leaves")
        return link.retry(refuse, why)
    launcher.report("stalled")
    try:
        verdict = link.retry(refuse, why, lambda: launcher.notice is not None)
    except StepLost as error:
        if (notice := launcher.wait(REPLACE_WAIT_S)) is None:
            raise
        return Verdict(retry=False, attempt=0, reason=str(error), rejoin=notice.attempt)
    launcher.report("stays")
    return verdict
