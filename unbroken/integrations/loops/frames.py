"""Read and assign the local variables of a running function, from outside of it.

Before Python 3.13, `frame.f_locals` of a function is only a copy of its variables. Writing then
needs a call of the C API, and the copy must be emptied after each use. This module hides that.
"""

from __future__ import annotations

import ast
import ctypes
import functools
import inspect
import sys
import traceback
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

from unbroken.integrations.loops.liveness import ALL_VARIABLES, Names, Scope
from unbroken.integrations.loops.sites import SOURCES, own_nodes

_F_LOCALS_IS_COPY = sys.version_info < (3, 13)
"""Whether `f_locals` of a function is a copy. PEP 667 has made it a view."""


def read(frame: FrameType, names: Names) -> dict[str, Any]:
    """Return the values of these variables, sorted by name.

    Variables that are unbound, or whose name begins with two underscores, are left out. If `names`
    contains `ALL_VARIABLES`, all of the frame's variables are read.
    """
    variables = frame.f_locals
    found = {
        name: variables[name]
        for name in sorted(variables if ALL_VARIABLES in names else names)
        if name in variables
    }
    _clear_locals_copy(frame, variables)
    return {name: value for name, value in found.items() if not name.startswith("__")}


def read_one(frame: FrameType, name: str) -> Any:
    """Return the value of a variable, or None if it is unbound."""
    return read(frame, Names({name})).get(name)


def write(frame: FrameType, values: Mapping[str, Any]) -> None:
    """Assign variables in a running frame, as if its own code had assigned them."""
    variables = frame.f_locals
    variables.update(dict(values))
    if _F_LOCALS_IS_COPY and _is_function(frame):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
    _clear_locals_copy(frame, variables)


def scope_of(frame: FrameType) -> Scope | None:
    """Return the syntax of the function or module that a frame runs.

    Returns None if the frame does not run code of the user's project.
    """
    source = SOURCES.get(frame.f_code.co_filename)
    return None if source is None else source.scope_of(frame.f_code)


def live_in(frame: FrameType) -> Names | None:
    """Return the variables that a frame may still read, judged at its current line.

    Returns None if the frame does not run code of the user's project.
    """
    scope = scope_of(frame)
    source = SOURCES.get(frame.f_code.co_filename)
    return source.liveness(scope).at_line(frame.f_lineno) if source and scope else None


def nodes_at_line(frame: FrameType) -> list[ast.stmt | ast.expr]:
    """Return the statements and expressions that span a frame's line, from the outermost."""
    scope = scope_of(frame)
    return [] if scope is None else _spanning(scope, frame.f_lineno)


@functools.lru_cache(maxsize=256)
def _spanning(scope: Scope, line: int) -> list[ast.stmt | ast.expr]:
    nodes = (one for one in own_nodes(scope) if isinstance(one, ast.stmt | ast.expr))
    return [one for one in nodes if one.lineno <= line <= (one.end_lineno or 0)]


def last_assigned(name: str, frame: FrameType) -> ast.expr | None:
    """Return the expression of the last assignment to `name` above the frame's line, or None."""
    scope, found = scope_of(frame), None
    for node in own_nodes(scope) if scope else ():
        match node:
            case ast.Assign(targets=[ast.Name(id=target)]) | ast.AnnAssign(ast.Name(id=target)):
                found = node.value if target == name and node.lineno < frame.f_lineno else found
    return found


def new_iterator(node: ast.expr, frame: FrameType) -> Iterator[Any]:
    """Evaluate an expression with a frame's variables, and return an iterator over the result."""
    code = compile(ast.Expression(node), frame.f_code.co_filename, "eval")
    variables = frame.f_globals | read(frame, Names({ALL_VARIABLES}))
    iterator: Iterator[Any] = iter(eval(code, variables))  # noqa: S307  the script's own code
    return iterator


def is_under_construction(value: Any) -> bool:
    """Return True if an `__init__` of the value's class is running in this thread, at any depth."""
    # The frames' variables are not read, because a constructor may have kept its `locals()`.
    methods = (vars(cls).get("__init__") for cls in type(value).__mro__)
    codes = [getattr(inspect.unwrap(one), "__code__", None) for one in methods if one is not None]
    stack = traceback.walk_stack(sys._getframe())
    return any(frame.f_code is code for frame, _ in stack for code in codes)


def _clear_locals_copy(frame: FrameType, variables: Any) -> None:
    """Empty the `f_locals` copy, which would keep one step's tensors alive during the next step.

    Under a debugger or a profiler, Python writes the copy back to the variables, so it must then
    stay complete. It also stays in a function that may have kept it, as the result of `locals()`.
    """
    if (
        _F_LOCALS_IS_COPY
        and _is_function(frame)
        and "locals" not in frame.f_code.co_names
        and sys.gettrace() is None
        and sys.getprofile() is None
    ):
        for name in (*frame.f_code.co_varnames, *frame.f_code.co_cellvars):
            variables.pop(name, None)


def _is_function(frame: FrameType) -> bool:
    """Return True for a function's frame, and False for that of a module or a class body."""
    return bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)
