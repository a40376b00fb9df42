"""Decide whether to retry a failed step in place. Every rank must report, with `Refuse`, that it applied nothing. No I/O is done here."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from unbroken.core.limits import VERDICT_TIMEOUT_S
from unbroken.core.messages import Refuse, Verdict

MAX_REASON_CHARS = 300
"""Limit per rank, because the reasons of all ranks share one journal line."""

Attempt = tuple[int, int, int]
"""(generation, step, attempt)."""


class Decision(NamedTuple):
    """The verdict on `attempt` of `step`, the ranks that receive it, and each rank's reason for failing."""

    verdict: Verdict
    step: int
    attempt: int
    ranks: list[int]
    reasons: dict[str, str]


class RetryVotes:
    """The votes on one failed attempt. Methods return the decision once it is made, otherwise None."""

    def __init__(self) -> None:
        self._open: Attempt | None = None
        self._reasons: dict[int, str] = {}
        self._deadline_s = 0.0
        self._denied: tuple[Attempt, str] | None = None
        self._applied = (-1, -1)
        self._why_gone: dict[int, str] = {}

    @property
    def deadline_s(self) -> float | None:
        """When the vote times out, or None if no vote is open."""
        return self._deadline_s if self._open is not None else None

    def refuse(self, message: Refuse, members: Collection[int], world_size: int, now_s: float) -> Decision | None:
        """Record that a rank's attempt failed before it applied anything. `members` are the currently connected ranks."""
        attempt = (message.generation, message.step, message.attempt)
        denied = self._denied[1] if self._open is None and self._denied is not None and self._denied[0] == attempt else ""
        if self._open is None:
            self._open, self._reasons, self._deadline_s = attempt, {}, now_s + VERDICT_TIMEOUT_S
        self._reasons[message.rank] = message.reason
        if denied:
            return self._deny(denied)
        if self._open != attempt:
            return self._deny(f"ranks refused different attempts: {self._open[1:]} and {attempt[1:]}")
        absent = [rank for rank in range(world_size) if rank in self._why_gone or rank not in members]
        if absent:
            return self._deny(self._gone(min(absent, key=lambda rank: rank not in self._why_gone)))
        if self._applied >= attempt[:2]:
            return self._deny(f"step {message.step} was applied elsewhere")
        if len(self._reasons) < world_size:
            return None
        return self._decide(True, message.attempt + 1, f"all {world_size} ranks refused attempt {message.attempt} of step {message.step}")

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
        self._open, self._denied, self._applied = None, None, (-1, -1)
        self._why_gone.clear()

    def _gone(self, rank: int) -> str:
        why = self._why_gone.get(rank, "")
        return f"rank {rank} is gone" + (f": {why}" if why else "")

    def _deny(self, reason: str) -> Decision:
        assert self._open is not None
        self._denied = self._open, reason
        return self._decide(False, self._open[2], reason)

    def _decide(self, retry: bool, next_attempt: int, reason: str) -> Decision:
        assert self._open is not None
        (_, step, attempt), self._open = self._open, None
        verdict = Verdict(retry=retry, attempt=next_attempt, reason=reason)
        return Decision(
            verdict, step, attempt, sorted(self._reasons), {str(r): text[:MAX_REASON_CHARS] for r, text in self._reasons.items()}
        )
