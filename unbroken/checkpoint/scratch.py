"""Redirect `Store` and DCP to scratch folders while `unbroken check` runs the script."""

from __future__ import annotations

import os

from unbroken.core.codec.digest import text_digest
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.launch.trial import trial_in_force
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import identity_of, named, tier_at


def is_redirected() -> bool:
    """Return True under `unbroken check`.

    All checkpoints are then milestones, so that they can be compared, and none is copied.
    """
    return trial_in_force() is not None


def redirected(url: str | os.PathLike[str], lineage: str) -> tuple[str, str]:
    """Return the location and lineage in which to save and to look for the newest step.

    Normally these are the given ones.
    """
    place, trial = named(url), trial_in_force()
    if trial is None:
        return place, lineage
    return os.path.join(trial.stores, text_digest(identity_of(place), lineage)[:16]), MAIN_LINEAGE


def load_source(url: str | os.PathLike[str], lineage: str) -> tuple[str, str]:
    """Return the location and lineage to load from.

    A location that the script has not saved to is an input, such as pretrained weights, and is not
    redirected.
    """
    scratch = redirected(url, lineage)
    return (
        scratch
        if is_redirected() and Repository.exists(tier_at(scratch[0]))
        else (named(url), lineage)
    )
