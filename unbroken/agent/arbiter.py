"""Decide in the coordinator whether the workers retry a failed step without a restart.

For example, a collective of `Run` fails at step 40. Each rank that has not applied the update votes
with a `Refuse` message. `retry_votes.py` counts the votes. This module sends the verdict to the
voters, and journals it.
"""

from __future__ import annotations

from unbroken.agent.followers import Followers
from unbroken.agent.registry import SnapshotRegistry
from unbroken.agent.retry_votes import Decision, RetryVotes
from unbroken.agent.server import Server
from unbroken.core.journal.events import REFUSED, Refusal
from unbroken.core.ports import Clock
from unbroken.core.protocol import messages as m

MAX_EVENTS_PER_ATTEMPT = 16
"""Limit on the decisions that are journalled for one attempt at a step.

Each rank that votes after the retry was denied gets a decision of its own.
"""


class _Members:
    """The connected workers of all nodes."""

    def __init__(self, server: Server, followers: Followers) -> None:
        self._server = server
        self._remote = followers.ranks

    def __contains__(self, rank: object) -> bool:
        return rank in self._remote or rank in self._server.ranks


class RetryArbiter:
    """Decides whether the workers retry a failed step in place, and tells them.

    The caller must check that each message belongs to the current generation.
    """

    def __init__(
        self, server: Server, followers: Followers, registry: SnapshotRegistry, clock: Clock
    ) -> None:
        self._server = server
        self._registry = registry
        self._clock = clock
        self._followers = followers
        self._members = _Members(server, followers)
        self._refusals = RetryVotes()
        self._unsent: dict[m.Verdict, list[int]] = {}
        self._attempt = (-1, -1)
        self._num_events = 0

    @property
    def is_open(self) -> bool:
        """True while a vote on a failed step is in progress, or its verdict is not sent yet."""
        return self._refusals.deadline_s is not None or bool(self._unsent)

    def refuse(self, message: m.Refuse) -> None:
        """Record that a worker's attempt failed before it applied anything."""
        self._pass_on(
            self._refusals.refuse(
                message, self._members, self._registry.world_size, self._clock.monotonic()
            )
        )

    def applied(self, generation: int, step: int) -> None:
        """Record that a worker has applied a step."""
        self._pass_on(self._refusals.applied(generation, step))

    def left(self, rank: int, why: str) -> None:
        """Record that a worker has disconnected or is exiting with an error."""
        self._pass_on(self._refusals.left(rank, why))

    def turn(self) -> None:
        """Apply the vote's timeouts, and send the verdicts: one message to each node."""
        self._pass_on(self._refusals.expire(self._clock.monotonic()))
        unsent = self._unsent
        self._unsent = {}
        for verdict, ranks in unsent.items():
            self._followers.tell(verdict, ranks)
            for rank in set(self._server.ranks).intersection(ranks):
                self._server.tell(verdict, rank)

    def opened(self) -> None:
        """Reset for a new generation."""
        self._refusals.opened()
        self._num_events = 0

    def _pass_on(self, decision: Decision | None) -> None:
        if decision is None:
            return
        verdict = decision.verdict
        self._unsent.setdefault(verdict, []).extend(decision.ranks)
        if self._attempt != (decision.step, decision.attempt):
            self._attempt = (decision.step, decision.attempt)
            self._num_events = 0
        self._num_events += 1
        if self._num_events > MAX_EVENTS_PER_ATTEMPT:
            return
        facts: Refusal = {
            "attempt": decision.attempt,
            "retry": verdict.retry,
            "why": verdict.reason,
            "reasons": decision.reasons,
        }
        self._registry.write_events([REFUSED.record(decision.step, facts)])
