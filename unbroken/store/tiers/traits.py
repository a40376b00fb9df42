"""The optional capabilities of a tier, such as bulk deletes, and helpers that work on any tier."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from unbroken.core.ports import Buffer, Tier


@dataclass(frozen=True)
class Traits:
    """The capabilities of a tier. The defaults apply to a tier that declares none."""

    listed_sizes: bool = False
    """The tier has `sizes(prefix)`, which lists the objects that `create` made with their sizes,
    for no more requests than `list`.
    """

    lists_after: bool = False
    """The tier has `list_after(prefix, after)`, which lists the paths that sort behind `after`.

    In a bucket with versioning, that also skips the markers of the deleted objects before it.
    """

    bulk_deletes: bool = False
    """The tier has `delete_many(paths)` for objects that `create` made.

    After an error, any of them may be gone.
    """

    overwrites: bool = False
    """The tier has `overwrite(path, parts)`, which replaces an object atomically."""

    reads_at_once: int = 1
    """The number of concurrent reads that improves throughput."""


def sizes_in(tier: Tier, prefix: str) -> dict[str, int]:
    """Return the listed paths with their sizes.

    If the tier's listings have no sizes, each is reported as the maximum.
    """
    if not traits_of(tier).listed_sizes:
        return dict.fromkeys(tier.list(prefix), sys.maxsize)
    known: Any = tier
    found: dict[str, int] = known.sizes(prefix)
    return found


def replace_object(tier: Tier, path: str, parts: Iterable[Buffer]) -> int:
    """Write an object in place of a bad one, and return its size.

    Where the tier can, the old one stays until the new one is whole. An object that a lifecycle
    rule has moved to cold storage is unreadable, but it may be the only copy of an archived
    milestone's bytes.
    """
    if traits_of(tier).overwrites:
        known: Any = tier
        size: int = known.overwrite(path, parts)
        return size
    tier.delete(path)
    return tier.create(path, parts)


def traits_of(tier: object) -> Traits:
    """The `traits` that a tier states."""
    found = getattr(tier, "traits", None)
    return found if isinstance(found, Traits) else Traits()


def size_of(tier: Tier, path: str) -> int | None:
    """Return an object's size, or None if it does not exist."""
    try:
        return tier.size(path)
    except FileNotFoundError:
        return None
