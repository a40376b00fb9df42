"""Make torch's own iterator over a DataLoader, although `loader_registry` has patched the class.

With the patch, `iter(loader)` begins a *pass*, usually one epoch, whose batches are counted. The
pass gets its real batches from `plain_iter`, or from `late_iter` during a restart.

A subclass may also begin a pass with `loader._get_iterator()`. Torch's `__iter__` calls that method
too, and this inner call must not begin a second pass. The calling frame cannot tell the two apart,
because a subclass's `__getattribute__` or a tracing wrapper may be in between. So `plain_iter`
records which loaders it is working on.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state.discovery.origins import LIBRARIES

ORIGINAL_ITERS: dict[Any, Any] = {}
"""The unpatched `__iter__` of each loader class that has been patched."""

_in_plain_iter: list[tuple[int, int]] = []
"""The thread's id and the loader's id of each call of `plain_iter` that is under way."""


def plain_iter(loader: Any) -> Any:
    """Return the iterator that the loader would give without the patch."""
    kind = next(base for base in type(loader).__mro__ if base in ORIGINAL_ITERS)
    call = threading.get_ident(), id(loader)
    _in_plain_iter.append(call)
    try:
        return ORIGINAL_ITERS[kind](loader)
    finally:
        _in_plain_iter.remove(call)


def iterator_settings(loader: Any) -> dict[str, Any]:
    """Return the attributes from which an iterator that is made now would build its batches."""
    return {name: getattr(loader, name) for name in ("dataset", "collate_fn", "worker_init_fn")}


def late_iter(loader: Any, settings: Mapping[str, Any]) -> Any:
    """Return the iterator that `plain_iter` would have made when `iterator_settings` was called.

    A replay makes its iterator at the first fetch. By then, a subclass's `__iter__` has undone what
    it had set up around `super().__iter__()`, such as another `collate_fn`.
    """
    changed = {name: one for name, one in settings.items() if getattr(loader, name) is not one}
    if not changed:
        return plain_iter(loader)
    attributes = vars(loader)
    own = {name: attributes.pop(name) for name in changed if name in attributes}
    own_lookup: Any = type(loader).__getattribute__

    # A property or the subclass's `__getattribute__` would hide the instance's attributes.
    def lookup(instance: Any, name: str) -> Any:
        is_changed = instance is loader and name in changed
        return attributes[name] if is_changed else own_lookup(instance, name)

    attributes.update(changed)
    try:
        with Patch(declared.LATE_ITERATOR, type(loader), __getattribute__=lookup):
            return plain_iter(loader)
    finally:
        for name in changed:
            del attributes[name]
        attributes.update(own)


def is_in_plain_iter(loader: Any) -> bool:
    """Return True if this thread is inside `plain_iter(loader)`."""
    return (threading.get_ident(), id(loader)) in _in_plain_iter


class TrackedGetIterator:
    """Replaces `DataLoader._get_iterator`, to track a pass that a subclass begins by calling it.

    Ultralytics' loader does that instead of calling `iter`.

    A tracker may also set `_get_iterator` on the loader instance. This class has `__set__`, which
    makes it a data descriptor, so that Python consults it before the instance's attribute.

    Args:
        original: The class's own `_get_iterator`.
        begin_pass: Returns a tracked iterator over a loader, or None to leave the call alone.
    """

    def __init__(self, original: Any, begin_pass: Callable[[Any], Any]) -> None:
        self._original = original
        self._begin_pass = begin_pass

    def __get__(self, loader: Any, kind: Any = None) -> Any:
        if loader is None:
            return self._original
        own = partial(self._original, loader)
        # If the class overrides the method, only `super()` leads here.
        if inspect.getattr_static(type(loader), "_get_iterator") is not self:
            return own
        return partial(self._call, loader, vars(loader).get("_get_iterator") or own)

    def __set__(self, loader: Any, method: Any) -> None:
        vars(loader)["_get_iterator"] = method

    def _call(self, loader: Any, own: Callable[[], Any]) -> Any:
        # torchdata's `state_dict` makes the next iterator in advance, and needs its own class.
        package = str(sys._getframe(1).f_globals.get("__name__")).partition(".")[0]
        is_left_alone = is_in_plain_iter(loader) or package in LIBRARIES
        tracked = None if is_left_alone else self._begin_pass(loader)
        return own() if tracked is None else tracked
