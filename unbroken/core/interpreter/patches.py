"""The one way to change another library's module, class or object.

A patch checks its target, is recorded, and can be undone.
"""

from __future__ import annotations

from types import ModuleType
from typing import Any

_ABSENT: Any = object()

_applied: dict[Patch, None] = {}
"""An ordered set."""


class Patch:
    """Replace attributes until `undo`.

    As a context manager, it undoes them at the end of the block.

    Afterwards the owner's `__dict__` is as before: an inherited attribute is inherited again. A
    scheduler's state depends on that.

    Args:
        owner: A module, a class or an instance.
        may_add: Allow attributes that the owner lacks.
        **replacements: The new values, by name.

    Raises:
        AttributeError: The owner lacks an attribute, as it may in another version of its library.
            Nothing is changed.
    """

    def __init__(self, owner: Any, /, *, may_add: Any = False, **replacements: Any) -> None:
        missing = [name for name in replacements if not may_add and not hasattr(owner, name)]
        if missing:
            raise AttributeError(f"{_name_of(owner)} has no {', '.join(missing)}")
        self._owner = owner
        self._before = {name: vars(owner).get(name, _ABSENT) for name in replacements}
        for name, value in replacements.items():
            _assign(owner, name, value)
        # The record would keep an instance alive, with its tensors.
        if isinstance(owner, type | ModuleType):
            _applied[self] = None

    @property
    def targets(self) -> list[str]:
        """The full names of the replaced attributes."""
        return [f"{_name_of(self._owner)}.{name}" for name in self._before]

    def undo(self) -> None:
        """Put the earlier values back. Idempotent."""
        while self._before:
            _assign(self._owner, *self._before.popitem())
        _applied.pop(self, None)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        self.undo()


def applied_patches() -> list[Patch]:
    """Return the patches of modules and classes that are in force, oldest first."""
    return list(_applied)


def _assign(owner: Any, name: str, value: Any) -> None:
    """An instance's own `__setattr__` is bypassed, because it may register or forward the value."""
    if not isinstance(owner, type):
        vars(owner)[name] = value
        if value is _ABSENT:
            del vars(owner)[name]
    elif value is not _ABSENT:
        setattr(owner, name, value)
    elif name in vars(owner):
        delattr(owner, name)


def _name_of(owner: Any) -> str:
    if isinstance(owner, ModuleType):
        return owner.__name__
    kind = owner if isinstance(owner, type) else type(owner)
    return f"{kind.__module__}.{kind.__qualname__}"
