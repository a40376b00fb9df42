"""Tell the logs and trackers of a job when its steps are no repeats of those that they hold.

Suppose that a tracker has steps 1 to 900, and the job resumes from step 500. After a failure, steps
501 to 900 are repeats. On a branch, or after a rollback that drops data, they have other values:
the job has another *history*. A branch therefore gets a tracker run of its own (`BranchChoice`). A
log that several histories share leaves out only what follows its `history_start`.

A script may start its tracker before the run is opened, and so before a launch that goes back has
created its branch. The session reports the branch through `note_branch` once it is certain.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.options.settings import early_option
from unbroken.store.heads import Head, Heads, find_head, read_heads
from unbroken.store.logs.log import Log
from unbroken.store.paths import MAIN
from unbroken.store.tiers.choose import identity_of, tier_at
from unbroken.worker.attach.remembered import (
    Choice,
    next_number,
    only_choice,
    own_rank,
    remembering_training,
)
from unbroken.worker.attach.trainings import Training
from unbroken.worker.start_reason import start_reason

_part = OptionalPart("the separation of branches in logs")

_opened: dict[int, tuple[str, Head]] = {}
"""The run folder and the branch of each training that this process has opened, by number."""

_when_opened: defaultdict[int, list[Callable[[], None]]] = defaultdict(list)
_starts: dict[tuple[object, ...], int] = {}


class BranchChoice:
    """A `Choice` that each branch makes anew. Get one from `branch_choice`."""

    def __init__(self, training: Training, names: tuple[object, ...]) -> None:
        self._training = training
        self._name = repr(names)
        self._number = next_number(training, self._name)
        self._lacks_branch = training.number not in _opened and _is_about_to_branch(training)
        self.earlier: Any = None if self._lacks_branch else self._of_branch().earlier

    def keep(self, value: Any) -> None:
        """Store a JSON value for later starts of the branch that this start turns out to train."""
        is_open = self._training.number in _opened
        if not is_open:
            _when_opened[self._training.number].append(lambda: self.keep(value))
        if is_open or not self._lacks_branch:
            self._of_branch().keep(value)

    def _of_branch(self) -> Choice:
        return Choice(self._training, self._name + _branch_id(self._training), self._number)


def branch_choice(*names: object) -> BranchChoice | None:
    """Like `remembered.choice`, but a branch does not get the value of another one."""
    training = remembering_training()
    return None if training is None else BranchChoice(training, names)


def history_start(*names: object, now: int) -> int:
    """Return where the present history begins in the log with these names.

    That is the value that `now` had when the history first asked. It may be a length, a step or a
    time. Call before each write, because the history can change while the process runs.
    """
    if names not in _starts:
        made = only_choice("start", *names, own_rank(), history_id())
        if made is not None and made.earlier is not None:
            now = made.earlier
        elif made is not None:
            made.keep(now)
        _starts[names] = now
    return _starts[names]


@functools.cache
def history_id() -> str:
    """Identify the branch and its last rollback. It is "" for a run's first history."""
    if (training := remembering_training()) is None:
        return ""
    rollback = _last_rollback(training).earlier
    return _branch_id(training) + ("" if rollback is None else f"/{rollback}")


def note_branch(directory: str, head: Head) -> None:
    """Note the branch that the training in this run folder opens. Call on all ranks."""
    with _part.guard():
        if (training := remembering_training()) is not None:
            _opened[training.number] = directory, head
            _forget_history()
            for call in _when_opened.pop(training.number, ()):
                call()


def note_rollback(generation: int, rank: int) -> None:
    """Note that steps of this generation will be computed again, with other results.

    Call on all ranks, before the recovery.
    """
    with _part.guard():
        if rank == 0 and (training := remembering_training()) is not None:
            _last_rollback(training).keep(generation)
        _forget_history()


def _forget_history() -> None:
    history_id.cache_clear()
    _starts.clear()


def _last_rollback(training: Training) -> Choice:
    return Choice(training, repr(("rollback", _branch_id(training))), 1)


def _branch(training: Training) -> tuple[str, Head]:
    if training.number in _opened:
        return _opened[training.number]
    directory = training.directory
    lineage = early_option("run", "lineage") or MAIN
    return directory, find_head(directory, read_heads(directory), lineage)


def _branch_id(training: Training) -> str:
    """Return a name that differs for each branch, and is equal at all its starts."""
    directory, head = _branch(training)
    if head.lineage == MAIN:
        return head.run
    # A branch may have the name of one that was removed.
    generations = Log.open(tier_at(head.folder_in(directory)), head.lineage).state.generations
    return f"{head.run}@{generations[0].nonce if generations else head.lineage}"


def _is_about_to_branch(training: Training) -> bool:
    """Return True if opening the run may begin a new branch.

    A person's launch does so if it newly names one of the run's steps in `start_from`, or changes a
    run that has no step. A wrong True only costs a new tracker run, as the plain command would get.
    """
    from unbroken.checkpoint.importing.spec import check_start_from
    from unbroken.checkpoint.reference import parse_place

    directory, head = _branch(training)
    if start_reason(directory).is_automatic:
        return False
    state = Log.open(tier_at(head.folder_in(directory)), head.lineage).state
    if state.generations and not any(commit.step for commit in state.commits):
        return True
    try:
        spec = check_start_from(early_option("run", "start_from"))
        place = spec and parse_place(spec.source)
    except ValueError:  # it names no step of a run
        return False
    if not spec or not place or identity_of(place.directory) != identity_of(directory):
        return False
    step = spec.step if place.step is None else place.step
    named_before = (read_heads(directory) or Heads()).start_from
    return step is not None and f"{place.lineage}:{step}" != named_before
