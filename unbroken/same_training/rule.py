"""The one rule for a launch whose command or settings differ from those of its run (I29).

| The run                         | The launch                                            |
|---------------------------------|-------------------------------------------------------|
| has saved no step               | begins anew                                           |
| is unfinished                   | resumes with a warning, unless it is another job, or  |
|                                 | the checkpoint would override a changed setting       |
| is finished, and gets more steps| also resumes, unless a hyperparameter differs         |
| is finished                     | is refused, because it would save the old weights     |

A restart or a requeue resumes with a warning, because nobody is there to answer. Even these stop,
unless the user has given a *permission* (a word of the option `if_changed`), if they find:

- other training data, or another split or order of it while steps are left
- other work in the place of a finished training (`Kind.WORK`)
- at a requeue, other hyperparameters in a run that the launcher has only guessed (`numbering.py`)

A new folder may have fetched its run from another folder's copy (`copy_to`). It goes on only if
nothing certain differs, after a person's launch and an automatic start alike. Otherwise a copy's
URL that is still exported in the shell would turn each new experiment into the old one.

`training/launches/relaunch.py` collects the facts, and acts.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence

from msgspec import Struct

from unbroken.core.options.permissions import (
    Permission,
    Permissions,
)
from unbroken.worker.start_reason import StartReason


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
    """A hyperparameter, other tokens for the same rows, or samples that were removed or added."""
    JOB = 3
    """The initial weights, or a rank's share of the data on another number of ranks."""
    SPLIT = 4
    """Other rows of the same data, among which are probably those that were held out."""
    DATA = 5
    """Other rows, with which even a restart must not go on."""
    WORK = 6
    """The same command has called a finished training's function with other numbers."""


class Difference(Struct, frozen=True):
    """One way in which a launch differs from its run, such as "--lr 0.2 (was 0.1)".

    `effect` tells the user what becomes of it if the run goes on, such as "ignored".
    """

    kind: Kind
    text: str
    effect: str = "changed"
    is_overridden: bool = False
    """The restore replaces the launch's value, so the launch would get another one's result."""
    moves_rows: bool = False
    """The rows have another order, so the rest of the saved epoch would repeat and omit some."""


class Action(enum.Enum):
    RESUME = "nothing differs"
    WARN = "resume, and name the differences"
    BEGIN_ANEW = "train a new run"
    REFUSE = "stop with exit code 4"


# The lowest kind of difference for which a person's launch is refused.
_REFUSED_FROM = {
    Progress.UNFINISHED: Kind.JOB,
    Progress.EXTENDED: Kind.HYPERPARAMETER,
    Progress.FINISHED: Kind.COMMAND,
}


class Start(Struct, frozen=True, kw_only=True):
    """What the rule knows of a start, apart from its differences.

    Attributes:
        allowed: The user's permissions.
        may_refuse: False when `follow` or `Run` opens a run. The script may only want to read it,
            or to train a finished one further on other data. If it then begins a step of an
            unfinished run, the rule is applied again with True.
        is_guess: The launcher has guessed the run, for a program with other arguments.
        is_guest: The run has come from another folder's copy, without `unbroken failover`.
    """

    reason: StartReason = StartReason.RELAUNCH
    allowed: Permissions = frozenset()
    may_refuse: bool = True
    is_guess: bool = False
    is_guest: bool = False

    @property
    def accepts_changes(self) -> bool:
        """Whether the user has asked to go on with the stored state."""
        return not self.allowed.isdisjoint({Permission.SETTINGS, Permission.DATA})


def decide(progress: Progress, differences: Sequence[Difference], start: Start) -> Action:
    """Return what a start does. The function is pure."""
    if not differences:
        return Action.RESUME
    if is_stranger(differences, start):
        return Action.REFUSE
    if progress is Progress.UNTRAINED:
        must_go_on = start.reason.is_automatic or start.accepts_changes
        return Action.WARN if must_go_on else Action.BEGIN_ANEW
    return Action.REFUSE if lacking(progress, differences, start) else Action.WARN


def is_stranger(differences: Sequence[Difference], start: Start) -> bool:
    """Return True if the run has come from another folder's copy, and this launch is another
    training.

    No permission helps such a launch. Like the copy's URL, it may be left over in the shell.
    """
    return start.is_guest and any(one.kind > Kind.DOUBTFUL for one in differences)


def lacking(progress: Progress, differences: Sequence[Difference], start: Start) -> Permissions:
    """Return the permissions that a start needs to go on with a trained run, and does not have."""
    needed = set()
    is_checked = start.may_refuse or progress is Progress.FINISHED
    for kind in {one.kind for one in differences}:
        if kind is Kind.SPLIT:
            if start.may_refuse and progress is not Progress.FINISHED:
                needed.add(Permission.SPLIT)
            continue
        if kind is Kind.WORK:
            needed.add(Permission.ARGUMENTS)
            continue
        if kind is Kind.DATA and is_checked:
            needed.add(Permission.DATA)
        if start.is_guess and kind >= Kind.HYPERPARAMETER and start.reason != StartReason.RESTART:
            needed.add(Permission.ARGUMENTS)
        if is_checked and kind >= _REFUSED_FROM[progress] and not start.reason.is_automatic:
            needed.add(Permission.DATA if kind >= Kind.JOB else Permission.SETTINGS)
    has_steps = progress is not Progress.FINISHED
    if start.may_refuse and has_steps and any(one.moves_rows for one in differences):
        needed.add(Permission.DATA)
    is_overridden = any(one.is_overridden and one.kind > Kind.COMMAND for one in differences)
    if is_overridden and not (start.reason.is_automatic or start.accepts_changes):
        needed.add(Permission.SETTINGS)
    return frozenset(needed - start.allowed)
