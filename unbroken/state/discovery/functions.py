"""Name a function that training has made, such as the `lambda` of a derived metric, and make it
again from the code that the restarted script has loaded.

This works only for a function without a closure or defaults, because its code is all its state.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any

from unbroken.state.discovery.origins import module_name


def place_of(function: FunctionType) -> list[Any] | None:
    """Return the arguments of `function_at`, or None if they would not give an equal function."""
    has_state = function.__closure__ or function.__defaults__ or function.__kwdefaults__
    outer, is_local, _ = function.__qualname__.partition(".<locals>.")
    if has_state or vars(function) or not is_local:
        return None
    module = module_name(str(function.__module__))
    number = _number_of(function.__code__, module, outer)
    return None if number is None else [module, outer, number, list(function.__code__.co_names)]


def function_at(module: str, outer: str, number: int, names: list[str]) -> FunctionType | None:
    """Return a function from the code inside the function `outer`, unless that has been edited."""
    for code in _inner_code(module, outer)[number : number + 1]:
        if list(code.co_names) == names and not code.co_freevars:
            return FunctionType(code, vars(sys.modules[module]))
    return None


@functools.lru_cache(maxsize=1024)
def _number_of(code: CodeType, module: str, outer: str) -> int | None:
    inner = _inner_code(module, outer)
    return inner.index(code) if code in inner else None


def _inner_code(module: str, outer: str) -> list[CodeType]:
    found: Any = sys.modules.get(module)
    for name in outer.split("."):
        found = getattr(found, "__dict__", {}).get(name)
    if type(found) in (FunctionType, staticmethod, classmethod):
        found = inspect.unwrap(found)
    return list(_below(found.__code__)) if type(found) is FunctionType else []


def _below(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield constant
            yield from _below(constant)
