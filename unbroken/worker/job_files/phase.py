"""Tell which phase a process is in. The file hooks choose their rules by the result.

The *set-up* is the script's code before a training, which each restart runs again.
"""

from __future__ import annotations

from typing import NamedTuple

from unbroken.patching.phase import ProcessPhase
from unbroken.worker.record.entries import is_training

STEPS = (ProcessPhase.TRAINING, ProcessPhase.REPEATED_STEPS)
"""The phases in which the program computes steps. A restart undoes the lost steps' changes."""

REPEATED_CODE = (ProcessPhase.REPEATED_SET_UP, ProcessPhase.STANDBY)
"""The phases in which the results of later code are on the disk already."""


class ProcessFacts(NamedTuple):
    """All that decides the phase of a process.

    Attributes:
        section: Where the program is: 0 before its first training, 1 in that training, 2 after it,
            3 in its second training, and so on.
        is_standby: The process is a hot standby that has not become a worker yet.
        is_catching_up: An earlier start has trained beyond this code. That stays true until the
            interrupted training goes on, so also while its state is being restored.
        has_lost_steps: The training has resumed, and has not yet repeated all steps that the
            failure has cost.
        has_stepped_without_run: In this section, a loop that no adapter follows has computed
            gradients.
    """

    section: int = 0
    is_standby: bool = False
    is_catching_up: bool = False
    has_lost_steps: bool = False
    has_stepped_without_run: bool = False


def phase_of(facts: ProcessFacts) -> ProcessPhase:
    """Return the phase of a process.

    If a script fails in its second training, all that the restart runs before that training goes on
    is `REPEATED_SET_UP`. If it fails before any training, the restart is in `FIRST_SET_UP` again,
    because no result exists that would need protection.
    """
    if facts.is_standby:
        return ProcessPhase.STANDBY
    if facts.is_catching_up:
        return ProcessPhase.REPEATED_SET_UP
    if is_training(facts.section):
        return ProcessPhase.REPEATED_STEPS if facts.has_lost_steps else ProcessPhase.TRAINING
    if facts.has_stepped_without_run:
        return ProcessPhase.UNPROTECTED
    return ProcessPhase.AFTER_TRAINING if facts.section else ProcessPhase.FIRST_SET_UP
