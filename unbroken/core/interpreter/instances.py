"""Inspect the classes of a script's objects for state discovery, without running their code."""

from __future__ import annotations

import functools


def has_dict(kind: type) -> bool:
    """Return True if the instances have a `__dict__` that can be read.

    From Python 3.12, a `TypeVar` keeps its attributes in a dict that it does not show.
    """
    return bool(kind.__dictoffset__) and (kind.__module__ != "typing" or _shows_dict(kind))


@functools.cache
def _shows_dict(kind: type) -> bool:
    return any("__dict__" in vars(base) for base in kind.__mro__)
