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
from collections import deque
from collections.abc import Iterable, Iterator
from types import CodeType
from typing import Any, NamedTuple

from unbroken.integrations.loops.liveness import Scope
from unbroken.integrations.loops.sites import (
    Site,
    Source,
    alternatives,
    last_name,
    own_nodes,
    sources_with,
    unconverted,
)

_EXTERNAL_FUNCTIONS = frozenset(
    "exists is_file is_set isfile monotonic monotonic_ns now perf_counter time time_ns utcnow".split()  # noqa: E501, SIM905
)
"""The functions and methods that read a clock, test for a file, or test a `threading.Event`."""

_CLOCKS = _EXTERNAL_FUNCTIONS - {"exists", "is_file", "is_set", "isfile"}

_CONVERSIONS = frozenset({"any", "bool", "float", "int", "item", "tensor", "to", "total_seconds"})
"""Calls that only convert their operand, so that `torch.tensor(stop).item()` is judged by `stop`.
"""

READINGS = _EXTERNAL_FUNCTIONS | _CONVERSIONS
"""The calls that have no effect, and so may be repeated."""

_ADDITIONS = ("add", "append")
_OVERWRITES = ("copy_", "fill_")
"""These methods give an object a value without an assignment."""

MAX_DEPTH = 5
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

    A restart must not restore their saved values, or it would pause again at once. That holds too
    for the variables from which they are computed, such as the cached answer about a stop file.

    If a name such as `start` also holds training state elsewhere, it comes with its place:
    "main.start" and "<module>.start" are variables, and ".start" is an attribute or a key.
    """
    found = set()
    todo: deque[tuple[ast.AST, Source, Scope, int]] = deque(
        (condition, site.source, site.scope, 0) for condition in site.leaving_conditions
    )
    seen: set[ast.AST] = set()
    while todo:
        expression, source, scope, depth = todo.popleft()
        for node in ast.walk(expression):
            if node in seen or not _is_external(node, source, scope, 0):
                continue
            seen.add(node)
            name = _key_of(node).lstrip(".[")
            if name and _is_always_external(name):
                found.add(name)
            elif name and not depth and not isinstance(node, ast.Subscript):
                found |= _with_places(node, source, scope)
            is_call = isinstance(node, ast.Call)
            origins = _returns(last_name(node)) if is_call else _assignments(node, source, scope)
            todo += [
                (part, origin.source, origin.scope, depth + 1)
                for origin in origins
                for part in (getattr(origin.statement, "value", None), *_tests_around(origin))
                if part is not None
            ]
    return found


def _with_places(variable: ast.AST, source: Source, scope: Scope) -> set[str]:
    """Name a variable or an attribute for `stop_variables`."""
    name = _key_of(variable)
    if isinstance(variable, ast.Attribute):
        return {name}
    owners = (one.scope for one in _assignments(variable, source, scope))
    places = {getattr(one, "name", "<module>") for one in (scope, *owners)}
    return {f"{place}.{name}" for place in places}


def reasons_to_return(
    source: Source, code: CodeType
) -> tuple[list[ast.expr], list[ast.expr | None]]:
    """Return the conditions under which a function such as `should_stop` returns a true value.

    The first list has those that are pauses, and the second the others. In the second, None stands
    for a reason that the source does not show.
    """
    pauses: list[ast.expr] = []
    ends: list[ast.expr | None] = []
    scope = source.scope_of(code)
    if isinstance(scope, ast.FunctionDef) and scope in source.interpreted_scopes:
        results = [node for node in own_nodes(scope) if isinstance(node, ast.Return)]
        for reason in _reasons(results, source, scope, 0):
            if reason is not None and _is_external(reason, source, scope, 0):
                pauses.append(reason)
            else:
                ends.append(reason)
    return pauses, ends


def may_call_pause(condition: ast.expr, depth: int = 0) -> bool:
    """Return True for a call of a function that may return a true value because of a pause."""
    is_call = isinstance(call := unconverted(condition), ast.Call) and depth < MAX_DEPTH
    return any(
        _is_external(reason, source, scope, 0) or may_call_pause(reason, depth + 1)
        for statement, source, scope in (_returns(last_name(call)) if is_call else ())
        for reason in filter(None, _reasons([statement], source, scope, 0))
    )


def _reasons(
    statements: Iterable[ast.AST], source: Source, scope: Scope, depth: int
) -> Iterator[ast.expr | None]:
    """Yield what makes these statements return or assign a true value, through local variables."""
    for statement in statements:
        value = getattr(statement, "value", None)
        if not isinstance(statement, ast.Return | ast.Assign) or depth > MAX_DEPTH:
            yield None
            continue
        if value is None or _is_initial(value):
            continue
        tests = [value]
        if isinstance(value, ast.Constant):
            tests = _tests_around(_Definition(statement, source, scope))
            if not tests or _changes_state_beside(statement, scope):
                yield None
        for operand in (operand for test in tests for operand in alternatives(test)):
            if isinstance(operand, ast.Name) and _is_local(operand.id, scope):
                yield from _reasons(_binding_nodes(scope)[operand.id], source, scope, depth + 1)
            else:
                yield operand


def _changes_state_beside(statement: ast.AST, scope: Scope) -> bool:
    """Return True if the `if` around this statement also does more, such as assign a variable.

    `exit_causes` evaluates the `if`'s test again later, when it may then give another result.
    """
    return any(
        not isinstance(one, ast.Expr | ast.Return) and one is not statement
        for node in own_nodes(scope)
        if isinstance(node, ast.If) and statement in node.body
        for one in node.body
    )


def _is_always_external(name: str) -> bool:
    """Return True if no variable, attribute or key of this name holds state of the training."""
    return all(
        _verdict(_Definition(statement, source, scope), 0, _EXTERNAL_FUNCTIONS) is not False
        for source in sources_with(name)
        for scope in source.interpreted_scopes
        for key in (name, f".{name}", f"[{name}")
        for statement in _binding_nodes(scope).get(key, ())
        if not isinstance(statement, ast.arguments)
    )


@functools.lru_cache(maxsize=1 << 14)
def _is_external(
    node: ast.AST,
    source: Source,
    scope: Scope,
    depth: int,
    functions: frozenset[str] = _EXTERNAL_FUNCTIONS,
) -> bool:
    """Return True if the value of an expression comes from a signal, or from one of `functions`.

    `depth` counts the assignments and calls that have been followed to reach `node`.
    """

    def is_external(part: ast.AST, functions: frozenset[str] = functions) -> bool:
        return _is_external(part, source, scope, depth, functions)

    if depth > MAX_DEPTH:
        return False
    if _key_of(node) and _are_all_external(_assignments(node, source, scope), depth, functions):
        return True
    if isinstance(node, ast.Name | ast.Attribute):
        return False
    operands = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.Compare):  # `time.time() > deadline` is a flag, and no longer a time
        return any(is_external(operand, _EXTERNAL_FUNCTIONS) for operand in operands)
    if isinstance(node, ast.Call):
        name = last_name(node.func)
        if name in _EXTERNAL_FUNCTIONS:
            return name in functions
        if name not in _CONVERSIONS:
            # A function of flags alone passes them on, as `any_rank(is_preempted)` does. A function
            # of a time need not: `train_epoch(began)` returns a loss.
            has_only_flags = bool(node.args) and all(
                is_external(argument, functions - _CLOCKS) for argument in node.args
            )
            return has_only_flags or _are_all_external(_returns(name), depth, functions)
        operands = [*node.args, *ast.iter_child_nodes(node.func)]
    # `timed_out or step >= max_steps` may also be true at the real end, and a training that has
    # reached its end must not stay paused.
    if isinstance(node, ast.BoolOp) and isinstance(node.op, ast.Or):
        return all(map(is_external, node.values))
    # In `load(path) if exists(path) else 0`, the test only chooses between values. In `1 if
    # timed_out else 0`, the test is the value.
    if isinstance(node, ast.IfExp):
        operands = [node.test] if isinstance(node.body, ast.Constant) else [node.body, node.orelse]
    return any(map(is_external, operands))


def _are_all_external(
    definitions: Iterator[_Definition], depth: int, functions: frozenset[str]
) -> bool:
    """Return True if all the definitions of a variable, or all results of a function, are external.

    At least one of them must do more than initialise.
    """
    has_external = False
    for definition in definitions:
        verdict = _verdict(definition, depth, functions)
        if verdict is False:
            return False
        has_external |= bool(verdict)
    return has_external


def _verdict(definition: _Definition, depth: int, functions: frozenset[str]) -> bool | None:
    """Return whether a definition is external, or None if it only initialises: `stop = False`."""
    statement, source, scope = definition
    value = getattr(statement, "value", None)
    is_initial = _is_initial(value) and not isinstance(statement, ast.AugAssign)
    is_write = isinstance(statement, ast.Assign | ast.AugAssign | ast.Call)
    is_nonzero = isinstance(value, ast.Constant) and bool(value.value)
    if is_write and (is_nonzero or not is_initial) and scope in _signal_handlers(source):
        return True
    if not isinstance(statement, ast.Assign | ast.AnnAssign | ast.Return):
        return False
    if value is None or is_initial:
        return None
    if isinstance(value, ast.Tuple | ast.Dict):
        return False
    # `stop = True` is external under an external condition.
    if isinstance(value, ast.Constant):
        tests = _tests_around(definition)
        return any(_is_external(test, source, scope, depth + 1) for test in tests)
    return _is_external(value, source, scope, depth + 1, functions)


def _is_initial(value: ast.AST | None) -> bool:
    """Return True for a value that only initialises, such as `False`, `0`, `[]` or `zeros(1)`.

    That is any constant other than True, and a list, set, deque or tensor of such constants.
    """
    match value:
        case ast.Constant():
            return value.value is not True
        case ast.List(elts=items):
            return all(map(_is_initial, items))
        case ast.Call() if last_name(value) in ("tensor", "set", "list", "deque"):
            return all(map(_is_initial, value.args))
    return isinstance(value, ast.Call) and last_name(value) == "zeros"


def _tests_around(definition: _Definition) -> list[ast.expr]:
    """Return the condition of the `if` statement whose body has this definition, if any."""
    return [
        node.test
        for node in own_nodes(definition.scope)
        if isinstance(node, ast.If) and definition.statement in node.body
    ]


def _key_of(node: ast.AST) -> str:
    """Return "a" for the variable `a`, ".a" for `x.a`, "[a" for `x["a"]`, or else ""."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(attr=name):
            return f".{name}"
        case ast.Subscript(slice=ast.Constant(value=str(name))) if name.isidentifier():
            return f"[{name}"
    return ""


