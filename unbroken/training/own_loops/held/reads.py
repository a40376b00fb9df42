"""Tell from a class's bytecode which attributes its methods may read from an earlier call.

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
from types import CodeType
from typing import NamedTuple

from torch import nn

_LOADS = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_CONST")  # a constant may be a name for `getattr`


class Reads(NamedTuple):
    """The names of attributes, on any object.

    Attributes:
        earlier: Those that a method may read without having assigned them.
        recurrent: Those of them that the same method assigns too.
    """

    earlier: frozenset[str]
    recurrent: frozenset[str]


@functools.lru_cache(maxsize=4096)
def reads_of(cls: type) -> Reads:
    """Return what the methods and properties of a class read, apart from `__init__`."""
    members = (
        member.fget if type(member) is property else member
        for base in cls.__mro__
        if base is not nn.Module
        for name, member in vars(base).items()
        if name != "__init__"
    )
    methods = map(inspect.unwrap, filter(inspect.isfunction, members))
    found = [_reads_in(method.__code__) for method in methods if inspect.isfunction(method)]
    return Reads(
        frozenset().union(*(one.earlier for one in found)),
        frozenset().union(*(one.recurrent for one in found)),
    )


def _reads_in(code: CodeType) -> Reads:
    """Return one function's reads. A store hides later reads only if no jump can skip it."""
    earlier, stored, surely_stored = set(), set(), set()
    skippable_until = 0  # a jump may pass over the instructions before this offset
    for one in dis.get_instructions(code):
        if one.opcode in dis.hasjrel or one.opcode in dis.hasjabs:
            skippable_until = max(skippable_until, one.argval)
        elif one.opname == "STORE_ATTR":
            stored.add(one.argval)
            if one.offset >= skippable_until:
                surely_stored.add(one.argval)
        elif one.opname in _LOADS and type(one.argval) is str:
            earlier |= {one.argval} - surely_stored
        elif type(one.argval) is CodeType:
            earlier |= _reads_in(one.argval).earlier - surely_stored
    return Reads(frozenset(earlier), frozenset(earlier & stored))
