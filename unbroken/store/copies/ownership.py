"""Decide which folder may write a copy (I35).

People export `UNBROKEN_COPY_TO` once and then start many experiments, so a URL does not prove that
a new folder is the run in it. For example, `runs/a` trains with `copy_to=s3://b/a`:

    the person starts                      the result
    another folder, while `a` trains       refused before the download: the writer is alive
    another folder with another rate       refused after the set-up: it is another training
    another folder with the same command   takes the copy over with its first step
    the same, after `a` has finished       refused: it would only hand over the result of `a`
    `unbroken failover`, then anything     takes the copy over, and `a` is fenced

The copy stores its `Owner`, and the owner's process renews a `CopyLease` there. A folder that has
read another folder's copy is marked with a `PendingTakeover`. It writes nothing to the copy until
it has trained a step.

The lease only keeps writers apart. Safety comes from the copy's log, which refuses the writes of an
older start of the job (I6), and from `require_known_milestones`.
"""

from __future__ import annotations

import os
from contextlib import suppress
from shlex import quote
from typing import TypeVar

import msgspec
from msgspec import Struct

from unbroken.core.errors import Fenced, Refused, UnbrokenError
from unbroken.core.host.os import hostname
from unbroken.core.journal.records import Writer
from unbroken.core.ports import Clock, Tier
from unbroken.store import paths
from unbroken.store.copies.copying import read_run_facts, require_same_run
from unbroken.store.copies.failover import is_promoted
from unbroken.store.logs.lease import BucketLease, LeaseRecord
from unbroken.store.logs.log import Log
from unbroken.store.logs.register import TierRegister
from unbroken.store.tiers.choose import identity_of, name_of, tier_at

T = TypeVar("T")

TRAIN_ANEW = "To train anew, use a new run folder and give the job its own copy_to."
"""The remedy for another training. Removing the refused folder could lose the user's own files."""

_OWNER_TIMEOUT_S = 5.0
"""The timeout for a look at the owner's folder, which may be a bucket at a site that is lost."""


class Owner(Struct, frozen=True):
    """The folder that has last written a copy. The fields' names are stored: see docs/format.md."""

    folder: str
    host: str

    def __str__(self) -> str:
        return f"{self.folder} on {self.host}"


class PendingTakeover(Struct, frozen=True):
    """Marks a folder that has read another folder's copy, and has not trained a step since.

    Such a folder has yet to show that it runs the same training. The mark is stored in the folder's
    file `.guest`: see docs/format.md.

    Attributes:
        url: The copy.
        is_download: The folder had no run of its own. Otherwise somebody has duplicated the owner's
            folder, and the duplicate may train anything if it gets another URL.
        is_promoted: `unbroken failover` has handed the copy over, so any launch may take it.
    """

    url: str
    is_download: bool
    is_promoted: bool = False


class CopyLease(BucketLease):
    """A lease that the copy's writer renews, to show that it is alive.

    Despite the base class, the copy may be a folder as well as a bucket.
    """

    @staticmethod
    def register_of(tier: Tier, lineage: str) -> TierRegister:
        # Not the run's own lease, because `failover` needs that while the old site still lives.
        return TierRegister(tier, paths.COPY_LEASE)

    def _has_ended(self, holder: LeaseRecord) -> bool:
        # A notebook's cell that runs again leaves its earlier `Store` open.
        return (holder.has_local_pid and holder.pid == os.getpid()) or super()._has_ended(holder)


def read_owner(copy: Tier) -> Owner | None:
    """Return the copy's owner, or None after `revoke` and for a copy of 0.5.0 or earlier."""
    return _decode_last_line(TierRegister(copy, paths.COPY_OWNER).read().value, Owner)


def is_owner(copy: Tier, directory: str) -> bool:
    """Return True if the run folder `directory` is the copy's owner."""
    owner = read_owner(copy)
    return owner is not None and owner.folder == identity_of(directory)


def has_other_owner(copy: Tier, directory: str) -> bool:
    """Return True if the copy's owner is another folder, which still exists and holds this run.

    A folder that was moved or renamed therefore keeps its copy.
    """
    owner = read_owner(copy)
    if owner is None or owner.folder == identity_of(directory):
        return False
    try:
        return tier_at(owner.folder, 0, _OWNER_TIMEOUT_S).read(paths.RUN) == copy.read(paths.RUN)
    except (OSError, UnbrokenError, ValueError):
        return False


