"""Name a function or class that training has assigned, and find it in the restarted script.

    self.criterion = F.l1_loss        has a name in its module: `address_of`, `code_at`
    self.metric = lambda x: x.mean()  is made from its place in the code: `place_of`, `function_at`

The code is all the state of a function without a closure, defaults or attributes. A caller that
saves a closure and defaults itself uses `place_of_code`.
"""

from __future__ import annotations

import functools
import inspect
import operator
import sys
from collections.abc import Iterator
from traceback import walk_stack
from types import BuiltinFunctionType, CellType, CodeType, FunctionType
from typing import Any

import numpy as np
import torch

from unbroken.state.discovery.origins import is_from_project, module_name

_COMPUTING = (
    *("math.", "torch._C._nn.", "torch.autograd.grad_mode.", "torch.nn.", "torch.optim."),
    "transformers.optimization.",
)
"""A snapshot may name the project's code, the operators of torch and NumPy, and the code of these
modules. It must not be able to hand the script a function such as `os.system`.
"""

_BUILT_IN = (print, min, max, operator.lt, operator.le, operator.gt, operator.ge)


def address_of(code: Any) -> list[str] | None:
    """Return the arguments of `code_at`, or None if they would not give this function or class."""
    if not _may_name(code):
        return None
    is_native = type(code) in (BuiltinFunctionType, np.ufunc)
    module = "numpy" if type(code) is np.ufunc else module_name(code.__module__)
    address = [module, code.__name__ if is_native else code.__qualname__]
    return address if code_at(*address) is code else None


def code_at(module: str, name: str) -> Any:
    """Return a function or class of a loaded module, or None."""
    found = _member(module, name)
    found = found.__func__ if type(found) is staticmethod else found
    return found if _may_name(found) else None


def _may_name(code: Any) -> bool:
    is_native = type(code) is BuiltinFunctionType
    if not is_native and type(code) is not FunctionType and not issubclass(type(code), type):
        return type(code) is np.ufunc
    if f"{code.__module__}.".startswith(_COMPUTING) or any(code is one for one in _BUILT_IN):
        return True
    if is_native:
        return code is getattr(torch._C._VariableFunctions, code.__name__, None)
    return is_from_project(code)


def _member(module: str, name: str) -> Any:
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def place_of(function: FunctionType) -> list[Any] | None:
    """Return the arguments of `function_at`, or None if they would not give an equal function."""
    has_state = function.__closure__ or function.__defaults__ or function.__kwdefaults__
    return None if has_state else place_of_code(function)


def place_of_code(function: FunctionType) -> list[Any] | None:
    """Like `place_of`, but the function may have defaults, and the cells of a call that has ended.

    A copy of the cell of a running function would no longer follow that function's variable.
    """
    outer, is_local, _ = function.__qualname__.partition(".<locals>.")
    outer = outer if is_local else ""
    if vars(function) or shares_running_variables(function):
        return None
    module = module_name(str(function.__module__))
    number = _number_of(function.__code__, module, outer)
    return None if number is None else [module, outer, number, list(function.__code__.co_names)]


def shares_running_variables(function: Any) -> bool:
    """Return True for a closure whose outer function is running in this thread."""
    if type(function) is not FunctionType or not function.__closure__:
        return False
    running = (frame.f_code for frame, _ in walk_stack(None) if frame.f_code.co_cellvars)
    return any(function.__code__ in _below(code) for code in running)


def function_at(
    module: str, outer: str, number: int, names: list[str], cells: tuple[CellType, ...] = ()
) -> FunctionType | None:
    """Make a new function from nested code, or return None if that code has been edited.

    Args:
        outer: The function that contains the code, or "" for the top level of a module that is
            still running, as the script is.
        number: The code's index among all code that is nested in `outer`.
        names: The globals and attributes that the code has mentioned. An edit shows in these.
    """
    for code in _inner_code(module, outer)[number : number + 1]:
        if list(code.co_names) == names and len(code.co_freevars) == len(cells):
            return FunctionType(code, vars(sys.modules[module]), closure=cells or None)
    return None


@functools.lru_cache(maxsize=1024)
def _number_of(code: CodeType, module: str, outer: str) -> int | None:
    inner = _inner_code(module, outer)
    return inner.index(code) if code in inner else None


def _inner_code(module: str, outer: str) -> list[CodeType]:
    if not outer:
        variables = getattr(sys.modules.get(module), "__dict__", None)
        running = [frame.f_code for frame, _ in walk_stack(None) if frame.f_globals is variables]
        return list(_below(running[-1])) if running and running[-1].co_name == "<module>" else []
    found = _member(module, outer)
    if type(found) in (FunctionType, staticmethod, classmethod):
        found = inspect.unwrap(found)
    return list(_below(found.__code__)) if type(found) is FunctionType else []


def _below(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield constant
            yield from _below(constant)
