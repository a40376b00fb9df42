"""Keep a restore from bringing back what the script's signal handlers have noted.

    def on_sigterm(number, frame):
        global is_preempted
        is_preempted = True

The snapshot of a stop has that flag set, and a launch that got it back would stop again at once.
This module reads the source of the installed handlers, and of the functions that they call, to find
their *flags*. It knows these forms:

    flag = True         self.signal = number      state["stop"] = True      setattr(x, "stop", True)
    self.count += 1     received.append(number)   tensor.fill_(1)

Training may assign the same variable, as when a handler sets `self.epoch = 999`. So a restored
value is dropped only if it is the one that the handler writes.

A trainer's callback may likewise cache its answer about a stop file or a time limit, and stop the
trainer by it. Such an attribute counts as a flag too.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import inspect
import linecache
import signal
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from types import CodeType, FunctionType, MethodType
from typing import Any, NamedTuple, cast

from unbroken.state.discovery.origins import LIBRARIES
from unbroken.worker.preempt import StopRequest

_MAX_CALL_DEPTH = 2
_TRAINER_FLAGS = frozenset(("should_stop", "should_training_stop"))
CLOCKS_AND_FILES = frozenset(
    ("time", "monotonic", "perf_counter", "now", "exists", "isfile", "is_file", "is_set")
)
_ABSENT: Any = object()

_Undo = Callable[[], None]


@contextlib.contextmanager
def keeping_signal_flags(
    objects: Iterable[Any] = (), *, clears_tensors: bool = False
) -> Iterator[None]:
    """Give the handlers' flags their present values back, after the restore in the `with` block.

    Args:
        objects: The script's objects that are restored, which may have cached an answer.
        clears_tensors: Also zero a flag that is a tensor. Tensors are loaded before the block, so
            their earlier values are unknown.
    """
    undos = [
        undo
        for number in signal.valid_signals()
        for handler in _functions_behind(signal.getsignal(number), number)
        for undo in _Handler(handler, number, clears_tensors).undos()
    ]
    undos += [
        functools.partial(_clear, owner, name)
        for owner in objects
        for name in _cached_answers(cast(Any, type(owner)))
        if getattr(owner, "__dict__", {}).get(name) is not True
    ]
    yield
    for undo in undos:
        with contextlib.suppress(Exception):  # the script's object may refuse the assignment
            undo()


def _clear(owner: Any, name: str) -> None:
    if vars(owner).get(name) is True:
        vars(owner)[name] = False


@functools.cache
def _cached_answers(kind: Any) -> frozenset[str]:
    """Return the attributes that a class sets from a clock or a file, and stops its trainer by.

    An example is `self.is_late = time.time() > limit`, if a method that uses `should_stop` reads
    `is_late`, by itself or through a method that it calls.
    """
    methods = {
        name: inspect.unwrap(method).__code__
        for base in reversed(kind.__mro__)
        if str(base.__module__).partition(".")[0] not in LIBRARIES
        for name, method in vars(base).items()
        if type(method) is FunctionType and type(inspect.unwrap(method)) is FunctionType
    }
    stopping = [code for code in methods.values() if _TRAINER_FLAGS.intersection(code.co_names)]
    stopping += [methods[name] for code in stopping for name in code.co_names if name in methods]
    read = {name for code in stopping for name in code.co_names}
    found = set()
    for node in (node for code in methods.values() if read for node in _nodes_of(code)):
        match node:
            case ast.Assign(value=source):
                statements: list[ast.stmt] = [node]
            case ast.If(test=source, body=statements):
                pass
            case _:
                continue
        if any(getattr(part, "attr", "") in CLOCKS_AND_FILES for part in ast.walk(source)):
            assigned = (one.targets[0] for one in statements if isinstance(one, ast.Assign))
            found |= {target.attr for target in assigned if isinstance(target, ast.Attribute)}
    return frozenset(found & read - _TRAINER_FLAGS)


def _functions_behind(handler: Any, number: int) -> list[Any]:
    """Return the script's functions and bound methods that a call of `handler` runs."""
    if isinstance(owner := getattr(handler, "__self__", None), StopRequest):
        inner = owner.chained_handlers(number)
    elif isinstance(handler, functools.partial):
        inner = [handler.func]
    elif isinstance(handler, FunctionType | MethodType):
        return [] if str(handler.__module__).partition(".")[0] in LIBRARIES else [handler]
    elif type(handler).__name__ == "_HandlersCompose":  # Lightning's chain
        inner = handler.signal_handlers
    else:
        is_object = callable(handler) and isinstance(handler.__call__, MethodType)
        inner = [handler.__call__] if is_object else []
    return [function for one in inner for function in _functions_behind(one, number)]


class _Slot(NamedTuple):
    """A variable, an attribute or an item."""

    read: Callable[[], Any]
    write: Callable[[Any], None]


