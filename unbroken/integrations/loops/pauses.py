"""Decide from the source whether leaving a loop is a *pause* or the end of the training.

    if time.time() - start > limit: break     # a pause: the next launch continues the run
    if step >= max_steps: break               # the end: the run is finished

A condition is a pause if its value is *external*: it comes from a clock, a file's existence or a
signal, directly or through variables that hold nothing else. A condition on counters or metrics
ends the training. The difference matters because a run may be reported as finished only if its
training has reached its end (invariant I25 in docs/architecture.md).
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from typing import NamedTuple

from unbroken.integrations.loops.liveness import Scope
from unbroken.integrations.loops.sites import Site, Source, last_name, own_nodes, sources_with

_EXTERNAL_FUNCTIONS = frozenset(
    "exists is_file is_set isfile monotonic monotonic_ns now perf_counter time time_ns utcnow".split()  # noqa: E501, SIM905
)
"""The functions and methods that read a clock, test for a file, or test a `threading.Event`."""

_CONVERSIONS = frozenset({"any", "bool", "float", "int", "item", "tensor", "to", "total_seconds"})
"""Calls that only convert their operand, so that `torch.tensor(stop).item()` is judged by `stop`.
"""

_MAX_DEPTH = 5
"""How many assignments and calls are followed from a condition."""


class _Definition(NamedTuple):
    """A node that gives a variable or a function its value, with the file and scope it is in."""

    statement: ast.AST
    source: Source
    scope: Scope


@functools.lru_cache(maxsize=256)
def is_pause(site: Site, condition: ast.expr) -> bool:
    """Return True if leaving the loop under this condition, one of `site.exits`, is a pause.

    The result is cached. Call it only once the loop runs, when all of the project has been
    imported.
    """
    return _is_external(condition, site.source, site.scope, 0)


def stop_variables(site: Site) -> set[str]:
    """Return the names of the flags and timers that make this loop pause, such as `should_stop`.

    A restart must not restore their saved values, or it would pause again at once.
    """
    nodes = (node for one in site.exits for node in ast.walk(one.condition))
    return {
        last_name(node)
        for node in nodes
        if isinstance(node, ast.Name | ast.Attribute) and is_pause(site, node)
    }


@functools.lru_cache(maxsize=1 << 14)
def _is_external(node: ast.AST, source: Source, scope: Scope, depth: int) -> bool:
    """Return True if the value of an expression comes from a clock, a file or a signal."""
    if depth > _MAX_DEPTH:
        return False
    if isinstance(node, ast.Name | ast.Attribute):
        return _are_all_external(_assignments(node, source, scope), depth)
    operands = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.Call):
        name = last_name(node.func)
        if name in _EXTERNAL_FUNCTIONS:
            return True
        if name not in _CONVERSIONS:
            return _are_all_external(_returns(name), depth)
        operands = [*node.args, *ast.iter_child_nodes(node.func)]
    # `timed_out or step >= max_steps` may also be true at the real end, and a training that has
    # reached its end must not stay paused.
    if isinstance(node, ast.BoolOp) and isinstance(node.op, ast.Or):
        return all(_is_external(operand, source, scope, depth) for operand in node.values)
    # In `load(path) if exists(path) else 0`, the test only chooses between values. In `1 if
    # timed_out else 0`, the test is the value.
    if isinstance(node, ast.IfExp):
        operands = [node.test] if isinstance(node.body, ast.Constant) else [node.body, node.orelse]
    return any(_is_external(operand, source, scope, depth) for operand in operands)


def _are_all_external(statements: Iterator[_Definition], depth: int) -> bool:
    """Return True if all the definitions of a variable, or all results of a function, are external.

    Constants that only initialise, as in `stop = False`, are ignored. At least one other definition
    must exist.
    """
    verdicts = []
    for statement, source, scope in statements:
        if not isinstance(statement, ast.Assign | ast.AnnAssign | ast.Return) or isinstance(
            statement.value, ast.Tuple | ast.Dict
        ):
            return False
        value = statement.value
        # `stop = True` is external in a signal handler, or under an external condition.
        if isinstance(value, ast.Constant) and value.value is True:
            tests = (
                node.test
                for node in own_nodes(scope)
                if isinstance(node, ast.If) and statement in node.body
            )
            verdicts.append(
                _is_signal_handler(scope, source)
                or any(_is_external(test, source, scope, depth + 1) for test in tests)
            )
        elif value is not None and not isinstance(value, ast.Constant):
            verdicts.append(_is_external(value, source, scope, depth + 1))
    return bool(verdicts) and all(verdicts)


def _assignments(
    variable: ast.Name | ast.Attribute, source: Source, scope: Scope
) -> Iterator[_Definition]:
    """Yield the definitions of a variable or an attribute.

    A variable is searched in its function, or else in its file. An attribute is searched by its
    name in the whole project, because the type of its object is unknown.
    """
    name = last_name(variable)
    if isinstance(variable, ast.Attribute):
        scopes = [
            (one, inner)
            for one in sources_with(rf"\.\s*{name}")
            for inner in one.interpreted_scopes
        ]
        name = f".{name}"
    else:
        is_local = name in _binding_nodes(scope) and not _declares_shared(scope, name)
        owner = scope if is_local else source.interpreted_scopes[0]
        scopes = [
            (source, inner)
            for inner in source.interpreted_scopes
            if inner is owner or _declares_shared(inner, name)
        ]
    return (
        _Definition(statement, one, inner)
        for one, inner in scopes
        for statement in _binding_nodes(inner).get(name, ())
    )


@functools.cache
def _binding_nodes(scope: Scope) -> dict[str, list[ast.AST]]:
    """Return the nodes that assign each name in a scope. An attribute's name begins with a dot."""
    found: dict[str, list[ast.AST]] = {}
    unpacked: dict[ast.AST, ast.AST] = {}
    for parent in own_nodes(scope):
        unpacked |= _unpacked(parent)
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.arg):
                found.setdefault(node.arg, []).append(parent)
            elif isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Store):
                found.setdefault(
                    node.id if isinstance(node, ast.Name) else f".{node.attr}", []
                ).append(unpacked.get(node, parent))
    return found


def _unpacked(statement: ast.AST) -> dict[ast.AST, ast.AST]:
    """Split `a, b = x, y` into one assignment for each target."""
    match statement:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            return {
                target: ast.Assign([target], value)
                for target, value in zip(targets, values, strict=False)
            }
    return {}


def _returns(function: str) -> Iterator[_Definition]:
    """Yield the `return` statements of all the project's functions with this name."""
    scopes = (
        (source, scope)
        for source in sources_with(rf"def\s+{function}")
        for scope in source.interpreted_scopes
        if getattr(scope, "name", None) == function
    )
    return (
        _Definition(node, source, scope)
        for source, scope in scopes
        for node in own_nodes(scope)
        if isinstance(node, ast.Return)
    )


def _declares_shared(scope: Scope, name: str) -> bool:
    """Return True if a scope declares the name `global` or `nonlocal`."""
    return any(
        isinstance(node, ast.Global | ast.Nonlocal) and name in node.names
        for node in own_nodes(scope)
    )


def _is_signal_handler(scope: Scope, source: Source) -> bool:
    """Return True if the file passes this function to `signal.signal` as a handler."""
    calls = (
        node
        for node in ast.walk(source.interpreted_scopes[0])
        if isinstance(node, ast.Call) and last_name(node.func) == "signal"
    )
    return any(
        last_name(argument) == getattr(scope, "name", None)
        for call in calls
        for argument in call.args[1:]
    )
