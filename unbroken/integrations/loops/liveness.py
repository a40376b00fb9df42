"""Find the variables that may be read later, before they are assigned again.

No other needs to be saved, such as a step's logits.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

Function = ast.FunctionDef
Scope = ast.Module | Function
Loop = ast.For | ast.While
Names = frozenset[str]

ALL_VARIABLES = "*"
"""Stands for all variables, before a call such as `locals()`."""

_READ_ALL = ("locals", "globals", "eval", "exec")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_NONE = Names()


class _Exits(NamedTuple):
    """What is live where `break`, `continue` and an exception lead."""

    after_break: Names = _NONE
    after_continue: Names = _NONE
    after_error: Names = _NONE


class Liveness:
    """The analysis of one function or module. When in doubt, a variable is live."""

    def __init__(self, scope: Scope) -> None:
        self._around: dict[ast.stmt, Names] = {}
        self._at_head: dict[ast.stmt, Names] = {}
        self._after: dict[ast.stmt, Names] = {}
        self._captured = Names().union(*map(_reads, _closures(scope))) - {ALL_VARIABLES}
        self._block(scope.body, _NONE, _Exits())

    def at_head(self, loop: Loop) -> Names:
        """Return what is live between two iterations."""
        return self._at_head[loop] | self._captured

    def around(self, statement: ast.stmt) -> Names:
        """Return what is live before a statement or after it."""
        return self._around[statement] | self._captured

    def after(self, statement: ast.stmt) -> Names:
        return self._after[statement] | self._captured

    def at_line(self, line: int) -> Names:
        """Return what is live around the innermost statement on a line."""
        spanning = [one for one in self._around if one.lineno <= line <= (one.end_lineno or 0)]
        return (
            self.around(max(spanning, key=lambda one: (one.lineno, one.col_offset)))
            if spanning
            else Names({ALL_VARIABLES})
        )

    def _block(self, statements: Sequence[ast.stmt], live: Names, exits: _Exits) -> Names:
        for statement in reversed(statements):
            before = self._statement(statement, live, exits) | exits.after_error
            self._around[statement] = before | live
            self._after[statement] = live
            live = before
        return live

    def _statement(self, node: ast.stmt, live: Names, exits: _Exits) -> Names:
        match node:
            case ast.Break():
                return exits.after_break
            case ast.Continue():
                return exits.after_continue
            case ast.Return() | ast.Raise():
                return _reads(node)
            case ast.If():
                return (
                    _reads(node.test)
                    | self._block(node.body, live, exits)
                    | self._block(node.orelse, live, exits)
                )
            case ast.For() | ast.While():
                return self._loop(node, live, exits)
            case ast.With():
                targets = [item.optional_vars for item in node.items if item.optional_vars]
                return (self._block(node.body, live, exits) - assigned_names(targets)).union(
                    *map(_reads, node.items)
                )
            case ast.Assign():
                return (live - assigned_names(node.targets)) | _reads(node)
            case ast.AnnAssign() if node.value is not None:
                return (live - assigned_names([node.target])) | _reads(node)
            case ast.FunctionDef() | ast.ClassDef():
                return (live - {node.name}) | _reads(node)
            case ast.Match():
                return _reads(node).union(
                    live, *(self._block(case.body, live, exits) for case in node.cases)
                )
        if hasattr(node, "finalbody"):  # `try`, also with `except*`
            return self._try(node, live, exits)  # type: ignore[arg-type]
        return live | _reads(node)

    def _loop(self, node: Loop, live: Names, exits: _Exits) -> Names:
        head = self._block(node.orelse, live, exits)
        if isinstance(node, ast.While):
            is_endless = isinstance(node.test, ast.Constant) and bool(node.test.value)
            head = _NONE if is_endless else head | _reads(node.test)
        targets = [node.target] if isinstance(node, ast.For) else []
        # The first pass finds the head, and the second the statements that lead back to it.
        for _ in range(2):
            body = self._block(
                node.body, head, exits._replace(after_break=live, after_continue=head)
            )
            head = head.union(body - assigned_names(targets), *map(_reads, targets))
        self._at_head[node] = head
        return head | _reads(node.iter) if isinstance(node, ast.For) else head

    def _try(self, node: ast.Try, live: Names, exits: _Exits) -> Names:
        live = self._block(node.finalbody, live, exits)
        exits = exits._replace(after_error=exits.after_error.union(*map(_reads, node.finalbody)))
        handled = exits.after_error.union(
            *(self._block(handler.body, live, exits) - {handler.name} for handler in node.handlers)
        )
        return self._block(
            node.body, self._block(node.orelse, live, exits), exits._replace(after_error=handled)
        )


def _closures(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the functions that may be called at any later time.

    One that a loop defines is taken to be called in that iteration.
    """
    for child in ast.iter_child_nodes(node):
        if isinstance(child, (*_FUNCTIONS, ast.GeneratorExp)):
            yield child
        elif isinstance(child, ast.For | ast.While):
            yield from _closures_before_inner_loops(child)
        else:
            yield from _closures(child)


def _closures_before_inner_loops(loop: Loop) -> Iterator[ast.AST]:
    """A function that is defined at the start of an epoch is called in its steps."""
    has_inner = any(
        isinstance(node, ast.For | ast.While)
        for statement in loop.body
        for node in ast.walk(statement)
    )
    statements = loop.body if has_inner else []
    for statement in statements:
        if isinstance(statement, ast.For | ast.While):
            yield from _closures_before_inner_loops(statement)
        elif isinstance(statement, ast.FunctionDef):
            yield statement


def _reads(node: ast.AST) -> Names:
    """Return the variables of the enclosing scope that a node may read."""
    if isinstance(node, ast.Name):
        return (
            _NONE
            if isinstance(node.ctx, ast.Store)
            else Names({ALL_VARIABLES if node.id in _READ_ALL else node.id})
        )
    names = Names().union(*map(_reads, ast.iter_child_nodes(node)))
    if isinstance(node, ast.AugAssign):
        return names | assigned_names([node.target])
    if isinstance(node, _COMPREHENSIONS):
        return (names - assigned_names(one.target for one in node.generators)) | _reads(
            node.generators[0].iter
        )
    if isinstance(node, _FUNCTIONS):
        return (names - _local_names(node)) | _reads(node.args)
    return names


def _local_names(function: ast.AST) -> Names:
    names, shared = set(), set()
    todo = list(ast.iter_child_nodes(function))
    for node in todo:
        if isinstance(node, ast.arg):
            names.add(node.arg)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif isinstance(node, ast.Global | ast.Nonlocal):
            shared.update(node.names)
        elif not isinstance(node, (*_FUNCTIONS, *_COMPREHENSIONS, ast.ClassDef)):
            todo += ast.iter_child_nodes(node)
    return Names(names - shared)


def assigned_names(targets: Iterable[ast.AST]) -> Names:
    """Return the variables that the targets of an assignment bind."""
    nodes = (node for target in targets for node in ast.walk(target))
    return Names(
        node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    )
