"""Tell an exception that is ending a program from one that the program handles.

Suppose that a rank raises an error, and its `finally` block waits in a barrier. Nothing reports the
error, and the job seems to hang. The same can happen in an `__exit__`, or an `except` that raises
again. But a healthy rank also waits inside `except` blocks, for example after StopIteration.
`worker/rank_errors.py` asks `will_escape`, which tells the two cases apart by reading the source of
the frames that the exception has yet to pass. `awaits_interrupt` reads the stack in the same way.
"""

from __future__ import annotations

import ast
import contextlib
import inspect
import linecache
import sys
import threading
import traceback
from collections.abc import Iterator, Sequence
from types import CodeType, FrameType

from unbroken.core.interpreter.installed import is_in_site_packages
from unbroken.diagnosis.stacks import Frame

_TRY_STAR: type[ast.Try] = getattr(ast, "TryStar", ast.Try)
"""A statement with `except*` has the fields of `ast.Try`. Python 3.10 has none."""

_ENTRY_POINTS = ("unbroken/worker/script.py", "unbroken/worker/spawned.py")
"""These modules catch an exception only to report it and to exit."""

_EXITS = ("exit", "_exit", "quit")


def handled_errors(thread_id: int) -> Iterator[Exception]:
    """Yield the exceptions that another thread is handling, the newest first."""
    found = sys._current_exceptions().get(thread_id)
    error = found[1] if isinstance(found, tuple) else found  # a tuple before Python 3.12
    if error is None and not threading.main_thread().is_alive():  # exit handlers are running
        error = getattr(sys, "last_value", None)
    return with_context(error)


def with_context(error: BaseException | None) -> Iterator[Exception]:
    """Yield an exception, and those that were being handled when it was raised."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, Exception):
            yield error
        error = None if error.__suppress_context__ else error.__context__


def will_escape(error: BaseException) -> bool:
    """Return True if no handler on the stack is going to recover from this exception."""
    trace = error.__traceback__
    if trace is None or isinstance(error, StopIteration):  # a `for` statement catches that
        return False
    kind: type | None = type(error)  # a handler may raise another type; None if that is unknown
    for frame, block in _blocks_ahead(trace.tb_frame, trace.tb_lineno):
        if isinstance(block, ast.With):
            if any(_catches(name, frame, kind) for name in _suppressed(block)):
                return False
            continue
        handler = next((one for one in block.handlers if _catches(one.type, frame, kind)), None)
        if handler is None:
            continue
        if not _always_fails(handler.body):
            return False
        match handler.body[-1]:
            case ast.Raise(exc=ast.Call(func=name)):
                kind = value if isinstance(value := _look_up(name, frame), type) else None
    return kind is not StopIteration


def awaits_interrupt(frame: FrameType) -> bool:
    """Return True if a KeyboardInterrupt in this frame would reach a handler that is meant for it.

    The handler must name KeyboardInterrupt. Any such handler of the script counts. A library's
    counts only if it goes on, for example to save its model. Lightning's handler exits with an
    error, so the handlers around it are never reached.
    """
    for outer, block in _blocks_ahead(frame, frame.f_lineno):
        if outer.f_globals.get("__name__", "").partition(".")[0] == "unbroken":
            continue
        if isinstance(block, ast.With):
            if any(_names_interrupt(name, outer) for name in _suppressed(block)):
                return True
            continue
        for handler in block.handlers:
            if not _names_interrupt(handler.type, outer):
                continue
            if not (is_in_site_packages(outer.f_code.co_filename) and _always_fails(handler.body)):
                return True
            # Only a bare `raise` passes the interrupt on to the handlers around this one.
            if not isinstance(last := handler.body[-1], ast.Raise) or last.exc is not None:
                return False
    return False


def _names_interrupt(name: ast.expr | None, frame: FrameType) -> bool:
    if isinstance(name, ast.Tuple):
        return any(_names_interrupt(one, frame) for one in name.elts)
    return name is not None and _look_up(name, frame) is KeyboardInterrupt


def _blocks_ahead(first: FrameType, line: int) -> Iterator[tuple[FrameType, ast.Try | ast.With]]:
    """Yield the statements that an exception at this line has yet to pass, the innermost first."""
    callers = traceback.walk_stack(first.f_back) if first.f_back else ()
    for frame, at in [(first, line), *callers]:
        file = frame.f_code.co_filename
        if Frame(file, line, "").module in _ENTRY_POINTS:
            return
        # contextlib catches a generator's exception only to let the `with` statement raise it.
        if file != contextlib.__file__:
            for block in reversed(_blocks_around(frame.f_code, at)):
                yield frame, block


def _blocks_around(code: CodeType, line: int) -> list[ast.Try | ast.With]:
    """Return the statements whose body has this line, the outermost first."""
    lines, first = linecache.getlines(code.co_filename), 1
    # A trainer's whole module takes a tenth of a second to parse.
    if code.co_name != "<module>":
        first = code.co_firstlineno
        lines = lines[first - 1 :]
    try:
        source = "".join(lines if first == 1 else inspect.getblock(lines))
        # An indented function, such as a method, parses only inside a block.
        if source[:1].isspace() and first > 1:
            source, first = f"if True:\n{source}", first - 1
        tree = ast.parse(source)
    except Exception:  # noqa: BLE001  a lambda or a comprehension, which has no such statement
        return []
    line -= first - 1
    return [
        node
        for node in ast.walk(tree)
        if isinstance(node, (ast.Try, ast.With, _TRY_STAR))
        and node.body[0].lineno <= line <= (node.body[-1].end_lineno or 0)
    ]


def _catches(name: ast.expr | None, frame: FrameType, kind: type | None) -> bool:
    """Return True if `except name` catches this kind of exception, or if either is not known."""
    if isinstance(name, ast.Tuple):
        return any(_catches(one, frame, kind) for one in name.elts)
    caught = None if name is None else _look_up(name, frame)
    return kind is None or not isinstance(caught, type | tuple) or issubclass(kind, caught)


def _look_up(name: ast.expr, frame: FrameType) -> object:
    """Return the value of a global name such as `torch.OutOfMemoryError`, or None."""
    first, *attributes = ast.unparse(name).split(".")
    value = frame.f_globals.get(first, frame.f_builtins.get(first))
    for attribute in attributes:
        value = getattr(value, attribute, None)
    return value


def _always_fails(body: Sequence[ast.stmt]) -> bool:
    """Return True if these statements end by raising, or by an exit with an error."""
    leaving = ast.Return | ast.Continue | ast.Break
    if any(isinstance(node, leaving) for one in body for node in ast.walk(one)):
        return False
    match body[-1:]:
        case [ast.Raise(exc=ast.Call() as call)] if _name(call) == "SystemExit":
            return _has_error_code(call)
        case [ast.Raise()]:
            return True
        case [ast.Expr(value=ast.Call() as call)]:
            return _name(call) in _EXITS and _has_error_code(call)
        case [ast.If(body=first, orelse=second)]:
            return _always_fails(first) and _always_fails(second)
    return False


def _has_error_code(call: ast.Call) -> bool:
    return any(not isinstance(code, ast.Constant) or code.value for code in call.args)


def _suppressed(block: ast.With) -> list[ast.expr]:
    """Return the exceptions that a `with suppress(...)` names."""
    calls = [item.context_expr for item in block.items if isinstance(item.context_expr, ast.Call)]
    return [name for call in calls if _name(call) == "suppress" for name in call.args]


def _name(call: ast.Call) -> str:
    return ast.unparse(call.func).rpartition(".")[2]
