"""Add hooks to a file's syntax tree.

Every statement keeps its line and its columns, and the file on disk is not touched.

for batch in loader:    ->    with hooks.loop(path, line):
                                  for batch in hooks.over(line, loader):

while condition:        ->    with hooks.loop(path, line):
                                  while hooks.again(line) and condition:

if condition: break     ->    if hooks.leaving(line, number, condition): break

it = iter(loader)       ->    it = hooks.iterator(iter, loader)

loss = value            ->    loss = value; hooks.assigned_loss(loss)     (if a loop has several)
"""

from __future__ import annotations

import ast
from types import CodeType
from typing import Any

from unbroken.core.interpreter.garbage import without_collections
from unbroken.integrations.loops.sites import SOURCES, Source

# Imported at each call, so that the script gets no new variable, and its functions also work in a
# process that receives them by value.
_HOOKS = "__import__('unbroken.integrations.loops.hooks', fromlist=('loop',))"


def compile_with_hooks(text: bytes, path: str) -> CodeType | None:
    """Compile a file of the project.

    Returns None if it needs no hook, or if the ordinary compiler should report its errors.
    """
    try:
        with without_collections():
            source = SOURCES[path] = Source(path, text)
        if not source.sites and not source.iterators:
            return None
        # The analysis keeps the first tree.
        tree = _Rewriter(source).visit(ast.parse(text, path))
        return compile(tree, path, "exec", dont_inherit=True)
    except (SyntaxError, ValueError, RecursionError):
        # Also for blocks that are now nested too deeply.
        return None


class _Rewriter(ast.NodeTransformer):
    def __init__(self, source: Source) -> None:
        self._source = source
        self._exits = {
            _span(one.condition): (line, number)
            for line, site in source.sites.items()
            for number, one in enumerate(site.exits)
        }
        self._assignments_of_loss = {
            _span(statement)
            for site in source.sites.values()
            if len(site.assignments_of_loss) > 1
            for statement in site.assignments_of_loss
        }

    def visit(self, node: ast.AST) -> Any:
        if isinstance(node, ast.expr) and _span(node) in self._exits:
            return _call("leaving", node, *self._exits[_span(node)], node)
        if isinstance(node, ast.stmt) and _span(node) in self._assignments_of_loss:
            loss = ast.copy_location(ast.Name("loss", ast.Load()), node)
            hook = ast.copy_location(ast.Expr(_call("assigned_loss", loss, loss)), node)
            return [super().visit(node), hook]
        return super().visit(node)

    def visit_For(self, node: ast.For) -> ast.stmt:
        self.generic_visit(node)
        if node.lineno not in self._source.sites:
            return node
        node.iter = _call("over", node.iter, node.lineno, node.iter)
        return self._enclosed(node, node.iter)

    def visit_While(self, node: ast.While) -> ast.stmt:
        self.generic_visit(node)
        if node.lineno not in self._source.sites:
            return node
        node.test = ast.copy_location(
            ast.BoolOp(ast.And(), [_call("again", node.test, node.lineno), node.test]), node.test
        )
        return self._enclosed(node, node.test)

    def visit_Call(self, node: ast.Call) -> ast.AST:
        is_part = self._source.iterators.get((node.lineno, node.col_offset))
        if is_part is not None and isinstance(node.func, ast.Name):
            return _call("iterator_in_loop" if is_part else "iterator", node, node.func, *node.args)
        return self.generic_visit(node)

    def _enclosed(self, loop: ast.stmt, header: ast.expr) -> ast.stmt:
        context = _call("loop", header, self._source.path, loop.lineno)
        return ast.copy_location(ast.With([ast.withitem(context, None)], [loop]), loop)


def _span(node: ast.expr | ast.stmt) -> tuple[int | None, ...]:
    return node.lineno, node.col_offset, node.end_lineno, node.end_col_offset


def _call(hook: str, place: ast.expr, *arguments: ast.expr | str | int) -> ast.expr:
    function = ast.parse(f"{_HOOKS}.{hook}", mode="eval").body
    constants = [
        ast.Constant(argument) for argument in arguments if not isinstance(argument, ast.expr)
    ]
    call = ast.Call(function, list(constants), [])
    for node in ast.walk(call):
        ast.copy_location(node, place)
    call.args += [argument for argument in arguments if isinstance(argument, ast.expr)]
    return call
