"""The rules for the job's files. The functions are pure, and their callers act on the result.

    RULES, action_for     what a hook does with a call, by the process's phase and the operation
    repair_for            what the launcher does with a file that a repeated set-up has changed
    states_at_snapshot    which state each file must get back before the lost steps are repeated

A *result* is a file that the job has written in or after a training, such as a checkpoint.

The *set-up* is the script's code before a training, which each restart runs again.
A *start* is one execution of the script from its first line.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from unbroken.patching.phase import ProcessPhase
from unbroken.worker.job_files.classify import parents
from unbroken.worker.job_files.versions import Kept
from unbroken.worker.record.entries import FileState


class Operation(enum.Enum):
    """What the job is about to do with a path."""

    READ = enum.auto()
    STAT = enum.auto()
    LIST = enum.auto()
    CREATE = enum.auto()
    """Open a file that must not exist yet, as with mode "x"."""
    OVERWRITE = enum.auto()
    """Open a file with mode "w", or rename another file to its name."""
    APPEND = enum.auto()
    RENAME = enum.auto()
    REMOVE = enum.auto()
    MKDIR = enum.auto()
    LINK = enum.auto()


class Fact(enum.Enum):
    """What is known about that path. A hook finds out only the facts that its operation needs."""

    ALWAYS = enum.auto()
    EXISTS = enum.auto()
    HIDDEN = enum.auto()
    """The path is on the disk, but the first attempt of this code did not find it."""
    LEFT_OVER = enum.auto()
    """The path exists only because an earlier start has created it, at this point or later."""
    RESULT = enum.auto()
    """The path holds what an earlier start has written after this code."""
    REMOVED_ALREADY = enum.auto()
    """The path is missing because the first attempt of this code has removed it."""
    SPARED_DATA = enum.auto()
    """The path is the user's, and the first set-up has removed only other files beside it."""
    CONTENT_LOST = enum.auto()
    """A lost step has removed or overwritten the file, which was too large to keep."""
    IN_USE = enum.auto()
    """The running job may use the path. Only a hot standby asks."""


class Action(enum.Flag):
    """What a hook does about a call. Only the two ways to keep a version are ever combined."""

    PASS = enum.auto()
    """Make the call as it is."""
    KEEP_VERSION = enum.auto()
    """First tell the backups that may need the present version, such as the launcher's."""
    NOTE_FOR_UNDO = enum.auto()
    """First record the path's state, so that a restart can take this step's change back."""
    MOVE_RESULT_ASIDE = enum.auto()
    """First rename the file. It gets its name back when the set-up is over."""
    REUSE = enum.auto()
    """Take over the existing path, although the call would fail because of it."""
    APPEAR_ABSENT = enum.auto()
    SHOW_OLD_STATUS = enum.auto()
    """Return the size and the time that the file had at the snapshot."""
    HIDE = enum.auto()
    """Leave the path on the disk, and let it appear removed."""
    SKIP = enum.auto()
    """Report success without making the call."""
    WAIT = enum.auto()
    """Wait until the standby has become a worker."""
    STOP = enum.auto()
    """Stop the job, and name the file."""


class Rule(NamedTuple):
    """If this fact holds, take this action. `Fact.ALWAYS` always holds."""

    fact: Fact
    action: Action


_IF_HIDDEN = Rule(Fact.HIDDEN, Action.APPEAR_ABSENT)
_IF_LEFT_OVER = Rule(Fact.LEFT_OVER, Action.REUSE)
_IF_REMOVED_ALREADY = Rule(Fact.REMOVED_ALREADY, Action.SKIP)
_KEEP = Rule(Fact.EXISTS, Action.KEEP_VERSION)
_KEEP_AND_NOTE = Rule(Fact.EXISTS, Action.KEEP_VERSION | Action.NOTE_FOR_UNDO)
_NOTE_IF_NEW = [Rule(Fact.EXISTS, Action.PASS), Rule(Fact.ALWAYS, Action.NOTE_FOR_UNDO)]
_REPEATED_REMOVAL = [
    Rule(Fact.RESULT, Action.HIDE),  # `shutil.rmtree(out)` found no checkpoints there at first
    _IF_REMOVED_ALREADY,
    Rule(Fact.SPARED_DATA, Action.STOP),  # a split of the data would move further files
    _KEEP,
]

