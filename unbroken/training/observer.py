"""How the parts that only some jobs have take part in a session.

The session tells its observers what happens, and knows nothing else about them. There are two:

    LaunchObserver   keeps the job's own files in step with the snapshots (`launches`)
    TrialCourse      saves and ends a trial of `unbroken check` (`session/trial_course.py`)

For example, the script starts an asynchronous save in step 10. `LaunchObserver` notices that in
`reached`, and answers `holds_snapshots` with True until the file is complete.
"""

from __future__ import annotations

from unbroken.core.protocol.messages import Plan
from unbroken.training.collectives.exchange import Exchange


class Observer:
    """The events of a session, in their order. A subclass overrides those that concern it."""

    def restoring(self) -> None:
        """The stored state is about to be loaded."""

    def opened(self, directory: str, plan: Plan, rank: int) -> None:
        """This rank has its first state. A collective follows, and then `all_ranks_opened`."""

    def all_ranks_opened(self) -> None:
        """All ranks have left `opened`."""

    def wants_milestone(self, step: int, exchange: Exchange) -> bool:
        """Return True to keep this step as a checkpoint. All ranks must give the same answer."""
        return False

    def reached(self, step: int, *, early: bool) -> None:
        """A snapshot may follow. An `early` one precedes the step's evaluation or save."""

    def holds_snapshots(self) -> bool:
        """Return True while a restart must begin at an older snapshot."""
        return False

    def wants_checkpoint(self, weight_bytes: int) -> bool:
        """Return True to bring the next checkpoint of a model of this size forward."""
        return False

    def checkpointing(self) -> None:
        """The snapshot for a checkpoint is about to be taken."""

    def passed(self, step: int, directory: str, rank: int) -> None:
        """The step's snapshot, if any, has been taken."""

    def ends_training(self, step: int, *, is_last: bool) -> bool:
        """Return True to stop after this boundary. All ranks must give the same answer."""
        return False

    def delays_stop(self) -> bool:
        """Return True while a stop should wait. Any thread may ask."""
        return False

    def stopping(self) -> None:
        """A stop will wait no longer."""

    def finished(self, step: int) -> None:
        """The training has reached its end. `closed` follows."""

    def closed(self) -> None:
        """The session has closed, for any reason."""
