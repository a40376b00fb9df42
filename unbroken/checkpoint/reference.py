"""Parse checkpoint references: `DIR`, `DIR@STEP`, `DIR@LINEAGE` or `DIR@LINEAGE:STEP`."""

from __future__ import annotations

import os
from typing import NamedTuple

from unbroken.store.heads import locate
from unbroken.store.paths import MAIN, check_lineage


class CheckpointReference(NamedTuple):
    """A folder, a lineage and a step. None means the newest step."""

    directory: str
    lineage: str
    step: int | None


def chosen(text: str, lineage: str = MAIN, step: int | None = None) -> CheckpointReference:
    """Combine a reference with --lineage and --step, and find its branch.

    Raise ValueError if they conflict.
    """
    place = parse_place(text)
    for name, of_word, of_option, default in (
        ("lineage", place.lineage, lineage, MAIN),
        ("step", place.step, step, None),
    ):
        if default not in (of_word, of_option) and of_word != of_option:
            raise ValueError(f"{text!r} conflicts with --{name} {of_option}: give one of them")
    folder, lineage = locate(place.directory, lineage if place.lineage == MAIN else place.lineage)
    return CheckpointReference(folder, lineage, place.step if step is None else step)


def chosen_lineage(text: str, lineage: str = MAIN) -> tuple[str, str]:
    """Return the folder and lineage for a command without a step. Raises ValueError at a step."""
    place = chosen(text, lineage)
    if place.step is not None:
        raise ValueError(f"{text!r}: this command takes no step after '@': give DIR or DIR@LINEAGE")
    return place.directory, place.lineage


def parse_place(text: str) -> CheckpointReference:
    """Parse a checkpoint reference.

    An existing folder with `@` in its name is taken literally. Raises ValueError for bad syntax.
    """
    directory, separator, rest = text.rpartition("@")
    # In a URL, the `@` may be part of the object key, or follow credentials.
    is_part_of_url = "://" in directory and ("/" in rest or ":" in directory.split("/")[2])
    if (
        not separator
        or is_part_of_url
        or os.path.lexists(os.path.expanduser(text.removeprefix("file://")))
    ):
        return CheckpointReference(text, MAIN, None)
    lineage, colon, step = (
        rest.rpartition(":")
        if ":" in rest
        else (("", "", rest) if rest.isdecimal() else (rest, "", ""))
    )
    if (
        not directory
        or not rest
        or (colon and not step)
        or (step and not (step.isascii() and step.isdecimal()))
    ):
        raise ValueError(f"{text!r}: give DIR, DIR@STEP, DIR@LINEAGE or DIR@LINEAGE:STEP")
    return CheckpointReference(
        directory, check_lineage(lineage or MAIN), int(step) if step else None
    )
