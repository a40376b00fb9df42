"""Roll back to a state from before an anomaly, such as a NaN or a loss spike.

Each driver decides when, by its own rules. All ranks call each function together. *Poison* means a
non-finite value in the state.
"""

from __future__ import annotations

from typing import NoReturn

from unbroken.core.errors import StepLost
from unbroken.core.journal import events
from unbroken.state.finite import first_poison
from unbroken.training.collectives.together import as_step_lost, together
from unbroken.training.session.causes import Rollback
from unbroken.training.session.session import Session
from unbroken.worker.attach.history import note_rollback

DISTRUSTED = "steering: a device has reported memory errors"
KEEP_MORE = "Raise keep= to retain older checkpoints"


def find_poison(session: Session, known: str = "") -> str:
    """Describe the non-finite state on the lowest rank that has any, or return "".

    Costs two small gathers, and a scan unless this rank's answer is `known`.
    """
    live = session.context.live
    counters = session.generation.counters
    # A state_dict of the user's may raise.
    own = together(session.exchange, lambda: known or first_poison(live.pieces(counters)))
    texts = session.exchange.share(own, str)
    for rank, text in enumerate(texts):
        if text:
            return text if all(texts) else f"{text} on rank {rank}"
    return ""


def roll_back(
    session: Session, seen: int, at_most: int, reason: str, *, scans: bool, discards: bool = False
) -> int:
    """Load the newest state up to step `at_most` in a new generation, and return its step.

    Args:
        seen: The step in which the anomaly has shown.
        scans: Go further back while the state is not finite. The agent does not scan a snapshot
            that stays in memory.
        discards: The later steps were wrong, so their repeats may differ.

    Raises:
        NoCheckpoint: No such state is left.
    """
    facts: events.Rollback = {"reason": reason, "at_most": str(at_most)}
    if discards:
        facts["discards"] = "true"
    if discards or at_most < seen - 1:  # otherwise only the last step may change
        note_rollback(session.generation.plan.generation, session.exchange.rank)
    session.journal.add_event(events.ROLLBACK.record(seen, facts))
    plan = session.recover(Rollback(max(at_most, session.generation.plan.first_step))).plan
    while scans and plan.is_trained and find_poison(session):
        plan = session.recover(Rollback(plan.step - 1)).plan
    return plan.step


def try_elsewhere(session: Session, step: int, reason: str, *, is_suspect: bool) -> NoReturn:
    """Fail as a bad sample would, so that the launcher finds out whether a device is to blame."""
    with as_step_lost(f"step {step} is tried again"):
        # This is a barrier, because the launcher may end this process as soon as a peer exits.
        session.exchange.share(None, None)
    if is_suspect:
        session.context.bad_steps.report_error_moment("computing")
        raise FloatingPointError(f"step {step}: {reason}")
    raise StepLost(f"step {step} is tried again: {reason}")