def _assignments(variable: ast.AST, source: Source, scope: Scope) -> Iterator[_Definition]:
    """Yield the definitions of a variable, an attribute or a key of a dict.

    A variable is searched in its function, or else in its file. An attribute or a key is searched
    by its name in the whole project, because the type of its object is unknown.
    """
    name = _key_of(variable)
    if not name:
        return iter(())
    if not isinstance(variable, ast.Name):
        scopes = [
            (one, inner)
            for one in sources_with(rf"""[."']\s*{name[1:]}""")
            for inner in _scopes_of(one)
        ]
    else:
        owner = scope if _is_local(name, scope) else source.interpreted_scopes[0]
        # A handler may change a list of its enclosing function, without declaring it.
        scopes = [
            (source, inner)
            for inner in _scopes_of(source)
            if inner is owner
            or _declares_shared(inner, name)
            or (inner in _signal_handlers(source) and not _is_local(name, inner))
        ]
    return (
        _Definition(statement, one, inner)
        for one, inner in scopes
        for statement in _binding_nodes(inner).get(name, ())
    )


def _scopes_of(source: Source) -> list[Scope]:
    """Return the file's module and functions, and the lambdas that handle a signal."""
    lambdas: list[Any] = [one for one in _signal_handlers(source) if isinstance(one, ast.Lambda)]
    return [*source.interpreted_scopes, *lambdas]


