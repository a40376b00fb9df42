"""Parse a checkpoint location: a directory or URL that holds all steps, or DCP's usual
`directory/step-100`.
"""

from __future__ import annotations

import os
import re
from typing import NamedTuple

from unbroken.core.options.values import as_int
from unbroken.store.tiers.choose import identity_of, named

Url = str | os.PathLike[str]

_STEP = re.compile(r"step[-_](\d{1,12})")
MAX_STEP = 10**12 - 1


class CheckpointLocation(NamedTuple):
    """The folder or URL that holds all steps, and one step in it, or None if none was named."""

    folder: str
    step: int | None


def checked_step(step: int | None) -> int | None:
    """Validate an optional step number."""
    step = as_int(step)
    if step is not None and (type(step) is not int or not 0 <= step <= MAX_STEP):
        raise ValueError(f"step={step!r}: give a whole number from 0 to {MAX_STEP}")
    return step


def place_of(url: Url | None, checkpoint_id: Url | None, step: int | None) -> CheckpointLocation:
    """Combine the `url` and `step` of a writer or reader with DCP's `checkpoint_id`. For example,
    "ckpt/step-100" means step 100 in the folder "ckpt".

    Raises ValueError if they contradict each other.
    """
    folder = None if url is None else named(url)
    if checkpoint_id is None:
        if folder is None:
            raise ValueError(
                "no folder: give one as the first argument, or by checkpoint_id='folder/step-100'"
            )
        return CheckpointLocation(folder, step)
    meant = named(checkpoint_id)
    above, last = os.path.split(meant.rstrip("/") or meant)
    match = _STEP.fullmatch(last)
    if match is not None and (folder is None or not _is_same(folder, meant)):
        meant = named(above or ".")
        if step is not None and step != int(match[1]):
            raise ValueError(
                f"checkpoint_id {os.fspath(checkpoint_id)!r} means step {int(match[1])}, but "
                f"step={step} was given: leave one out"
            )
        step = int(match[1])
    if folder is not None and not _is_same(folder, meant):
        raise ValueError(
            f"checkpoint_id {os.fspath(checkpoint_id)!r} means the folder {meant!r}, but "
            f"{folder!r} was given: one folder holds all steps; give "
            f"{os.path.join(folder, 'step-100')!r}, or leave one of them out"
        )
    return CheckpointLocation(meant if folder is None else folder, step)


def _is_same(one: str, other: str) -> bool:
    return identity_of(one) == identity_of(other)