class _Handler:
    """One function that runs when the signal `number` arrives."""

    def __init__(self, function: Any, number: int, clears_tensors: bool, depth: int = 0) -> None:
        self._function = inspect.unwrap(getattr(function, "__func__", function))
        self._owner = getattr(function, "__self__", _ABSENT)
        self._number = number
        self._clears_tensors = clears_tensors
        self._depth = depth

    def undos(self) -> list[_Undo]:
        """Return, for each flag, a function that gives it its present value back."""
        found: list[_Undo] = []
        for node in _nodes_of(getattr(self._function, "__code__", None)):
            # Most statements concern local variables, or objects that do not exist yet.
            with contextlib.suppress(Exception):
                found += self._undos_of(node)
        return found

    def _undos_of(self, node: ast.AST) -> list[_Undo]:
        match node:
            case ast.Assign(targets=[target], value=value):
                return self._assigned(target, self._written(value))
            case ast.AugAssign(target=target, op=ast.Add(), value=ast.Constant(value=1)):
                return self._assigned(target, lambda restored: type(restored) is int)
            case ast.Call(func=ast.Name(id="setattr"), args=[owner, ast.Constant(name), value]):
                return self._assigned(ast.Attribute(owner, str(name)), self._written(value))
            case ast.Call(func=ast.Attribute(value=owner, attr="append" | "add"), args=[value]):
                return _collected(self._slot(owner).read(), self._written(value))
            case ast.Call(func=ast.Attribute(value=owner, attr="fill_")):
                return self._filled(self._slot(owner).read())
            case ast.Call(func=function) if self._depth < _MAX_CALL_DEPTH:
                return [
                    undo
                    for callee in _functions_behind(self._slot(function).read(), self._number)
                    for undo in _Handler(
                        callee, self._number, self._clears_tensors, self._depth + 1
                    ).undos()
                ]
        return []

    def _assigned(self, target: ast.expr, is_written: Callable[[Any], bool]) -> list[_Undo]:
        if isinstance(target, ast.Subscript):
            container = self._slot(target.value).read()
            if hasattr(container, "fill_"):
                return self._filled(container)
        slot = self._slot(target)
        before = slot.read()
        return [lambda: slot.write(before) if is_written(slot.read()) else None]

    def _filled(self, tensor: Any) -> list[_Undo]:
        is_flag = self._clears_tensors and tensor.numel() == 1
        return [tensor.zero_] if is_flag else []

    def _written(self, value: ast.expr) -> Callable[[Any], bool]:
        """Return a test of whether a restored value is the result of this expression."""
        if isinstance(value, ast.Constant):
            # `self.is_training = False` is also what training may have assigned last.
            written = value.value or _ABSENT
            return lambda restored: type(restored) is type(written) and restored == written
        # Anything else counts only as the signal's number or name.
        names = signal.Signals.__members__
        return lambda restored: (
            (isinstance(restored, int) and restored == self._number)
            or (isinstance(restored, str) and restored in names)
        )

    def _slot(self, node: ast.expr) -> _Slot:
        """Return the place that an expression names. Raises for a local variable."""
        match node:
            case ast.Attribute(value=base, attr=name):
                owner = self._slot(base).read()
                return _Slot(lambda: getattr(owner, name), functools.partial(setattr, owner, name))
            case ast.Subscript(value=base, slice=ast.Constant(key)):
                return _item(self._slot(base).read(), key)
            case ast.Name(id=name):
                return self._variable(name)
        raise LookupError

    def _variable(self, name: str) -> _Slot:
        code = self._function.__code__
        if name in code.co_freevars:
            cell = self._function.__closure__[code.co_freevars.index(name)]
            write = functools.partial(setattr, cell, "cell_contents")
            return _Slot(lambda: cell.cell_contents, write)
        if self._owner is not _ABSENT and code.co_varnames[:1] == (name,):
            return _item([self._owner], 0)
        if name in (*code.co_varnames, *code.co_cellvars):
            raise LookupError
        return _item(self._function.__globals__, name)


def _item(container: Any, key: Any) -> _Slot:
    if isinstance(container, dict) and key not in container:  # as for `state.get("stop")`
        return _Slot(lambda: container.get(key), lambda _: container.pop(key))
    return _Slot(lambda: container[key], functools.partial(container.__setitem__, key))


def _collected(container: Any, is_written: Callable[[Any], bool]) -> list[_Undo]:
    """Return the undo for a list, deque or set to which a handler adds an item."""
    if not isinstance(container, list | deque | set):
        return []
    before = list(container)
    refill = container.update if isinstance(container, set) else container.extend

    def undo() -> None:
        if all(map(is_written, container)):
            container.clear()
            refill(before)

    return [undo]


@functools.cache
def _nodes_of(code: CodeType | None) -> list[ast.AST]:
    """Return the syntax nodes of a function, or none if its source is not available."""
    if code is None:
        return []
    try:
        tree = ast.parse("".join(linecache.getlines(code.co_filename)))
    except (SyntaxError, ValueError):
        return []
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.Lambda):
            first = min(one.lineno for one in (node, *getattr(node, "decorator_list", ())))
            if (first, getattr(node, "name", "<lambda>")) == (code.co_firstlineno, code.co_name):
                return list(ast.walk(node))
    return []
