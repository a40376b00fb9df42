"""Cache the walks over a model's modules for the length of one snapshot or start.

The weights, buffers, modes and optimizer names all need the list of modules. Inside an `unchanging`
block, a function that is decorated with `walked_once` computes such a list only once.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar, cast

from unbroken.core.interpreter.garbage import without_collections

F = TypeVar("F", bound=Callable[..., Any])

_results: ContextVar[dict[tuple[object, ...], tuple[Any, Any]] | None] = ContextVar(
    "results", default=None
)


@contextmanager
def unchanging() -> Iterator[None]:
    """Promise that no module, parameter or optimizer is added, removed or replaced in this block,
    once FSDP has resharded. The same holds for buffers and for the optimizers' tensors.

    A walk makes an object for each piece, so the garbage collector is paused too.
    """
    outer = _results.get()
    with without_collections():
        token = _results.set({} if outer is None else outer)
        try:
            yield
        finally:
            _results.reset(token)


@contextmanager
def changing() -> Iterator[None]:
    """Suspend the promise of `unchanging` for this block, and drop the cached walks."""
    if (outer := _results.get()) is not None:
        outer.clear()
    token = _results.set(None)
    try:
        yield
    finally:
        _results.reset(token)


def walked_once(walk: F) -> F:
    """Inside `unchanging`, reuse the result for the same argument objects.

    Callers must not modify it.
    """

    @functools.wraps(walk)
    def wrapper(*args: Any) -> Any:
        results = _results.get()
        if results is None:
            return walk(*args)
        key = (walk, *map(id, args))
        if key not in results:
            # While the arguments live, no other object has their ids.
            results[key] = walk(*args), args
        return results[key][0]

    return cast(F, wrapper)
