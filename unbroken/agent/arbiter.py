"""Handle failed steps: collect the workers' retry votes, send them the verdict and journal it."""

from __future__ import annotations

from unbroken.agent.followers import Followers
from unbroken.agent.registry import SnapshotRegistry
from unbroken.agent.retry_votes import Decision, RetryVotes
from unbroken.agent.server import Server
from unbroken.core import messages as m
from unbroken.core.ports import Clock
from unbroken.core.records import EventRecord


class RetryArbiter:
    """Answers the workers. Whether a message is of the generation in progress is for the caller to check."""

    def __init__(self, server: Server, followers: Followers, registry: SnapshotRegistry, clock: Clock) -> None:
        self._server, self._registry, self._clock = server, registry, clock
        self._followers = followers
        self._refusals = RetryVotes()

    @property
    def is_open(self) -> bool:
        """True while a vote on a failed step is in progress."""
        return self._refusals.deadline_s is not None

    def refuse(self, message: m.Refuse) -> None:
        """Record that a worker's attempt failed before it applied anything."""
        members = {*self._server.ranks, *self._followers.ranks}
        self._pass_on(self._refusals.refuse(message, members, self._registry.world_size, self._clock.monotonic()))

    def applied(self, generation: int, step: int) -> None:
        """Record that a worker has applied a step."""
        self._pass_on(self._refusals.applied(generation, step))

    def left(self, rank: int, why: str) -> None:
        """Record that a worker has disconnected or is exiting with an error."""
        self._pass_on(self._refusals.left(rank, why))

    def expire(self) -> None:
        """Apply the vote's timeouts."""
        self._pass_on(self._refusals.expire(self._clock.monotonic()))

    def opened(self) -> None:
        """Reset for a new generation."""
        self._refusals.opened()

    def _pass_on(self, decision: Decision | None) -> None:
        if decision is None:
            return
        verdict = decision.verdict
        facts = {"attempt": decision.attempt, "retry": verdict.retry, "why": verdict.reason, "reasons": decision.reasons}
        self._registry.write_events([EventRecord(name="refused", step=decision.step, facts=facts)])
        for rank in decision.ranks:
            self._server.tell(verdict, rank)
            self._followers.tell(verdict, rank)