# No training has followed this code yet. An attempt that has failed in it may still have left
# files, which are then hidden or left over.
_NEW_CODE = {
    Operation.READ: [_IF_HIDDEN],
    Operation.STAT: [_IF_HIDDEN],
    Operation.LIST: [_IF_HIDDEN],
    Operation.CREATE: [_IF_LEFT_OVER],
    Operation.OVERWRITE: [_KEEP],
    Operation.APPEND: [],
    Operation.RENAME: [_IF_REMOVED_ALREADY, _KEEP],
    Operation.REMOVE: [_IF_REMOVED_ALREADY, _KEEP],
    Operation.MKDIR: [_IF_LEFT_OVER],
    Operation.LINK: [_IF_LEFT_OVER],
}
_REPEATED_CODE = _NEW_CODE | {
    # A set-up may save the initial model as `best.pt`.
    Operation.OVERWRITE: [Rule(Fact.RESULT, Action.MOVE_RESULT_ASIDE), _KEEP],
    Operation.RENAME: _REPEATED_REMOVAL,
    Operation.REMOVE: _REPEATED_REMOVAL,
    # The training may have pointed a link such as `latest` elsewhere since.
    Operation.LINK: [Rule(Fact.LEFT_OVER, Action.SKIP)],
}
_STANDBY = {
    operation: [Rule(Fact.IN_USE, Action.WAIT), *rules]
    for operation, rules in _REPEATED_CODE.items()
}
_STEPS = {
    Operation.READ: [],
    Operation.STAT: [],
    Operation.LIST: [],
    Operation.CREATE: [_IF_LEFT_OVER, *_NOTE_IF_NEW],
    Operation.OVERWRITE: [_KEEP_AND_NOTE, *_NOTE_IF_NEW],
    Operation.APPEND: _NOTE_IF_NEW,  # a restart cuts a log instead
    Operation.RENAME: [_IF_REMOVED_ALREADY, _KEEP_AND_NOTE],
    Operation.REMOVE: [_IF_REMOVED_ALREADY, _KEEP_AND_NOTE],
    Operation.MKDIR: [_IF_LEFT_OVER, *_NOTE_IF_NEW],
    Operation.LINK: [_IF_LEFT_OVER, *_NOTE_IF_NEW],
}
_REPEATED_STEPS = _STEPS | {
    Operation.READ: [Rule(Fact.CONTENT_LOST, Action.STOP)],
    Operation.STAT: [Rule(Fact.CONTENT_LOST, Action.SHOW_OLD_STATUS)],
}

RULES: Mapping[ProcessPhase, Mapping[Operation, Sequence[Rule]]] = {
    ProcessPhase.FIRST_SET_UP: _NEW_CODE,
    ProcessPhase.REPEATED_SET_UP: _REPEATED_CODE,
    ProcessPhase.STANDBY: _STANDBY,
    ProcessPhase.TRAINING: _STEPS,
    ProcessPhase.REPEATED_STEPS: _REPEATED_STEPS,
    ProcessPhase.AFTER_TRAINING: _NEW_CODE,
    ProcessPhase.UNPROTECTED: _NEW_CODE,
}
"""The rules of each phase and operation. The first one whose fact holds counts."""


def action_for(phase: ProcessPhase, operation: Operation, facts: Mapping[Fact, bool]) -> Action:
    """Return what a hook does about a call. A fact that is not given does not hold."""
    for rule in RULES[phase][operation]:
        if rule.fact is Fact.ALWAYS or facts.get(rule.fact):
            return rule.action
    return Action.PASS


class Change(enum.Enum):
    """How a file differs from its version before a repeated set-up."""

    NONE = enum.auto()
    """All old bytes are there. More may follow them."""
    REMOVED = enum.auto()
    EMPTIED = enum.auto()
    """The file has no byte of its own: it is a prefix of the old one, or has only its lines."""
    UPDATED = enum.auto()
    """A binary file that the job keeps open has changed. Other jobs may share such a database."""
    REWRITTEN = enum.auto()


class Repair(enum.Enum):
    """What the launcher does about such a change."""

    NONE = enum.auto()
    PUT_BACK = enum.auto()
    PUT_BACK_AND_STOP = enum.auto()
    JOIN = enum.auto()
    """Put the old bytes in front of the new ones."""
    SET_ASIDE = enum.auto()
    """Leave the file, keep the old version and say where."""


def repair_for(
    kept: Kept, change: Change, *, is_open: bool, is_repeat: bool, is_same_code: bool
) -> Repair:
    """Return what to do about a change that the launcher has found after a repeated set-up.

    All of that code had run before the version was kept, so the plain command would have that
    version. Where this is not clear enough to act on, both versions stay.

    Args:
        kept: The version from before the repeated set-up.
        change: How the file differs from that version.
        is_open: A process of the job is writing the new file.
        is_repeat: No code has run for the first time since.
        is_same_code: The command has not been edited, so its new results are not wanted.
    """
    if change is Change.NONE:
        return Repair.NONE
    if not kept.is_own:  # another job that shares the folder may have made the change
        return Repair.SET_ASIDE
    if change is Change.REMOVED:
        return Repair.PUT_BACK if is_repeat else Repair.SET_ASIDE
    if is_open:  # the writer would not notice a replacement, and would write into a deleted file
        return Repair.JOIN if kept.is_stream else Repair.SET_ASIDE
    if change is Change.UPDATED or not is_repeat:
        return Repair.SET_ASIDE
    if kept.is_input and is_same_code:  # the set-up has converted the user's data a second time
        return Repair.PUT_BACK_AND_STOP
    is_wanted = change is Change.EMPTIED or (kept.is_result and is_same_code)
    return Repair.PUT_BACK if is_wanted else Repair.SET_ASIDE


def states_at_snapshot(
    carried: Mapping[str, FileState | None], changes: Sequence[tuple[str, FileState | None]]
) -> dict[str, FileState | None]:
    """Return the state, at a snapshot, of each path that may have changed since. None is absent.

    Args:
        carried: The states in the snapshot itself.
        changes: Each path with its state before a later change, oldest first.
    """
    wanted = dict(reversed(changes)) | dict(carried)
    absent = {path for path, state in wanted.items() if state is None}
    return {
        path: state if absent.isdisjoint(parents(path)) else None for path, state in wanted.items()
    }
