"""Decide when a job restarts without a part of unbroken that seems to cause its error.

That is a *step down*, and `step_down.py` has an example. These are pure functions of the failure
history. They run an experiment: an error that ends when a part is left out was that part's, and one
that goes on is the script's.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.errors import Refused
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.step_down import StepDown

STEP_DOWN_AFTER = 2
"""Identical errors before a step down, since one may be transient. One refusal is enough."""

STOP_AFTER = 3
"""A job that cannot step down stops after this many identical errors."""


class Ruling(Struct, frozen=True):
    """What follows an error that is, or was thought to be, unbroken's.

    Attributes:
        decision: "go on" leaves the decision to the other rules of the restart policy.
        failure: The last failure, as the history must have it.
    """

    decision: Literal["go on", "stop"]
    failure: Failure
    reason: str = ""


def rule_on(history: Sequence[Failure], in_force: Sequence[StepDown]) -> Ruling:
    """Judge the last failure. `in_force` is what the failed start has left out."""
    last = history[-1]
    follows_step_down = len(history) > 1 and history[-2].steps_down is not None
    if follows_step_down and (ruling := _after_step_down(history[-2], last)):
        return ruling
    if last.suspect is None:
        return Ruling("go on", last)
    alike = [one for one in history if one.is_like(last)]
    if _is_cleared(alike):
        return Ruling("go on", replace(last, suspect=None, way_out=""))

    suspect, count = last.suspect, sum(one.suspect is not None for one in alike)
    can_step_down = suspect.may_step_down and suspect.part not in in_force
    # All ranks are refused, but the blamed one may not have got as far as that exit code.
    is_refused = last.kind == "refused" or any(code == Refused.exit_code for _, code in last.codes)
    if can_step_down and (count >= STEP_DOWN_AFTER or is_refused):
        return Ruling("go on", replace(last, steps_down=suspect.part), suspect.blame)
    if count < STOP_AFTER:
        return Ruling("go on", last, suspect.blame)
    return Ruling("stop", last, f"{suspect.blame}: {last.what}")


def in_force_after(failure: Failure, in_force: Sequence[StepDown]) -> tuple[StepDown, ...]:
    """Return what the starts after this failure leave out."""
    kept = tuple(part for part in in_force if part != failure.takes_back)
    return kept if failure.steps_down is None else (*kept, failure.steps_down)


def _after_step_down(before: Failure, last: Failure) -> Ruling | None:
    """Judge the first failure after a step down, if it shows that the step has not helped."""
    part = before.steps_down
    assert part is not None
    if last.suspect is None and last.is_like(before):
        failure = replace(last, takes_back=part, is_mistake=last.is_mistake or before.is_mistake)
        return Ruling("go on", failure, f"{part.subject} was not the cause, and is on again")
    return None


def _is_cleared(alike: Sequence[Failure]) -> bool:
    """Return True if the last of these failures has also occurred without its suspect.

    Either a step down of that part has not helped, or the suspicion was only a guess, and the same
    step has also failed without a suspect.
    """
    last = alike[-1]
    assert last.suspect is not None
    if any(one.takes_back == last.suspect.part for one in alike):
        return True
    return last.suspect.is_guess and any(
        one.suspect is None and (one.run, one.step) == (last.run, last.step) for one in alike
    )
