"""Say of each resume whether it is verified, not verified or inexact (invariant I34).

    verified       a step that was computed after the restore equals its first attempt
    not verified   no step could be compared, or some named state may matter only later
    inexact        a comparison has differed, or a known change alters the result

For example, generation 0 fails after step 12, and generation 1 resumes from step 10. The first
steps 11 and 12 are then *superseded*, and their repetitions *survive*. Equal losses verify the
resume. An `Attempt` is one generation, and its steps after `base` and up to `end` survive.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import zip_longest
from typing import Any, Literal, NamedTuple

from msgspec import Struct

from unbroken.checkpoint.certificate.history import NO_LOSS, Attempt, History
from unbroken.core.journal.inexact import Finding

Verdict = Literal["verified", "not verified", "inexact"]

MOVING_BUCKETS = (
    "DDP rebuilds its buckets after the first step, so that a resumed process on 3 or more ranks "
    "may add in another order; find_unused_parameters=True keeps them"
)


class Resume(Struct, frozen=True, kw_only=True):
    """One start of the run from a saved state.

    Attributes:
        generation, step: The start's number, and the step that it has restored.
        compared: A step after it equals an earlier computation that did not need this restore.
        reasons: What has differed or changed, if it is inexact. Otherwise the suspicions.
    """

    generation: int
    step: int
    verdict: Verdict
    compared: bool
    reasons: list[str]


class RepeatedStep(NamedTuple):
    """A step that the generation `first` has computed, and that was later computed again."""

    first: Attempt
    step: int
    loss: int
    surviving_loss: int

    @property
    def is_equal(self) -> bool:
        """True also if the first attempt has reported no loss, so that nothing can differ."""
        return self.loss in (self.surviving_loss, NO_LOSS)


def repeated_steps(history: History) -> Iterator[RepeatedStep]:
    """Yield the superseded steps whose loss must equal that of their repetition.

    A generation's steps are no longer comparable from the first one that:

    - was discarded as corrupt
    - only one side has skipped, after an anomaly that was detected late, so that the weights differ
    - was repeated from a quantised checkpoint
    """
    surviving, skipped = history.losses(), history.skipped()
    lossy = [attempt for one in history.chain() for attempt, _ in one.lossy]
    last_trusted_step = len(surviving)
    for attempt in reversed(history.attempts):
        last_trusted_step = (
            last_trusted_step
            if attempt.verified_step is None
            else min(last_trusted_step, attempt.verified_step)
        )
        for step, loss in () if attempt.is_halted else attempt.superseded():
            if step > last_trusted_step or (step in attempt.skipped) != (step in skipped):
                break
            if any(
                attempt.generation.number < later.generation.number and step > later.base
                for later in lossy
            ):
                break
            yield RepeatedStep(attempt, step, loss, surviving[step - 1])


def unreported_difference(history: History, repeated: Sequence[RepeatedStep]) -> int | None:
    """Return the first step with another loss than before, unless the journal explains that."""
    for attempt in filter(_counts, history.attempts):
        if attempt.has_rounded or any(finding.is_inexact for finding in attempt.findings):
            return None
    return min((one.step for one in repeated if not one.is_equal), default=None)


def judge_resumes(
    history: History, repeated: Sequence[RepeatedStep], options: Mapping[str, Any]
) -> list[Resume]:
    """Return the resumes that have led to a surviving step, and all inexact ones."""
    differing_step = unreported_difference(history, repeated)
    compared: set[int] = set()  # the ids of attempts
    resumes = []
    for part in history.chain():
        for attempt, following in zip_longest(part.own, part.own[1:]):
            if not _counts(attempt):
                continue
            findings = _findings(part, attempt, options)
            if differing_step is not None and attempt.base < differing_step <= attempt.end:
                reason = f"step {differing_step} was recomputed with a different loss"
                findings.append(Finding.differed(reason))
            # Two resumes from one snapshot lose the same state, so their agreement proves nothing.
            # The earlier one must have begun before it, restored nothing, or been compared itself.
            is_compared = any(
                first.base < attempt.base or not _has_restored(first) or id(first) in compared
                for first in _equal_attempts(part, attempt, repeated)
            )
            resume = _judge(attempt, findings, is_compared=is_compared)
            if resume.compared:
                compared.add(id(attempt))
            has_effect = attempt.end > attempt.base or (following and following.is_continued)
            if (_has_restored(attempt) and has_effect) or resume.verdict == "inexact":
                resumes.append(resume)
    return resumes


def _judge(attempt: Attempt, findings: Sequence[Finding], *, is_compared: bool) -> Resume:
    certain = [finding for finding in findings if finding.is_inexact]
    verdict: Verdict = "verified" if is_compared and not findings else "not verified"
    return Resume(
        generation=attempt.generation.number,
        step=attempt.base,
        verdict="inexact" if certain else verdict,
        compared=is_compared and not certain,
        reasons=list(dict.fromkeys(finding.reason for finding in certain or findings)),
    )


def _counts(attempt: Attempt) -> bool:
    """Return False for a start that was stopped, and of which no step survives."""
    return not attempt.is_halted or attempt.end > attempt.base


def _has_restored(attempt: Attempt) -> bool:
    """Return False for a new run, and for processes that have only got a new agent."""
    is_fresh = attempt.begin is None or attempt.begin.source == "fresh"
    return not is_fresh and not attempt.is_continued


def _findings(history: History, attempt: Attempt, options: Mapping[str, Any]) -> list[Finding]:
    changes = attempt.begin.differences if attempt.begin is not None else ()
    findings = [*map(Finding.of_text, changes), *attempt.findings]
    if any(lossy is attempt for lossy, _ in history.lossy):
        findings.append(Finding.changed("its checkpoint was quantised"))
    if options.get("buckets") == "moving" and attempt.generation.world_size > 2:
        findings.append(Finding.suspected(MOVING_BUCKETS))
    return findings


def _equal_attempts(
    history: History, attempt: Attempt, repeated: Sequence[RepeatedStep]
) -> list[Attempt]:
    """Return the earlier attempts that have had the same result in one of this attempt's steps."""
    found = [first for first in history.own if first.generation.number in attempt.equals]
    # Older releases did not journal their comparisons, so equal losses count too. A loss of 0 does
    # not, because a fully masked batch gives it with any weights.
    return found + [
        one.first
        for one in repeated
        if attempt.base < one.step <= attempt.end and one.is_equal and one.loss not in (0, NO_LOSS)
    ]
