"""Insert calls of the `hooks` module into a file's syntax tree, and compile the result.

The file on disk is not touched. Every statement keeps its line and columns, so tracebacks and
debuggers show the original source. These are all the changes:

    for batch in loader:    ->    with hooks.loop(path, line):
                                      for batch in hooks.over(line, loader):

    while condition:        ->    with hooks.loop(path, line):
                                      while hooks.again(line) and condition:

        body                ->            try: body
                                          except hooks.ends_setup(line): pass

    if condition: break     ->    if hooks.leaving(line, number, condition): break

        return value        ->            kept = (value,); return kept[0]
                                  if hooks.has_returned(): return kept[0]

    else: statements        ->        else: if hooks.enters_else(line, False): statements

    done = a or b           ->    done = hooks.cause(a's place, a) or hooks.cause(b's place, b)

    it = iter(loader)       ->    it = hooks.iterator(iter, loader)

    loss = value            ->    loss = value; hooks.assigned_loss(loss)

    error.backward()        ->    hooks.assigned_loss(error); error.backward()

    given = locals()        ->    given = locals().copy()

`line` is the line of the loop, and `number` is the condition's index in the loop's `Site.exits`.
`loss` is hooked only in a loop that assigns it in several places, and `backward` only in a loop
that never assigns it. In a `return` or an annotated assignment, a call of `iter` gets
`hooks.iterator_in_setup` instead, and in a generator that can train only through a callback,
`hooks.iterator_in_generator`.

A restart skips a loop that has finished, so the changes of `return` and `else` make it leave in the
way of its first attempt. The loop's last snapshot has `kept`, and what its `else` has done.

Before Python 3.13, `locals()` returns the very dict through which the hooks read and write a
function's variables. A function with a hooked loop therefore gets a copy, as it does from 3.13 on.
"""

from __future__ import annotations

import ast
from types import CodeType
from typing import Any

from unbroken.core.interpreter.garbage import without_collections
from unbroken.integrations.loops.liveness import RETURNED, Loop
from unbroken.integrations.loops.sites import SOURCES, Source, last_name, own_nodes

# Imported at each call, so that the script gets no new variable, and its functions also work in a
# process that receives them by value.
_HOOKS = "__import__('unbroken.integrations.loops.hooks', fromlist=('loop',))"


def compile_with_hooks(text: bytes, path: str) -> CodeType | None:
    """Analyse a file of the user's project, register it in `SOURCES`, and compile it with hooks.

    Returns None if the file needs no hook, or if it does not compile. The caller then uses Python's
    own compiler, which reports any syntax error as usual.
    """
    try:
        with without_collections():
            source = SOURCES[path] = Source(path, text)
        if not source.sites and not source.iterators:
            return None
        # Parse again: the rewriter modifies its tree, and `source` must keep the original one.
        tree = _Rewriter(source).visit(ast.parse(text, path))
        return compile(tree, path, "exec", dont_inherit=True)
    except (SyntaxError, ValueError, RecursionError):
        # The added `with` statements can also exceed Python's limit on nested blocks.
        return None


