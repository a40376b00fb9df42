"""Count the ranks' votes on retrying a failed step in place, for `arbiter.py`. This does no I/O.

The retry is allowed only if every rank reports, with `Refuse`, that it has applied nothing. It is
denied if a rank has applied the step, is gone, or does not vote in time.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import NamedTuple

from unbroken.core.limits import MAX_REASON_CHARS, VERDICT_TIMEOUT_S
from unbroken.core.protocol.messages import Refuse, Verdict
from unbroken.core.protocol.rank_ranges import name_ranks

MAX_REASONS = 64
"""Reasons in a decision, which is one journal line.

In a larger job, ranks with the same reason share an entry.
"""

MAX_DENIED = 16
"""Denied attempts that are remembered for ranks that vote late."""

Attempt = tuple[int, int, int]
"""(generation, step, attempt)."""


class Decision(NamedTuple):
    """The verdict on `attempt` of `step`, the ranks that receive it, and their reasons for failing,
    by rank or by ranges of ranks.
    """

    verdict: Verdict
    step: int
    attempt: int
    ranks: list[int]
    reasons: dict[str, str]


class RetryVotes:
    """The votes on one failed attempt.

    Methods return the decision once it is made, otherwise None.
    """

    def __init__(self) -> None:
        self._open: Attempt | None = None
        self._reasons: dict[int, str] = {}
        self._deadline_s = 0.0
        self._denied: dict[Attempt, str] = {}
        self._applied = (-1, -1)
        self._why_gone: dict[int, str] = {}

    @property
    def deadline_s(self) -> float | None:
        """When the vote times out, or None if no vote is open."""
        return self._deadline_s if self._open is not None else None

    def refuse(
        self, message: Refuse, members: Container[int], world_size: int, now_s: float
    ) -> Decision | None:
        """Record that a rank's attempt failed before it applied anything.

        `members` are the currently connected ranks.
        """
        attempt = (message.generation, message.step, message.attempt)
        is_first = self._open is None
        if is_first:
            self._open = attempt
            self._reasons = {}
            self._deadline_s = now_s + VERDICT_TIMEOUT_S
        assert self._open is not None
        self._reasons[message.rank] = message.reason[:MAX_REASON_CHARS]
        if is_first and attempt in self._denied:
            return self._deny(self._denied[attempt])
        if self._open != attempt:
            return self._deny(
                f"ranks refused different attempts: {self._open[1:]} and {attempt[1:]}"
            )
        # Only the first and the last vote check that all ranks are connected. `left` handles a rank
        # that disconnects in between.
        if is_first or len(self._reasons) >= world_size:
            absent = min(self._why_gone, default=None)
            if absent is None:
                absent = next((rank for rank in range(world_size) if rank not in members), None)
            if absent is not None:
                return self._deny(self._gone(absent))
        if self._applied >= attempt[:2]:
            return self._deny(f"step {message.step} was applied elsewhere")
        if len(self._reasons) < world_size:
            return None
        return self._decide(
            True,
            message.attempt + 1,
            f"all {world_size} ranks refused attempt {message.attempt} of step {message.step}",
        )

    def applied(self, generation: int, step: int) -> Decision | None:
        """Record that a rank has applied `step`."""
        self._applied = max(self._applied, (generation, step))
        if self._open is not None and (generation, step) >= self._open[:2]:
            return self._deny(f"step {step} was applied elsewhere")
        return None

    def left(self, rank: int, why: str = "") -> Decision | None:
        """Record that a rank has disconnected or is exiting with an error."""
        if why:
            self._why_gone[rank] = why
        return self._deny(self._gone(rank)) if self._open is not None else None

    def expire(self, now_s: float) -> Decision | None:
        """Deny the retry if the vote has timed out."""
        if self._open is None or now_s < self._deadline_s:
            return None
        return self._deny(f"not all ranks answered within {VERDICT_TIMEOUT_S:.0f} s")

    def opened(self) -> None:
        """Discard all votes, because a new generation begins."""
        self._open = None
        self._applied = (-1, -1)
        self._denied.clear()
        self._why_gone.clear()

    def _gone(self, rank: int) -> str:
        why = self._why_gone.get(rank, "")
        return f"rank {rank} is gone" + (f": {why}" if why else "")

    def _deny(self, reason: str) -> Decision:
        assert self._open is not None
        self._denied[self._open] = reason
        if len(self._denied) > MAX_DENIED:
            del self._denied[min(self._denied)]
        return self._decide(False, self._open[2], reason)

    def _decide(self, retry: bool, next_attempt: int, reason: str) -> Decision:
        assert self._open is not None
        (_, step, attempt), self._open = self._open, None
        verdict = Verdict(retry=retry, attempt=next_attempt, reason=reason)
        return Decision(verdict, step, attempt, sorted(self._reasons), _summarise(self._reasons))


def _summarise(reasons: Mapping[int, str]) -> dict[str, str]:
    """Return at most MAX_REASONS entries.

    The earliest are kept, because later failures are usually their effects.
    """
    if len(reasons) <= MAX_REASONS:
        return {str(rank): text for rank, text in reasons.items()}
    ranks_with: dict[str, list[int]] = {}
    for rank, text in reasons.items():
        is_listed = text in ranks_with or len(ranks_with) < MAX_REASONS - 1
        ranks_with.setdefault(text if is_listed else "other reasons", []).append(rank)
    return {name_ranks(ranks): text for text, ranks in ranks_with.items()}
