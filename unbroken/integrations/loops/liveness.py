"""Find the *live* variables: those that may be read later, before they are assigned again.

Only live variables need to be saved. Between two iterations of this loop, `model` and `total` are
live, but `logits` and `batch` are not:

    for batch in loader:
        logits = model(batch)
        total += logits.sum()

This is a compiler's usual backward data-flow analysis, done on the syntax tree.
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
"""A name that stands for every variable. It is live before a call such as `locals()` or `eval`."""

RETURNED = "<returned value>"
"""The variable in which `rewrite` keeps the value of a `return` inside a training loop."""

_READ_ALL = ("locals", "globals", "eval", "exec")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_NO_NAMES = Names()


class _JumpTargets(NamedTuple):
    """The variables that are live where `break`, `continue` and an exception jump to."""

    after_break: Names = _NO_NAMES
    after_continue: Names = _NO_NAMES
    after_error: Names = _NO_NAMES


class Liveness:
    """The live variables at each statement of one function or module.

    When in doubt, a variable counts as live. In particular, a variable that a nested function reads
    is live everywhere, because the function may be called at any time.
    """

    def __init__(self, scope: Scope) -> None:
        self._around: dict[ast.stmt, Names] = {}
        self._at_head: dict[ast.stmt, Names] = {}
        self._after: dict[ast.stmt, Names] = {}
        shared = (node.names for node in ast.walk(scope) if isinstance(node, ast.Nonlocal))
        self._captured = Names().union(*map(_reads, _closures(scope))) - {ALL_VARIABLES}
        if isinstance(scope, Function):  # the enclosing function may read them later
            self._captured = self._captured.union(*shared)
        self._block(scope.body, _NO_NAMES, _JumpTargets())

    def at_head(self, loop: Loop) -> Names:
        """Return the variables that are live between two iterations of a loop."""
        return self._at_head[loop] | self._captured

    def around(self, statement: ast.stmt) -> Names:
        """Return the variables that are live before a statement, after it, or both."""
        return self._around[statement] | self._captured

    def after(self, statement: ast.stmt) -> Names:
        """Return the variables that are live after a statement."""
        return self._after[statement] | self._captured | {RETURNED}

    def at_line(self, line: int) -> Names:
        """Return the variables that are live around the innermost statement that spans a line."""
        spanning = [one for one in self._around if one.lineno <= line <= (one.end_lineno or 0)]
        return (
            self.around(max(spanning, key=lambda one: (one.lineno, one.col_offset)))
            if spanning
            else Names({ALL_VARIABLES})
        )

    def overwritten(self, loop: Loop, line: int) -> Names:
        """Return the variables that an iteration assigns before reading, on its way to a line.

        Their values from the previous iteration are not needed to reach that line.
        """
        read = self._captured | (_reads(loop.test) if isinstance(loop, ast.While) else _NO_NAMES)
        assigned = _NO_NAMES
        for node in _way_to(loop.body, line):
            read |= _reads(node) - assigned
            if isinstance(node, ast.Assign) and (node.end_lineno or line) < line:
                assigned |= assigned_names(node.targets)
        return _NO_NAMES if ALL_VARIABLES in read else assigned - read

    def _block(self, statements: Sequence[ast.stmt], live: Names, jumps: _JumpTargets) -> Names:
        """Return what is live before these statements, given that `live` is live after them.

        It records the result for each statement on the way.
        """
        for statement in reversed(statements):
            before = self._statement(statement, live, jumps) | jumps.after_error
            self._around[statement] = before | live
            self._after[statement] = live
            live = before
        return live

    def _statement(self, node: ast.stmt, live: Names, jumps: _JumpTargets) -> Names:
        """Return what is live before one statement, given that `live` is live after it."""
        match node:
            case ast.Break():
                return jumps.after_break
            case ast.Continue():
                return jumps.after_continue
            case ast.Return() | ast.Raise():
                return _reads(node)
            case ast.If():
                return (
                    _reads(node.test)
                    | self._block(node.body, live, jumps)
                    | self._block(node.orelse, live, jumps)
                )
            case ast.For() | ast.While():
                return self._loop(node, live, jumps)
            case ast.With():
                if any("suppress(" in ast.unparse(item) for item in node.items):
                    jumps = jumps._replace(after_error=jumps.after_error | live)
                targets = [item.optional_vars for item in node.items if item.optional_vars]
                return (self._block(node.body, live, jumps) - assigned_names(targets)).union(
                    *map(_reads, node.items)
                )
            case ast.Assign():
                return (live - assigned_names(node.targets)) | _reads(node)
            case ast.AnnAssign() if node.value is not None:
                return (live - assigned_names([node.target])) | _reads(node)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                return (live - {node.name}) | _reads(node)
            case ast.Import() | ast.ImportFrom():
                # `import a.b` binds `a`. What `import *` binds is not known, and stays live.
                bound = {one.asname or one.name.partition(".")[0] for one in node.names}
                return live - (bound - {ALL_VARIABLES})
            case ast.Match():
                return _reads(node).union(
                    live, *(self._block(case.body, live, jumps) for case in node.cases)
                )
        if hasattr(node, "finalbody"):  # `try`, also with `except*`
            return self._try(node, live, jumps)  # type: ignore[arg-type]
        return live | _reads(node)

    def _loop(self, node: Loop, live: Names, jumps: _JumpTargets) -> Names:
        """Like `_statement`, for a loop. It also records what is live between two iterations."""
        head = self._block(node.orelse, live, jumps)
        if isinstance(node, ast.While):
            # `while True` is left only by a jump, so the code after it does not follow its head.
            is_endless = isinstance(node.test, ast.Constant) and bool(node.test.value)
            head = _NO_NAMES if is_endless else head | _reads(node.test)
        targets = [node.target] if isinstance(node, ast.For) else []
        # The end of the body leads back to the head. So the first round finds what is live at the
        # head, and the second records it for the body's statements.
        for _ in range(2):
            body = self._block(
                node.body, head, jumps._replace(after_break=live, after_continue=head)
            )
            head = head.union(body - assigned_names(targets), *map(_reads, targets))
        self._at_head[node] = head
        return head | _reads(node.iter) if isinstance(node, ast.For) else head

    def _try(self, node: ast.Try, live: Names, jumps: _JumpTargets) -> Names:
        """Like `_statement`, for `try`. What a handler reads is live throughout the body."""
        live = self._block(node.finalbody, live, jumps)
        jumps = jumps._replace(after_error=jumps.after_error.union(*map(_reads, node.finalbody)))
        handled = jumps.after_error.union(
            *(self._block(handler.body, live, jumps) - {handler.name} for handler in node.handlers)
        )
        return self._block(
            node.body, self._block(node.orelse, live, jumps), jumps._replace(after_error=handled)
        )


def _way_to(statements: Sequence[ast.stmt], line: int) -> Iterator[ast.AST]:
    """Yield the code that runs from the start of a block up to a line in it, in order.

    A compound statement with the line in its body contributes its header and a part of that body.
    """
    for statement in statements:
        if statement.lineno > line:
            return
        body = getattr(statement, "body", [])
        if body and body[0].lineno <= line <= body[-1].end_lineno:
            children = ast.iter_child_nodes(statement)
            yield from (child for child in children if not isinstance(child, ast.stmt))
            yield from _way_to(body, line)
        else:
            yield statement


def _closures(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nested functions and generator expressions that may run at any later time.

    A function that an innermost loop defines is assumed to be called only in the same iteration.
    """
    for child in ast.iter_child_nodes(node):
        if isinstance(child, (*_FUNCTIONS, ast.GeneratorExp)):
            yield child
        elif isinstance(child, ast.For | ast.While):
            yield from _closures_before_inner_loops(child)
        else:
            yield from _closures(child)


