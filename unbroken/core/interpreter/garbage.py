"""Keep the garbage collector out of work that makes many objects and little garbage."""

from __future__ import annotations

import functools
import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager

_is_paused = False


@contextmanager
def without_collections() -> Iterator[None]:
    """Pause the garbage collector.

    A full collection takes 0.1 s or more with torch loaded. The import of torch would start
    several, and so would the short-lived objects that a snapshot makes for each piece.
    """
    if not gc.isenabled():
        yield
        return
    _resume_in_forks()
    _pause()
    try:
        yield
    finally:
        _resume()


@contextmanager
def with_collections() -> Iterator[None]:
    """Interrupt `without_collections` for a block that may take long."""
    was_paused = _is_paused
    _resume()
    try:
        yield
    finally:
        if was_paused:
            _pause()


def _pause() -> None:
    global _is_paused
    _is_paused = True
    gc.disable()


def _resume() -> None:
    global _is_paused
    if _is_paused:
        _is_paused = False
        gc.enable()


@functools.cache
def _resume_in_forks() -> None:
    """Turn the collector on in forked children, which never leave `without_collections`.

    A loader may fork its workers when it is asked for its state.
    """
    os.register_at_fork(after_in_child=_resume)
