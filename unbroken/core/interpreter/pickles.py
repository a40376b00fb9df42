"""Parse a pickle into a description without importing or calling anything.

Unpickling a foreign checkpoint could run any code. Here a class becomes a `Global`, a call a `Made`
and a dict a `Table`. Start at `describe_pickle`.

This reads both `torch.save` files and DCP metadata. It supports the opcodes that protocols 2 to 5
use for data, and raises Damaged for others. The input is untrusted: the description's size is
bounded by the input's, and one whose shared references would expand into far more values is
refused.
"""

from __future__ import annotations

import itertools
import pickletools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from unbroken.core.errors import Damaged

MAX_VALUES = 1 << 24
"""Limit on the values in one pickle, with shared references expanded. A tensor takes about 20."""

_MAX_DEPTH = 200


@dataclass(eq=False, slots=True)
class Global:
    """A class or function by name, "torch.Size"."""

    name: str


@dataclass(eq=False, slots=True)
class Made:
    """A recorded call of `kind` with `args`, and the items and state that the pickle would put into
    its result.
    """

    kind: Any
    args: Any
    state: Any = None
    pairs: list[tuple[Any, Any]] = field(default_factory=list)
    items: list[Any] = field(default_factory=list)

    @property
    def name(self) -> str:
        """The name of its class or function; "" where it is called through something else."""
        return self.kind.name if isinstance(self.kind, Global) else ""


@dataclass(eq=False, slots=True)
class Table:
    """A dict, as pairs: no key is hashed."""

    pairs: list[tuple[Any, Any]] = field(default_factory=list)

    def get(self, key: str) -> Any:
        """Return the value of a string key, or None."""
        return next(
            (value for name, value in self.pairs if isinstance(name, str) and name == key), None
        )


@dataclass(eq=False, slots=True)
class Elsewhere:
    """A reference by id to data outside the pickle, such as a tensor's storage."""

    id: Any


_MARK: Any = object()
_CONSTANT = {"NONE": None, "NEWTRUE": True, "NEWFALSE": False}
_EMPTY: dict[str, Callable[[], Any]] = {
    "EMPTY_TUPLE": tuple,
    "EMPTY_LIST": list,
    "EMPTY_DICT": Table,
}
_ARGUMENT = frozenset({
    "INT", "BININT", "BININT1", "BININT2", "LONG", "LONG1", "LONG4", "FLOAT", "BINFLOAT", "STRING",
    "BINSTRING", "SHORT_BINSTRING", "UNICODE", "BINUNICODE", "SHORT_BINUNICODE", "BINUNICODE8",
    "BINBYTES", "SHORT_BINBYTES", "BINBYTES8",
})  # fmt: skip
_TUPLES = {"TUPLE1": 1, "TUPLE2": 2, "TUPLE3": 3}


class _Machine:
    def __init__(self, path: str) -> None:
        self.stack: list[Any] = []
        self._memo: dict[int, Any] = {}
        self._path = path

    def step(self, name: str, argument: Any) -> None:
        """Apply one opcode to the stack."""
        stack = self.stack
        if name in _ARGUMENT:
            stack.append(argument)
        elif name in _CONSTANT:
            stack.append(_CONSTANT[name])
        elif name in _EMPTY:
            stack.append(_EMPTY[name]())
        elif name in _TUPLES:
            stack.append(tuple(reversed([self._pop() for _ in range(_TUPLES[name])])))
        elif name == "MARK":
            stack.append(_MARK)
        elif name in ("BINPUT", "LONG_BINPUT", "PUT"):
            self._memo[argument] = self._top()
        elif name == "MEMOIZE":
            self._memo[len(self._memo)] = self._top()
        elif name in ("BINGET", "LONG_BINGET", "GET"):
            stack.append(self._memo[argument])
        elif name not in ("PROTO", "FRAME", "STOP"):
            self._other(name, argument)

    def _other(self, name: str, argument: Any) -> None:
        stack = self.stack
        match name:
            case "TUPLE":
                stack.append(tuple(self._since_mark()))
            case "LIST":
                stack.append(self._since_mark())
            case "DICT":
                stack.append(Table(_in_pairs(self._since_mark())))
            case "EMPTY_SET":
                stack.append(Made(Global("builtins.set"), ()))
            case "FROZENSET":
                stack.append(Made(Global("builtins.frozenset"), (), items=self._since_mark()))
            case "BYTEARRAY8":
                stack.append(Made(Global("builtins.bytearray"), (bytes(argument),)))
            case "APPEND":
                self._extend([self._pop()])
            case "APPENDS" | "ADDITEMS":
                self._extend(self._since_mark())
            case "SETITEM":
                value, key = self._pop(), self._pop()
                self._set([(key, value)])
            case "SETITEMS":
                self._set(_in_pairs(self._since_mark()))
            case "POP":
                self._pop()
            case "GLOBAL":
                stack.append(Global(_spelled(*argument.split(" ", 1))))
            case "STACK_GLOBAL":
                attribute, module = self._pop(), self._pop()
                stack.append(
                    Global(
                        _spelled(module, attribute)
                        if isinstance(module, str) and isinstance(attribute, str)
                        else "?"
                    )
                )
            case "REDUCE" | "NEWOBJ":
                args, kind = self._pop(), self._pop()
                stack.append(Made(kind, args))
            case "NEWOBJ_EX":
                named = self._pop()
                args = self._pop()
                kind = self._pop()
                stack.append(Made(kind, (args, named)))
            case "BUILD":
                state, target = self._pop(), self._top()
                if not isinstance(target, Made):
                    raise self._damaged("BUILD of something that is not an object")
                target.state = state if target.state is None else (target.state, state)
            case "BINPERSID":
                stack.append(Elsewhere(self._pop()))
            case _:
                raise self._damaged(f"holds the opcode {name}, which plain data does not need")

    def _damaged(self, reason: str) -> Damaged:
        return Damaged(self._path, f"is not a valid pickle: {reason}")

    def _top(self) -> Any:
        if not self.stack or self.stack[-1] is _MARK:
            raise self._damaged("a required value is missing")
        return self.stack[-1]

    def _pop(self) -> Any:
        value = self._top()
        self.stack.pop()
        return value

    def _since_mark(self) -> list[Any]:
        values: list[Any] = []
        while self.stack and self.stack[-1] is not _MARK:
            values.append(self.stack.pop())
        if not self.stack:
            raise self._damaged("a mark is missing")
        self.stack.pop()
        return values[::-1]

    def _extend(self, values: list[Any]) -> None:
        target = self._top()
        if not isinstance(target, list | Made):
            raise self._damaged("items for something that is not a list")
        (target if isinstance(target, list) else target.items).extend(values)

    def _set(self, pairs: list[tuple[Any, Any]]) -> None:
        target = self._top()
        if not isinstance(target, Table | Made):
            raise self._damaged("keys for something that is not a dict")
        target.pairs.extend(pairs)


