"""Decide which folder may write a copy (I35).

People export `UNBROKEN_COPY_TO` once and then start many experiments, so a URL does not prove that
a new folder is the run in it. For example, `runs/a` trains with `copy_to=s3://b/a`:

    the person starts                      the result
    another folder, while `a` trains       refused before the download: the writer is alive
    another folder with another rate       refused after the set-up: it is another training
    another folder with the same command   takes the copy over with its first step
    `unbroken failover`, then anything     takes the copy over, and `a` is fenced

The copy stores its `Owner`, and the owner's process renews a `CopyLease` there. A folder that has
read another folder's copy is a `Guest` until it has trained a step, and writes nothing there.

The lease only keeps writers apart. Safety comes from the copy's log, which fences older generations
(I6), and from `require_known_milestones`.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TypeVar

import msgspec
from msgspec import Struct

from unbroken.core.errors import Fenced, Refused, UnbrokenError
from unbroken.core.host.os import hostname
from unbroken.core.journal.records import Writer
from unbroken.core.ports import Clock, Tier
from unbroken.store import paths
from unbroken.store.copies.copying import facts_at, require_same_run
from unbroken.store.copies.failover import is_promoted
from unbroken.store.logs.lease import BucketLease, LeaseRecord
from unbroken.store.logs.log import Log
from unbroken.store.logs.register import TierRegister
from unbroken.store.tiers.choose import identity_of, name_of, tier_at

T = TypeVar("T")

TRAIN_ANEW = "To train anew, use a new run folder and give the job its own copy_to."
"""It never advises to remove the refused folder, which may hold more than the download."""

_LOOK_S = 5.0
"""The owner may be a bucket at a site that is lost."""


class Owner(Struct, frozen=True):
    """The folder that has written a copy last. It is stored: see docs/format.md."""

    folder: str
    host: str

    def __str__(self) -> str:
        return f"{self.folder} on {self.host}"


class Guest(Struct, frozen=True):
    """Marks a folder that has yet to show that it is the copy's training. It is stored.

    Attributes:
        is_download: The folder had no run of its own. Otherwise somebody has duplicated the
            owner's folder, which may train whatever it likes with another URL.
        is_promoted: `unbroken failover` has handed the copy over, so any launch may take it.
    """

    url: str
    is_download: bool
    is_promoted: bool = False


class CopyLease(BucketLease):
    """Shows that a copy's writer is alive. It also works in a folder."""

    @staticmethod
    def register_of(tier: Tier, lineage: str) -> TierRegister:
        # Not the run's own lease, because `failover` needs that while the old site still lives.
        return TierRegister(tier, paths.COPY_LEASE)

    def _has_ended(self, holder: LeaseRecord) -> bool:
        # A notebook's cell that runs again leaves its earlier `Store` open.
        return (holder.has_local_pid and holder.pid == os.getpid()) or super()._has_ended(holder)


def read_owner(copy: Tier) -> Owner | None:
    """Return None after `revoke`, and for a copy of release 0.5.0 or earlier."""
    return _decoded(TierRegister(copy, paths.COPY_OWNER).read().value, Owner)


def is_owner(copy: Tier, directory: str) -> bool:
    owner = read_owner(copy)
    return owner is not None and owner.folder == identity_of(directory)


def has_other_owner(copy: Tier, directory: str) -> bool:
    """Return True if another folder with this run has written the copy, and still exists.

    A folder that was moved or renamed is thus still the owner.
    """
    owner = read_owner(copy)
    if owner is None or owner.folder == identity_of(directory):
        return False
    try:
        return tier_at(owner.folder, 0, _LOOK_S).read(paths.RUN) == copy.read(paths.RUN)
    except (OSError, UnbrokenError, ValueError):
        return False


def claim(copy: Tier, directory: str, writer: Writer, clock: Clock) -> CopyLease:
    """Make this folder the copy's writer. The caller releases the lease.

    Waits for the lease of a writer on another host to expire. Raises Fenced if it is renewed.
    """
    try:
        lease = CopyLease.acquire(copy, writer, clock=clock)
    except Fenced as error:
        raise written_by_other(copy) from error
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
    """Wait as `claim` does, and raise the same error, but write nothing."""
    try:
        CopyLease(copy, writer, paths.MAIN).wait_until_free(clock)
    except Fenced as error:
        raise written_by_other(copy) from error


def require_own_copy(directory: str, url: str) -> None:
    """Raise Refused unless a launch in this folder may change which branch the copy continues."""
    copy, facts = tier_at(url), facts_at(tier_at(directory))
    theirs = facts_at(copy)
    if facts is not None:
        require_same_run(theirs, facts.run_id, url)
    guest = read_guest(directory, url)
    is_guest = guest is not None or (facts is None and theirs is not None)
    if (is_guest or has_other_owner(copy, directory)) and not is_handed_over(Log.open(copy)):
        raise Refused(
            f"{url} is the copy of {read_owner(copy) or 'another folder'}, and this launch would "
            f"leave its history. {remedy(directory, url, guest)}"
        )


def remedy(directory: str, url: str, guest: Guest | None) -> str:
    """Say how a launch goes on that is not the copy's training."""
    if guest is not None and not guest.is_download:
        return f"To train on in {directory}, give it its own copy_to."
    return (
        f"{TRAIN_ANEW} To continue that run with this command, run `unbroken failover {url}` first."
    )


def revoke(copy: Tier) -> None:
    """Leave the copy without an owner, and end its lease, so that a new site need not wait."""
    for prefix in (paths.COPY_LEASE, paths.COPY_OWNER):
        register = TierRegister(copy, prefix)
        while (version := register.read().version) and not register.swap(version, b"null"):
            pass  # it was renewed meanwhile


def is_handed_over(copy: Log) -> bool:
    """Return True from `unbroken failover` until a job resumes from the copy.

    A replica of such a copy has the promotion in its log too, but it has an owner.
    """
    return read_owner(copy.tier) is None and is_promoted(copy)


def written_by_other(copy: Tier) -> Fenced:
    url = name_of(copy)
    return Fenced(
        f"{url} is the copy of {read_owner(copy) or 'another folder'}, which is writing it. Give "
        "each run its own copy_to. To move that run here instead, stop its job or run `unbroken "
        f"failover {url}`"
    )


def read_guest(directory: str, url: str | None) -> Guest | None:
    """Return the mark of a folder, if it applies to a launch with this `copy_to`."""
    try:
        guest = _decoded(tier_at(directory).read(paths.GUEST), Guest)
    except (OSError, UnbrokenError):  # opening the run reports a folder that cannot be read
        return None
    return guest if guest is not None and (guest.is_download or guest.url == url) else None


def mark_guest(directory: str, guest: Guest) -> None:
    tier_at(directory).append(paths.GUEST, b"\n" + msgspec.json.encode(guest))


def admit_guest(directory: str) -> None:
    """Remove the mark, once the folder has trained a step."""
    tier_at(directory).delete(paths.GUEST)


def _decoded(lines: bytes, kind: type[T]) -> T | None:
    """Return the last line that parses. A kill may have torn one."""
    for line in reversed(lines.split(b"\n")):
        with suppress(msgspec.MsgspecError, UnicodeError):
            return msgspec.json.decode(line, type=kind)
    return None
