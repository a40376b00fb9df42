"""Tell from the script's bytecode which attributes and variables it may read from an earlier call.

    def forward(self, x):
        self.hidden = self.cell(x, self.hidden.detach())    # state: the old value is read
        self.attention = self.attend(self.hidden)           # an output: it is assigned first
        return self.attention @ x

Both attributes hold a new activation after each step, and only `hidden` is needed for the next one.
"""

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Iterable
from types import CodeType, FunctionType
from typing import NamedTuple

from torch import nn

_STORES = ("STORE_ATTR", "STORE_DEREF", "STORE_GLOBAL")
_LOADS = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_CONST")
"""A constant may be a name for `getattr`."""


class Reads(NamedTuple):
    """The names of globals, of a closure's variables, and of attributes on any object.

    Attributes:
        earlier: Those that a function may read without having assigned them.
        recurrent: Those of them that the same function assigns too, or detaches at once.
    """

    earlier: frozenset[str]
    recurrent: frozenset[str]


def reads_of(cls: type, functions: Iterable[FunctionType]) -> Reads:
    """Return what these functions and a class's methods and properties read, except `__init__`."""
    members = (
        member.fget if type(member) is property else member
        for base in cls.__mro__
        if base is not nn.Module
        for name, member in vars(base).items()
        if name != "__init__"
    )
    methods = map(inspect.unwrap, filter(inspect.isfunction, members))
    found = [_reads_in(one.__code__) for one in (*methods, *functions) if inspect.isfunction(one)]
    return Reads(
        frozenset().union(*(one.earlier for one in found)),
        frozenset().union(*(one.recurrent for one in found)),
    )


@functools.lru_cache(maxsize=16384)
def _reads_in(code: CodeType) -> Reads:
    """Return one function's reads. A store hides later reads only if no jump can skip it."""
    earlier, stored, surely_stored, detached = set(), set(), set(), set[str | None]()
    previous = None
    skippable_until = 0  # a jump may pass over the instructions before this offset
    for one in dis.get_instructions(code):
        if one.opcode in dis.hasjrel or one.opcode in dis.hasjabs:
            skippable_until = max(skippable_until, one.argval)
        elif one.opname in _STORES:
            stored.add(one.argval)
            if one.offset >= skippable_until:
                surely_stored.add(one.argval)
        elif one.opname in _LOADS and type(one.argval) is str:
            earlier |= {one.argval} - surely_stored
            if one.argval in ("detach", "data"):
                detached.add(previous)
        elif type(one.argval) is CodeType:
            earlier |= _reads_in(one.argval).earlier - surely_stored
        previous = one.argval if one.opname in _LOADS and type(one.argval) is str else None
    return Reads(frozenset(earlier), frozenset(earlier & (stored | detached)))