def claim(copy: Tier, directory: str, writer: Writer, clock: Clock) -> CopyLease:
    """Make the folder `directory` the copy's owner, and return the lease. The caller releases it.

    Waits for the lease of a writer on another host to expire. Raises Fenced if that lease is
    renewed.
    """
    try:
        lease = CopyLease.acquire(copy, writer, clock=clock)
    except Fenced as error:
        raise other_writer_error(copy) from error
    try:
        if not is_owner(copy, directory):
            register = TierRegister(copy, paths.COPY_OWNER)
            owner = Owner(identity_of(directory), hostname())
            register.swap(register.read().version, msgspec.json.encode(owner))
    except BaseException:
        lease.release()
        raise
    return lease


def require_writer_gone(copy: Tier, writer: Writer, clock: Clock) -> None:
    """Raise Fenced if the copy's writer is alive. Waits as `claim` does, but writes nothing."""
    try:
        CopyLease(copy, writer, paths.MAIN).wait_until_free(clock)
    except Fenced as error:
        raise other_writer_error(copy) from error


def require_own_copy(directory: str, url: str) -> None:
    """Raise Refused unless a launch in this folder may change which branch the copy continues.

    The copy's owner may do so, and after `unbroken failover` any folder may.
    """
    copy, facts = tier_at(url), read_run_facts(tier_at(directory))
    copy_facts = read_run_facts(copy)
    if facts is not None:
        require_same_run(copy_facts, facts.run_id, url)
    takeover = read_pending_takeover(directory, url)
    is_newcomer = takeover is not None or (facts is None and copy_facts is not None)
    if (is_newcomer or has_other_owner(copy, directory)) and not is_handed_over(Log.open(copy)):
        raise Refused(
            f"{url} is the copy of {read_owner(copy) or 'another folder'}, and this launch would "
            f"leave its history. {takeover_remedy(directory, url, takeover)}"
        )


def takeover_remedy(directory: str, url: str, takeover: PendingTakeover | None) -> str:
    """Return the advice for a launch that is refused because the copy is another training's."""
    if takeover is not None and not takeover.is_download:
        return f"To train on in {directory}, give it its own copy_to."
    return (
        f"{TRAIN_ANEW} To continue that run with this command, run "
        f"`unbroken failover {quote(url)}` first."
    )


def revoke(copy: Tier) -> None:
    """Leave the copy without an owner, and end its lease, so that a new site need not wait.

    `unbroken failover` calls this.
    """
    for prefix in (paths.COPY_LEASE, paths.COPY_OWNER):
        register = TierRegister(copy, prefix)
        while (version := register.read().version) and not register.swap(version, b"null"):
            pass  # the holder has renewed the lease meanwhile


def is_handed_over(copy: Log) -> bool:
    """Return True from `unbroken failover` until a job resumes from the copy.

    The promotion in the log is not enough. A replica of a promoted copy has that entry too, but the
    replica has an owner.
    """
    return read_owner(copy.tier) is None and is_promoted(copy)


def other_writer_error(copy: Tier) -> Fenced:
    """Return the error for a copy whose lease another folder holds."""
    url = name_of(copy)
    return Fenced(
        f"{url} is the copy of {read_owner(copy) or 'another folder'}, which is writing it. Give "
        "each run its own copy_to. To move that run here instead, stop its job or run `unbroken "
        f"failover {url}`"
    )


def read_pending_takeover(directory: str, url: str | None) -> PendingTakeover | None:
    """Return the folder's mark, if it applies to a launch whose `copy_to` is `url`.

    The mark of a download applies with any URL, because the folder's checkpoint is still the other
    training's.
    """
    try:
        takeover = _decode_last_line(tier_at(directory).read(paths.GUEST), PendingTakeover)
    except (OSError, UnbrokenError):  # opening the run reports a folder that cannot be read
        return None
    return (
        takeover if takeover is not None and (takeover.is_download or takeover.url == url) else None
    )


def mark_pending_takeover(directory: str, takeover: PendingTakeover) -> None:
    """Store the mark in the folder, in place of an earlier one."""
    tier_at(directory).append(paths.GUEST, b"\n" + msgspec.json.encode(takeover))


def complete_takeover(directory: str) -> None:
    """Remove the folder's mark. Call once the folder has trained a step."""
    tier_at(directory).delete(paths.GUEST)


def _decode_last_line(lines: bytes, kind: type[T]) -> T | None:
    """Return the last line that parses. A kill may have torn one."""
    for line in reversed(lines.split(b"\n")):
        with suppress(msgspec.MsgspecError, UnicodeError):
            return msgspec.json.decode(line, type=kind)
    return None