def _spelled(module: str, attribute: str) -> str:
    """Python 2 wrote "__builtin__", and pickles of protocol 2 still do."""
    return f"{'builtins' if module == '__builtin__' else module}.{attribute}"


def _in_pairs(values: list[Any]) -> list[tuple[Any, Any]]:
    return list(zip(values[::2], values[1::2], strict=True))


def describe_pickle(data: bytes, path: str) -> Any:
    """Parse a pickle into a description, at about 3 us per opcode and with memory proportional to
    `data`. Raises Damaged.
    """
    machine = _Machine(path)
    try:
        # `genops` ends after STOP, and raises ValueError if there is none.
        for opcode, argument, _ in pickletools.genops(data):
            machine.step(opcode.name, argument)
    except (
        ValueError,
        KeyError,
        IndexError,
        UnicodeDecodeError,
        OverflowError,
        AttributeError,
        TypeError,
    ) as error:
        raise Damaged(path, f"is not a valid pickle: {error}") from error
    if len(machine.stack) != 1 or machine.stack[0] is _MARK:
        raise Damaged(path, "is not a valid pickle: it has no valid end")
    _require_small(machine.stack[0], path)
    return machine.stack[0]


def inner(value: Any) -> Iterator[Any]:
    """Yield a description's direct children."""
    if isinstance(value, list | tuple):
        yield from value
    elif isinstance(value, Elsewhere):
        yield value.id
    elif isinstance(value, Made):
        yield from (value.kind, value.args, value.state, *value.items)
    if isinstance(value, Table | Made):
        yield from itertools.chain.from_iterable(value.pairs)


def everything(value: Any) -> Iterator[Any]:
    """Yield a description and everything within it. A shared container is visited once."""
    seen, waiting = set(), [value]
    while waiting:
        one = waiting.pop()
        if isinstance(one, list | tuple | Table | Made | Elsewhere):
            if id(one) in seen:
                continue
            seen.add(id(one))
            waiting.extend(inner(one))
        yield one


def _require_small(value: Any, path: str) -> None:
    """Raise Damaged for a description that is cyclic, nested too deeply, or expands to too many
    values.
    """
    known: dict[int, int] = {}
    open_now: set[int] = set()

    def count(one: Any, depth: int) -> int:
        if not isinstance(one, list | tuple | Table | Made | Elsewhere):
            return 1
        if id(one) in known:
            return known[id(one)]
        if id(one) in open_now or depth > _MAX_DEPTH:
            raise Damaged(
                path,
                f"is not a valid pickle: it holds itself, or is nested more than {_MAX_DEPTH} deep",
            )
        open_now.add(id(one))
        # Drop references to an enclosing object, such as the parent of an OmegaConf node.
        if isinstance(one, Table):
            one.pairs = [
                (key, None if isinstance(child, Made) and id(child) in open_now else child)
                for key, child in one.pairs
            ]
        total = 1 + sum(count(child, depth + 1) for child in inner(one))
        open_now.discard(id(one))
        known[id(one)] = total
        return total

    if count(value, 0) > MAX_VALUES:
        raise Damaged(
            path, f"describes more than {MAX_VALUES} values, which is implausible for its size"
        )