class _Rewriter(ast.NodeTransformer):
    """Inserts the hooks into one file's syntax tree, at the places that `source` has found.

    The analysis has its own copy of the tree, so nodes are matched by their place in the text.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self._exits = {
            _span(one.condition): (line, number)
            for line, site in source.sites.items()
            for number, one in enumerate(site.exits)
        }
        self._causes = {
            _span(one.condition) for site in source.sites.values() for one in site.causes.values()
        }
        self._assignments_of_loss = {
            _span(statement)
            for site in source.sites.values()
            if len(site.assignments_of_loss) > 1
            for statement in site.assignments_of_loss
        }
        self._other_losses = {
            _span(statement): name
            for site in source.sites.values()
            for statement, name in site.other_loss.items()
        }
        self._returns = {
            _span(node)
            for site in source.sites.values()
            for node in own_nodes(site.node)
            if isinstance(node, ast.Return)
        }
        self._kept_locals = {
            _span(call)
            for scope in {site.scope for site in source.sites.values()}
            for call in (_kept_locals(scope) if b"locals" in source.text else ())
        }

    def visit(self, node: ast.AST) -> Any:
        """Hook a loop's exit condition, or a statement that shows the step's loss."""
        if isinstance(node, ast.expr) and _span(node) in self._exits:
            return _hook_call("leaving", node, *self._exits[_span(node)], node)
        if isinstance(node, ast.expr) and _span(node) in self._causes:
            return _hook_call("cause", node, node.lineno, node.col_offset, node)
        if isinstance(node, ast.stmt) and _span(node) in self._assignments_of_loss:
            return [super().visit(node), _loss_hook("loss", node)]
        if isinstance(node, ast.Expr) and _span(node) in self._other_losses:
            return [_loss_hook(self._other_losses[_span(node)], node), super().visit(node)]
        return super().visit(node)

    def visit_For(self, node: ast.For) -> ast.stmt | list[ast.stmt]:
        self.generic_visit(node)
        if node.lineno not in self._source.sites:
            return node
        node.iter = _hook_call("over", node.iter, node.lineno, node.iter)
        return self._wrap_in_context(node, node.iter)

    def visit_While(self, node: ast.While) -> ast.stmt | list[ast.stmt]:
        self.generic_visit(node)
        if node.lineno not in self._source.sites:
            return node
        node.test = ast.copy_location(
            ast.BoolOp(ast.And(), [_hook_call("again", node.test, node.lineno), node.test]),
            node.test,
        )
        return self._wrap_in_context(node, node.test)

    def visit_Return(self, node: ast.Return) -> ast.stmt | list[ast.stmt]:
        self.generic_visit(node)
        if _span(node) not in self._returns:
            return node
        value = ast.Tuple([node.value or ast.Constant(None)], ast.Load())
        keep = ast.Assign([ast.Name(RETURNED, ast.Store())], value)
        return [_placed(keep, node), _placed(_return_kept(), node)]

    def visit_Call(self, node: ast.Call) -> ast.AST:
        """Hook a call of `iter` whose result the script keeps, and copy a kept `locals()`."""
        if _span(node) in self._kept_locals:
            method = ast.copy_location(ast.Attribute(node, "copy", ast.Load()), node)
            return ast.copy_location(ast.Call(method, [], []), node)
        hook = self._source.iterators.get((node.lineno, node.col_offset))
        if hook is not None and isinstance(node.func, ast.Name):
            return _hook_call(hook, node, node.func, *node.args)
        return self.generic_visit(node)

    def _wrap_in_context(self, loop: Loop, header: ast.expr) -> list[ast.stmt]:
        """Return `with hooks.loop(path, line): <loop>`. The new calls get the place of `header`."""
        if not self._source.sites[loop.lineno].is_in_generator:
            ended = ast.ExceptHandler(
                _hook_call("ends_setup", header, loop.lineno), None, [ast.Pass()]
            )
            loop.body = [_placed(ast.Try(loop.body, [ended], [], []), loop.body[0])]
        if loop.orelse:
            last = loop.orelse[-1]
            jump: list[ast.stmt] = []
            if isinstance(last, ast.Continue | ast.Break):  # it belongs to an outer loop
                jump = [ast.If(_hook_call("enters_else", header, loop.lineno, True), [last], [])]
            enters = _hook_call("enters_else", header, loop.lineno, False)
            loop.orelse = [_placed(ast.If(enters, loop.orelse, jump), loop.orelse[0])]
        context = _hook_call("loop", header, self._source.path, loop.lineno)
        statements = [_placed(ast.With([ast.withitem(context, None)], [loop]), loop)]
        if any(isinstance(node, ast.Return) for node in own_nodes(loop)):
            repeat = ast.If(_hook_call("has_returned", header), [_return_kept()], [])
            statements.append(_placed(repeat, header))
        return statements


def _return_kept() -> ast.stmt:
    return ast.Return(ast.Subscript(ast.Name(RETURNED, ast.Load()), ast.Constant(0), ast.Load()))


def _placed(statement: ast.stmt, place: ast.AST) -> ast.stmt:
    """Give the new nodes of a statement the lines and columns of `place`."""
    return ast.fix_missing_locations(ast.copy_location(statement, place))


def _kept_locals(scope: ast.AST) -> list[ast.expr]:
    """Return the calls `locals()` whose result a function assigns.

    A function with `exec` is left alone, because it may read the new names from that result.
    """
    nodes = [] if isinstance(scope, ast.Module) else list(own_nodes(scope))
    if any(isinstance(node, ast.Call) and last_name(node) == "exec" for node in nodes):
        return []
    values = (node.value for node in nodes if isinstance(node, ast.Assign))
    return [one for one in values if isinstance(one, ast.Call) and ast.unparse(one) == "locals()"]


def _span(node: ast.expr | ast.stmt) -> tuple[int | None, ...]:
    """Return where a node begins and ends in the text, which identifies it in both trees."""
    return node.lineno, node.col_offset, node.end_lineno, node.end_col_offset


def _loss_hook(name: str, beside: ast.stmt) -> ast.stmt:
    """Return the statement `hooks.assigned_loss(name)`, with the position of `beside`."""
    loss = ast.copy_location(ast.Name(name, ast.Load()), beside)
    return ast.copy_location(ast.Expr(_hook_call("assigned_loss", loss, loss)), beside)


def _hook_call(hook: str, place: ast.expr, *arguments: ast.expr | str | int) -> ast.expr:
    """Build the call `hooks.<hook>(*arguments)`, with the line and columns of `place`.

    Strings and integers become constants, and must come before the expressions in `arguments`.
    """
    function = ast.parse(f"{_HOOKS}.{hook}", mode="eval").body
    constants = [
        ast.Constant(argument) for argument in arguments if not isinstance(argument, ast.expr)
    ]
    call = ast.Call(function, list(constants), [])
    for node in ast.walk(call):
        ast.copy_location(node, place)
    # Added last, so that the script's own expressions keep their lines and columns.
    call.args += [argument for argument in arguments if isinstance(argument, ast.expr)]
    return call
