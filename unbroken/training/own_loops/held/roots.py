"""Where the discovery of state begins."""

from __future__ import annotations

import dis
import inspect
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from types import CodeType, FrameType
from typing import Any, NamedTuple


class Roots(NamedTuple):
    """The roots besides the trained models.

    Attributes:
        objects: The trainer, its callbacks and the like, by a name that is the same at each start.
        ignored_names: Attributes of those objects that the adapter saves itself.
        ignored_ids: Objects that are saved in another way, such as the generators of the training
            loader.
        loop: The code that runs the script's own loop, whose variables are roots too.
        follows_code: Whether to look at the class attributes, closures and globals that the
            objects' methods use.
        discarded: Returns those tensors among the objects that the script no longer refers to.
        libraries: Further packages whose own state the adapter saves. Only what the script adds to
            their modules is looked at.
        shared: For an object in which both the script and a library keep state, the library's
            attributes.
        named: Returns further objects by path, at which a name in `variables` may begin.
    """

    objects: Mapping[str, Any] = {}
    ignored_names: Set[str] = frozenset()
    ignored_ids: Set[int] = frozenset()
    loop: CodeType | None = None
    follows_code: bool = True
    discarded: Callable[[], Iterable[Any]] = tuple
    libraries: Set[str] = frozenset()
    shared: Mapping[str, Set[str]] = {}
    named: Callable[[], Mapping[str, Any]] = dict


def named_by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Name objects so that adding one of another class renames none."""
    found: dict[str, Any] = {}
    for one in objects:
        kind = type(one).__name__
        candidates = itertools.chain([kind], (f"{kind} {number}" for number in itertools.count(2)))
        found[next(name for name in candidates if name not in found)] = one
    return found


def calling_code() -> CodeType | None:
    """Return the innermost running function or module outside unbroken.

    Generators, such as a progress bar, do not count.
    """
    outside = (
        frame.f_code
        for frame in _stack()
        if not str(frame.f_globals.get("__name__")).startswith("unbroken.")
    )
    return next((code for code in outside if not code.co_flags & inspect.CO_GENERATOR), None)


def frame_of(code: CodeType | None) -> FrameType | None:
    """Find running code.

    A reference to its frame would keep the variables alive after it has returned.
    """
    return next((frame for frame in _stack() if frame.f_code is code), None)


def _stack() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def top_level_variables(code: CodeType) -> set[str]:
    """Return the names that a module assigns at its top level, and that none of its functions
    declares `global`.
    """
    return {
        instruction.argval
        for instruction in dis.get_instructions(code)
        if instruction.opname == "STORE_NAME"
    }