@functools.cache
def _is_local(name: str, scope: Scope) -> bool:
    """Return True if a function has a variable of its own with this name."""
    return not _declares_shared(scope, name) and any(
        (isinstance(node, ast.arg) and node.arg == name)
        or (isinstance(node, ast.Name) and node.id == name and isinstance(node.ctx, ast.Store))
        for node in own_nodes(scope)
    )


@functools.cache
def _binding_nodes(scope: Scope) -> dict[str, list[ast.AST]]:
    """Return the nodes in a scope that give each variable a value, by `_key_of` the variable."""
    found: dict[str, list[ast.AST]] = {}
    unpacked: dict[ast.AST, ast.AST] = {}
    for parent in own_nodes(scope):
        unpacked |= _unpacked(parent)
        match parent:
            case ast.Call(func=ast.Attribute(value=owner, attr=method), args=[value]):
                if method in _ADDITIONS:
                    found.setdefault(_key_of(owner), []).append(parent)
                elif method in _OVERWRITES:
                    found.setdefault(_key_of(owner), []).append(ast.Assign([owner], value))
            case ast.Call(func=ast.Name(id="setattr"), args=[_, ast.Constant(str(name)), value]):
                found.setdefault(f".{name}", []).append(ast.Assign([], value))
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.arg):
                found.setdefault(node.arg, []).append(parent)
            elif isinstance(getattr(node, "ctx", None), ast.Store):
                # `flag[0] = 1` gives `flag` its value.
                key = _key_of(node) or _key_of(getattr(node, "value", node))
                found.setdefault(key, []).append(unpacked.get(node, parent))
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


@functools.cache
def _declares_shared(scope: Scope, name: str) -> bool:
    """Return True if a scope declares the name `global` or `nonlocal`."""
    return any(
        isinstance(node, ast.Global | ast.Nonlocal) and name in node.names
        for node in own_nodes(scope)
    )


@functools.cache
def _signal_handlers(source: Source) -> list[ast.AST]:
    """Return the functions that a file passes to `signal.signal`, and those only they call."""
    if b"signal" not in source.text:
        return []
    scopes = source.interpreted_scopes
    calls = [node for node in ast.walk(scopes[0]) if isinstance(node, ast.Call)]
    given = [one for call in calls if last_name(call.func) == "signal" for one in call.args[1:]]
    # In `partial(handle, job)`, the handler is the first argument.
    given = [one.args[0] if isinstance(one, ast.Call) and one.args else one for one in given]
    names = set(map(last_name, given))
    handlers: list[ast.AST] = [one for one in given if isinstance(one, ast.Lambda)]
    handlers += [scope for scope in scopes if getattr(scope, "name", None) in names]
    inside = {node for handler in handlers for node in ast.walk(handler)}
    callees = {last_name(call) for call in calls if call in inside}
    callees -= {last_name(call) for call in calls if call not in inside}
    return handlers + [scope for scope in scopes if getattr(scope, "name", None) in callees]
