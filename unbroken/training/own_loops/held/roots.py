"""The *roots*: the objects and the code from which the search for unregistered state begins."""

from __future__ import annotations

import inspect
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from types import CodeType, FrameType
from typing import Any, NamedTuple


class Roots(NamedTuple):
    """Tells the search where to begin, and what to skip. The trained models are always searched.

    An *adapter*, the code that connects unbroken to one trainer, supplies the roots.

    Attributes:
        objects: The trainer, its callbacks and the like, by a name that is the same at each start.
            The name begins the stored path of all that the object holds.
        ignored_names: The attributes of `objects` that the adapter saves itself.
        ignored_ids: The ids of objects that are saved in another way, such as the generators of the
            training loader.
        loop: The function or module that runs the script's own loop. Its variables are roots too.
        follows_code: Whether to search the loop's variables, and the class attributes, closures and
            globals that the objects' methods use.
        discarded: Returns the tensors below `objects` that the script no longer refers to. The
            search drops these tensors, so that their memory is freed.
        libraries: Further packages whose own state the adapter saves. In the modules of such a
            package, only the attributes that the script has added are searched.
        shared: By a name in `objects`, the attributes that a library keeps in that object, such as
            Megatron's counters in `args`. They take the place of `ignored_names` for that object.
        named: Returns further objects by path. A name in the option `variables` may begin at one.
        datasets: Returns the data sets that are saved if training has built them. The adapter must
            create its loaders again after they are restored. Other data sets are left to the
            script.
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
    datasets: Callable[[], Iterable[Any]] = tuple


def named_by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Return the objects by the names of their classes, such as "Average" and "Average 2".

    Unlike positions, these names stay the same when the script adds an object of another class.
    """
    by_name: dict[str, Any] = {}
    for value in objects:
        class_name = type(value).__name__
        numbered = (f"{class_name} {number}" for number in itertools.count(2))
        candidates = itertools.chain([class_name], numbered)
        by_name[next(name for name in candidates if name not in by_name)] = value
    return by_name


def calling_code() -> CodeType | None:
    """Return the code of the innermost running function or module outside unbroken, or None.

    Call it from a function that the script's loop calls, to get `Roots.loop`. Generators are
    skipped, because a progress bar may stand between the loop and unbroken.
    """
    outside = (
        frame.f_code
        for frame in _stack()
        if not str(frame.f_globals.get("__name__")).startswith("unbroken.")
    )
    return next((code for code in outside if not code.co_flags & inspect.CO_GENERATOR), None)


def frame_of(code: CodeType | None) -> FrameType | None:
    """Return the innermost frame of this thread that runs `code`, or None.

    Do not keep the frame. It would keep the function's variables alive after the function returns.
    """
    return next((frame for frame in _stack() if frame.f_code is code), None)


def _stack() -> Iterator[FrameType]:
    """Yield the frames of this thread, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back
