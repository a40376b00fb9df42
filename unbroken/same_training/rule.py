"""The one rule for a launch whose command or settings differ from those of its run (I29).

| The run                         | The launch                                            |
|---------------------------------|-------------------------------------------------------|
| has saved no step               | begins anew                                           |
| is unfinished                   | resumes with a warning, unless it is another job      |
| is finished, and gets more steps| also resumes, unless a hyperparameter differs         |
| is finished                     | is refused, because it would save the old weights     |

`relaunch.py` collects the facts, and acts.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence

from msgspec import Struct


class Progress(enum.Enum):
    """How far the run is."""

    UNTRAINED = "it has no step"
    UNFINISHED = "it has steps left"
    EXTENDED = "it has finished, and this launch may ask for more steps"
    FINISHED = "this launch has nothing to train"


class Kind(enum.IntEnum):
    """How surely a difference makes the launch another experiment."""

    DOUBTFUL = 0
    """An unchanged script may cause it, or an earlier launch has trained with it."""
    COMMAND = 1
    """An argument, a file or a variable, or a setting that may follow from the number of steps."""
    HYPERPARAMETER = 2
    JOB = 3
    """The initial weights or the data."""


class Difference(Struct, frozen=True):
    """`effect` says what becomes of it if the run goes on, such as "ignored"."""

    kind: Kind
    text: str
    effect: str = "changed"


class Action(enum.Enum):
    RESUME = "nothing differs"
    WARN = "resume, and name the differences"
    BEGIN_ANEW = "train a new run"
    REFUSE = "stop with exit code 4"


_REFUSED_FROM = {
    Progress.UNFINISHED: Kind.JOB,
    Progress.EXTENDED: Kind.HYPERPARAMETER,
    Progress.FINISHED: Kind.COMMAND,
}


def decide(
    progress: Progress, differences: Sequence[Difference], *, must_go_on: bool, may_refuse: bool
) -> Action:
    """Return what a launch does. The function is pure.

    Args:
        must_go_on: No person has started the launch, or they have set `if_changed` to "continue".
        may_refuse: False for `follow` and `Run`, whose scripts may change anything on purpose while
            they have steps to train.
    """
    if not differences:
        return Action.RESUME
    if must_go_on:
        return Action.WARN
    if progress is Progress.UNTRAINED:
        return Action.BEGIN_ANEW
    is_other = max(one.kind for one in differences) >= _REFUSED_FROM[progress]
    if is_other and (may_refuse or progress is Progress.FINISHED):
        return Action.REFUSE
    return Action.WARN
