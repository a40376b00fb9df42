"""Decide what happens to a file. The functions are pure, and their callers act on the result."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from unbroken.worker.job_files.classify import parents
from unbroken.worker.job_files.versions import Kept
from unbroken.worker.record.entries import FileState


class Start(enum.Enum):
    """Why a process runs its present code."""

    FIRST = enum.auto()
    """No earlier start has got past this code, or its steps have been undone."""
    RESTART = enum.auto()
    STANDBY = enum.auto()
    CHECK = enum.auto()


class Operation(enum.Enum):
    WRITE = enum.auto()
    """Create a path or add to it."""
    OVERWRITE = enum.auto()
    REMOVE = enum.auto()
    """Remove a path, or rename it."""


class Action(enum.Enum):
    PASS = enum.auto()
    KEEP = enum.auto()
    """Let the store keep the present version, if it needs it."""
    LEND_NAME = enum.auto()
    """Move a result aside until the set-up is over."""
    HIDE = enum.auto()
    """Leave the path on disk, and let it appear removed."""
    SKIP = enum.auto()
    """Report success, because the first attempt has done it."""
    WAIT = enum.auto()
    """Wait until the standby has become a worker."""
    STOP = enum.auto()
    PUT_BACK = enum.auto()
    JOIN = enum.auto()
    """Put the old bytes in front of the new ones."""
    SET_ASIDE = enum.auto()
    """Leave the file, keep the old version and say where."""


class PathFacts(NamedTuple):
    """What is known about a path that the job is about to change.

    Attributes:
        is_cache: It belongs to a library that shares it between jobs.
        is_result: It holds what an earlier start has written after this code.
        was_removed: The first attempt of this code has removed it.
        is_spared_data: It is the user's, and the first set-up has removed only others beside it.
    """

    exists: bool
    is_cache: bool = False
    is_result: bool = False
    was_removed: bool = False
    is_spared_data: bool = False


def before_change(start: Start, operation: Operation, path: PathFacts) -> Action:
    """Decide about a call that a hook has seen."""
    if start is Start.STANDBY:
        return Action.PASS if path.is_cache and not path.exists else Action.WAIT
    if operation is Operation.WRITE:
        return Action.PASS
    is_removal = operation is Operation.REMOVE
    if start is Start.RESTART and path.is_result:
        return Action.HIDE if is_removal else Action.LEND_NAME
    if not path.exists:
        return Action.SKIP if is_removal and path.was_removed else Action.PASS
    return Action.STOP if start is Start.RESTART and path.is_spared_data else Action.KEEP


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


def after_set_up(
    kept: Kept, change: Change, *, is_open: bool, is_repeat: bool, is_same_code: bool
) -> Action:
    """Decide about a change that the launcher has found after a repeated set-up.

    All of that code had run before the version was kept, so the plain command would have that
    version. Where this is not clear enough to act on, both versions stay.

    Args:
        is_open: A process of the job is writing the new file.
        is_repeat: No code has run for the first time since.
        is_same_code: The command has not been edited, so its new results are not wanted.
    """
    if change is Change.NONE:
        return Action.PASS
    if not kept.is_own:
        return Action.SET_ASIDE
    if change is Change.REMOVED:
        return Action.PUT_BACK if is_repeat else Action.SET_ASIDE
    if is_open:
        return Action.JOIN if kept.is_stream else Action.SET_ASIDE
    if change is Change.UPDATED or not is_repeat:
        return Action.SET_ASIDE
    if kept.is_input and is_same_code:
        return Action.STOP
    is_wanted = change is Change.EMPTIED or (kept.is_result and is_same_code)
    return Action.PUT_BACK if is_wanted else Action.SET_ASIDE


def at_snapshot(
    carried: Mapping[str, FileState | None], changes: Sequence[tuple[str, FileState | None]]
) -> dict[str, FileState | None]:
    """Return the state, at a snapshot, of each path that may have changed since. None is absent.

    Args:
        carried: The states in the snapshot itself.
        changes: The states before the later changes, oldest first.
    """
    wanted = dict(reversed(changes)) | dict(carried)
    absent = {path for path, state in wanted.items() if state is None}
    return {
        path: state if absent.isdisjoint(parents(path)) else None for path, state in wanted.items()
    }