def _closures_before_inner_loops(loop: Loop) -> Iterator[ast.AST]:
    """Yield the `def` statements and the assigned lambdas of a loop which has an inner loop.

    A function that is defined at the start of an epoch is called in the epoch's steps, so its
    variables are live between those steps.
    """
    has_inner = any(
        isinstance(node, ast.For | ast.While)
        for statement in loop.body
        for node in ast.walk(statement)
    )
    todo: list[ast.AST] = [*loop.body] if has_inner else []
    for node in todo:
        if isinstance(node, ast.For | ast.While):
            yield from _closures_before_inner_loops(node)
        elif isinstance(node, ast.FunctionDef):
            yield node
        elif isinstance(node, ast.Assign):
            yield from (one for one in ast.walk(node.value) if isinstance(one, ast.Lambda))
        elif not isinstance(node, ast.expr):
            todo += ast.iter_child_nodes(node)


def _reads(node: ast.AST) -> Names:
    """Return the variables of the enclosing scope that a node may read."""
    if isinstance(node, ast.Name):
        return (
            _NO_NAMES
            if isinstance(node.ctx, ast.Store)
            else Names({ALL_VARIABLES if node.id in _READ_ALL else node.id})
        )
    names = Names().union(*map(_reads, ast.iter_child_nodes(node)))
    # `total += x` reads `total`, although the syntax tree only marks it as stored.
    if isinstance(node, ast.AugAssign):
        return names | assigned_names([node.target])
    # A comprehension has its own variables, but its first iterable is evaluated outside.
    if isinstance(node, _COMPREHENSIONS):
        return (names - assigned_names(one.target for one in node.generators)) | _reads(
            node.generators[0].iter
        )
    if isinstance(node, _FUNCTIONS):
        return (names - _local_names(node)) | _reads(node.args)
    return names


def _local_names(function: ast.AST) -> Names:
    """Return a function's parameters and local variables, which hide those of outer scopes."""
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
