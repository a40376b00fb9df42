"""Check that a copy's URL leads to the storage that it is meant to (I35).

A path says little. `/backup/run` may be the run folder through a second mount, or the empty folder
below a mount that is missing today. A milestone reads back from both, and would be lost if the run
folder then deleted it.

So a copy that serves as an archive holds a random *identity*, and the folder records the first one
that it has seen at each URL. Milestones leave the folder only for that copy.
"""

from __future__ import annotations

import secrets
from contextlib import suppress

from unbroken.core.errors import Refused, UnbrokenError
from unbroken.core.host.mounts import missing_mount
from unbroken.core.ports import Tier
from unbroken.store import paths
from unbroken.store.tiers.choose import name_of
from unbroken.store.tiers.disk import DiskTier
from unbroken.store.tiers.traits import size_of


def require_separate(folder: Tier, copy: Tier) -> None:
    """Raise Refused if a file that is created in the folder appears in the copy.

    That also finds two mounts of one file server, and a bucket that is mounted as a folder.
    """
    probe = paths.probe(secrets.token_hex(16))
    folder.create(probe, [])
    try:
        is_same = size_of(copy, probe) is not None
    finally:
        folder.delete(probe)
    if is_same:
        raise Refused(
            f"{name_of(copy)} is the run folder {name_of(folder)} under another name. Set copy_to "
            "to another folder or disk"
        )


def why_not_archive(folder: Tier, copy: Tier, url: str) -> str:
    """Return why the folder must keep its milestones although the copy has them, or "".

    The first call for a URL records the copy's identity.
    """
    if isinstance(copy, DiskTier) and (point := missing_mount(copy.root)):
        return f"Nothing is mounted at {point}, so milestones stay in the run folder"
    identity = _read_or_create(copy, paths.COPY_IDENTITY, secrets.token_hex(16).encode())
    if _read_or_create(folder, paths.archive_identity(url), identity) == identity:
        return ""
    return (
        f"{url} is not the copy that this run has archived to, so milestones stay in the run "
        "folder. Check that its storage is mounted. To archive to the new copy, delete "
        f"{name_of(folder)}/{paths.archive_identity(url)}"
    )


def is_recorded_copy(folder: Tier, copy: Tier, url: str) -> bool:
    """Return True if the copy has the identity that the folder has recorded. Writes nothing."""
    try:
        return copy.read(paths.COPY_IDENTITY) == folder.read(paths.archive_identity(url))
    except (OSError, UnbrokenError):
        return False


def _read_or_create(tier: Tier, path: str, content: bytes) -> bytes:
    with suppress(FileNotFoundError):
        return tier.read(path)
    with suppress(FileExistsError):
        tier.create(path, [content])
    return tier.read(path)
