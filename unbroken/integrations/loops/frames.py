"""Read and assign the variables of a running frame."""

from __future__ import annotations

import ctypes
import inspect
import sys
from collections.abc import Mapping
from types import FrameType
from typing import Any

from unbroken.integrations.loops.liveness import ALL_VARIABLES, Names, Scope
from unbroken.integrations.loops.sites import SOURCES

_HAS_COPY = sys.version_info < (3, 13)
"""Until then, `f_locals` of a function is a copy of its variables."""


def read(frame: FrameType, names: Names) -> dict[str, Any]:
    """Return those of the variables that are bound, sorted by name."""
    variables = frame.f_locals
    found = {
        name: variables[name]
        for name in sorted(variables if ALL_VARIABLES in names else names)
        if name in variables
    }
    _drop_copy(frame, variables)
    return {name: value for name, value in found.items() if not name.startswith("__")}


def read_one(frame: FrameType, name: str) -> Any:
    """Return the value of a variable, or None if it is unbound."""
    variables = frame.f_locals
    value = variables.get(name)
    _drop_copy(frame, variables)
    return value


def write(frame: FrameType, values: Mapping[str, Any]) -> None:
    variables = frame.f_locals
    for name, value in values.items():
        variables[name] = value
    if _HAS_COPY and _is_function(frame):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
    _drop_copy(frame, variables)


def scope_of(frame: FrameType) -> Scope | None:
    """Return the function or module that a frame runs, or None for that of a library."""
    source = SOURCES.get(frame.f_code.co_filename)
    return None if source is None else source.scope_of(frame.f_code)


def live_in(frame: FrameType) -> Names | None:
    """Return what is live around a frame's present statement, or None for a frame of a library."""
    scope = scope_of(frame)
    source = SOURCES.get(frame.f_code.co_filename)
    return source.liveness(scope).at_line(frame.f_lineno) if source and scope else None


def is_constructor_of(value: Any, frame: FrameType) -> bool:
    return frame.f_code.co_name == "__init__" and frame.f_locals.get("self") is value


def _drop_copy(frame: FrameType, variables: Any) -> None:
    """The copy would keep a step's tensors alive during the next step.

    A debugger writes it back, so it must stay complete then.
    """
    if _HAS_COPY and _is_function(frame) and sys.gettrace() is None and sys.getprofile() is None:
        for name in (*frame.f_code.co_varnames, *frame.f_code.co_cellvars):
            variables.pop(name, None)


def _is_function(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)
