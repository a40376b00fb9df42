"""Restore a command's runs from their copies before it starts, if the run folder is lost.

This happens when a job moves to a second site, which has only the copy. The agent would fetch a
run too late: the script's set-up needs the launch record, and a sweep needs its runs to tell its
trainings apart.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable

from unbroken.core.errors import Fenced, UnbrokenError
from unbroken.core.launch.attachment import Attachment
from unbroken.core.options.settings import early_option
from unbroken.core.ports import Clock
from unbroken.store import paths
from unbroken.store.copies.fetch import RETRY_S, restore_from_copy
from unbroken.store.heads import Head, Heads, read_heads, write_heads
from unbroken.store.logs.lease import WriterLease, own_writer
from unbroken.store.tiers.choose import is_object, place_of, tier_at

POLL_S = 1.0


class _Busy(Exception):
    """Another node's launcher is restoring the folder."""


class _Folder:
    """A run folder as `restore_from_copy` needs it. Its lease is held only during the download."""

    def __init__(self, directory: str, lineage: str, clock: Clock) -> None:
        self.directory = directory
        self.lineage = lineage
        self.clock = clock
        self.writer = own_writer(clock)
        self.lease: WriterLease | None = None

    def take_lease(self) -> None:
        try:
            self.lease = self.lease or WriterLease.acquire(
                self.directory, self.writer, self.lineage
            )
        except Fenced as error:
            raise _Busy from error


def restore_runs(attachment: Attachment, clock: Clock, say: Callable[[str], None]) -> None:
    """Download each run that only its copy has. Every node's launcher calls this.

    Raises NoCheckpoint if a copy holds a run that cannot be used.
    """
    if is_object(attachment.directory) or _holds_run(attachment.directory):
        return
    for number in itertools.count(1):
        directory = attachment.directory_of(number)
        copy_to = attachment.copy_of(number, attachment.copy_to) or ""
        if not _holds_run(copy_to):
            return
        # The run continues on its newest branch (its *head*), unless the user names a lineage.
        heads = read_heads(directory, copy_to) or Heads()
        lineage = early_option("run", "lineage") or paths.MAIN
        head = (
            heads.branches[-1]
            if heads.branches and lineage == paths.MAIN
            else Head(lineage=lineage)
        )
        # A branch that is a run of its own has its launch record in the run around it.
        for one in (head, Head()) if head.run else (head,):
            url = place_of(one.folder_in(copy_to), one.lineage)
            _restore(_Folder(one.folder_in(directory), one.lineage, clock), url, say)
        if heads.branches and read_heads(directory) is None:
            with contextlib.suppress(Fenced):  # another node has written them
                write_heads(directory, heads)


def _restore(folder: _Folder, url: str, say: Callable[[str], None]) -> None:
    is_told = False
    while not _holds_run(folder.directory):
        try:
            for note in restore_from_copy(folder, url, say, reports_wait=False).notes:
                say(note)
        except _Busy:
            if not is_told:
                say(f"Waiting for another node, which restores the run from {url}.")
            is_told = True
            folder.clock.sleep(POLL_S)
        except Fenced:
            # The copy's live writer may be this very job, which has begun without this node.
            if not _holds_run(folder.directory):
                raise
        else:
            return
        finally:
            if folder.lease is not None:
                folder.lease.release()


def _holds_run(place: str) -> bool:
    """Return True if a folder or bucket has a run, and False if it has none or cannot be read.

    The agent later reports an unreadable place, and the launcher then waits for it.
    """
    try:
        tier_at(place, RETRY_S).size(paths.RUN)
    except (OSError, UnbrokenError):
        return False
    return True
