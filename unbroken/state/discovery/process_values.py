"""Tell from the source whether a plain value describes the process, and must not be restored.

    if not self.is_open:
        self.file, self.is_open = open(name, "a"), True     # a guard
    self.train_time += time.time() - began                  # a duration
    if step == 100:
        self.is_frozen, self.mask_time = True, 0.5          # training state

A restart lacks `file`. With `is_open` restored, it would write to a file that it has not opened.
With `train_time`, it would be at its time limit at once. Without the last two, it would train
another model, although their types, names and neighbours look the same.

Variables, attributes and keys are matched by name alone.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, cast

_ADDS_ITEM = ("add", "append", "extend", "setdefault", "update")
_CLOCK = re.compile(r"(?i)(^|_)(timer?|clock|counter|monotonic|(utc)?now|elapsed|seconds)(_ns)?$")
"""The functions that read a clock, such as `perf_counter` and `get_time`."""

_Names = Callable[[ast.AST], set[str]]


def names_in_path(path: str) -> list[str]:
    """Return "trainer", "logs" and "train" for `trainer.logs['train'][0]`."""
    return re.findall(r"[^\W\d]\w*", path)


@functools.lru_cache(maxsize=1024)
def files_of_class(cls: Any) -> frozenset[str]:
    """Return the source files of a class's methods, and that of the main script."""
    members = (member for base in cls.__mro__ for member in vars(base).values())
    methods = map(inspect.unwrap, filter(inspect.isfunction, members))
    main = getattr(sys.modules["__main__"], "__file__", "")
    return frozenset(
        [main, *(one.__code__.co_filename for one in filter(inspect.isfunction, methods))]
    )


@functools.lru_cache(maxsize=1024)
def may_guard(name: str, flag: bool | None, unsaved: frozenset[str], files: frozenset[str]) -> bool:
    """Return False if these source files assign `name`, but not as a guard of one of `unsaved`.

    A guard is assigned together with its object, and is tested where that is made or used. `flag`
    is the value, if it is a bool.
    """
    nodes = _nodes_of(files, name)
    blocks = [
        block
        for node in nodes
        for field in ("body", "orelse", "finalbody")
        if type(block := getattr(node, field, None)) is list
        if getattr(node, "name", "") != "__init__"
    ]
    assignments = [
        (one, block)
        for block in blocks
        for one in block
        if not hasattr(one, "body") and name in _assigned(one)
        if flag is None or getattr(getattr(one, "value", None), "value", None) is not (not flag)
    ]
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef)]
    # A function that opens the file only if necessary has a guard of its own.
    openers = [one for one in functions if _assigned(one).isdisjoint(_tested(one))]
    is_assigned_together = any(
        unsaved & _reached(_made, openers, [one, *(s for s in block if name not in _assigned(s))])
        for one, block in assignments
        if not isinstance(one, ast.AugAssign)  # a counter
    )
    return not assignments or (
        is_assigned_together
        and any(unsaved & _reached(_mentioned, functions, one) for one in _branches(blocks, name))
    )


@functools.lru_cache(maxsize=1024)
def may_be_from_clock(name: str, files: frozenset[str]) -> bool:
    """Return False if these source files assign `name`, but never from a clock's reading."""
    flows = list(_flows(_nodes_of(files, name)))
    timed = {one for _, value in flows for one in _called(value) if _CLOCK.search(one)}
    sources = [(targets, _mentioned(value)) for targets, value in flows]
    num_known = 0
    while len(timed) > num_known:
        num_known = len(timed)
        timed.update(*(targets for targets, names in sources if names & timed))
    return not any(name in targets for targets, _ in flows) or name in timed


def _flows(nodes: list[ast.AST]) -> Iterator[tuple[set[str], ast.AST]]:
    """Yield each expression with the variables, parameters or function that get its value."""
    functions = {node.name: node for node in nodes if isinstance(node, ast.FunctionDef)}
    for node in nodes:
        match node:
            case ast.Assign() | ast.AugAssign() | ast.Expr() | ast.AnnAssign(value=ast.expr()):
                yield _assigned(node), cast(ast.expr, node.value)
            case ast.FunctionDef(name):
                yield from (({name}, one) for one in ast.walk(node) if isinstance(one, ast.Return))
            case ast.Call(function) if called := functions.get(_name_of(function)):
                names = {one.arg for one in called.args.args + called.args.kwonlyargs} - {"self"}
                yield from ((names, argument) for argument in (*node.args, *node.keywords))


def _nodes_of(files: Iterable[str], name: str) -> list[ast.AST]:
    """Return the syntax of the files that mention a name."""
    nodes: list[ast.AST] = []
    for text in ("".join(linecache.getlines(file)) for file in files):
        # The file may have been edited since its import.
        with suppress(SyntaxError, ValueError, RecursionError):
            nodes += ast.walk(ast.parse(text)) if name in text else ()
    return nodes


def _branches(blocks: Iterable[list[ast.stmt]], name: str) -> Iterator[list[ast.stmt]]:
    """Yield the code that depends on each test of `name`, or of a property for `_name`."""
    for block in blocks:
        for number, one in enumerate(block):
            if isinstance(one, ast.If) and {name, name.lstrip("_")} & _mentioned(one.test):
                leaves = isinstance(one.body[-1], ast.Return | ast.Continue)
                yield block[number:] if leaves else [one]


def _reached(names: _Names, functions: Sequence[ast.FunctionDef], code: list[ast.stmt]) -> set[str]:
    """Return the `names` of some statements, and of those `functions` that they may call."""
    todo = list(code)
    for node in todo:
        called = _mentioned(node)
        todo += [one for one in functions if one.name in called and one not in todo]
    return set().union(*map(names, todo))


def _name_of(node: ast.AST) -> str:
    match node:
        case ast.Name(name) | ast.Attribute(attr=name) | ast.Constant(str(name)):
            return name
        case ast.Subscript(value, key):
            return _name_of(key if isinstance(key, ast.Constant) else value) or _name_of(value)
    return ""


def _mentioned(code: ast.AST) -> set[str]:
    return set(map(_name_of, ast.walk(code))) - {""}


def _called(code: ast.AST) -> set[str]:
    return {_name_of(node.func) for node in ast.walk(code) if isinstance(node, ast.Call)}


def _tested(code: ast.AST) -> set[str]:
    tests = (node.test for node in ast.walk(code) if isinstance(node, ast.If))
    return set().union(*map(_mentioned, tests))


def _assigned(code: ast.AST) -> set[str]:
    """Return the names that get a value, or a further item."""
    return {
        _name_of(node.value if isinstance(node, ast.Attribute) and is_addition else node)
        for node in ast.walk(code)
        if (is_addition := getattr(node, "attr", "") in _ADDS_ITEM)
        or isinstance(getattr(node, "ctx", None), ast.Store)
    }


def _made(code: ast.AST) -> set[str]:
    """Like `_assigned`, without what only gets a constant, as in `self.file = None`."""
    statements = (node for node in ast.walk(code) if isinstance(node, ast.stmt))
    simple = (node for node in statements if not hasattr(node, "body"))
    return set().union(*(_assigned(one) for one in simple if not _is_constant(one)))


def _is_constant(statement: ast.stmt) -> bool:
    parts = ast.walk(getattr(statement, "value", None) or statement)
    return not any(isinstance(part, ast.Name) for part in parts)
