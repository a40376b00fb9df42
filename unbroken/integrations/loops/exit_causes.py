"""Find out, as a loop is being left, whether the training is finished or only paused.

After a *pause*, as at a time limit, the next launch continues the run. `pauses` can usually tell
from the source. `LoopRun` calls this module because one condition may also stand for both:

    def should_stop(step):
        return step >= last_step or time.time() > deadline

Right after this has returned True, `step >= last_step` is evaluated once more, with the call's
arguments. If it is false, the clock was the cause, and the run is paused. The function's helpers
are read in the same way. For a flag that the loop itself assigns, a hook has seen which operand was
true (`Site.causes`).
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable, Container
from types import FrameType
from typing import Any, Literal, cast

from unbroken.integrations.loops.levels import Level
from unbroken.integrations.loops.pauses import (
    MAX_DEPTH,
    READINGS,
    is_pause,
    may_call_pause,
    reasons_to_return,
)
from unbroken.integrations.loops.sites import SOURCES, ExitCondition, Site, last_name, unconverted

Why = Literal["pause", "end", "unknown"]

_WITHOUT_EFFECT = (
    *(ast.Name, ast.Attribute, ast.Subscript, ast.Constant, ast.Compare, ast.BinOp, ast.BoolOp),
    *(ast.UnaryOp, ast.expr_context, ast.operator, ast.unaryop, ast.cmpop, ast.boolop),
)


def why_true(site: Site, condition: ast.expr, frame: FrameType) -> Why | None:
    """Return "pause" or "end" for an exit condition that has just been true in `frame`.

    Returns None if the source shows no way in which the condition could mean a pause.
    """
    if is_pause(site, condition):
        return "pause"
    pauses, ends = _reasons_of(condition, frame.f_globals | dict(frame.f_locals), 0)
    if not pauses:
        return None
    if any(value is not _UNKNOWN and value for value in ends):
        return "end"
    # An end such as `has_converged()` cannot be repeated, but a clock or a file can be read again.
    is_due = any(value is not _UNKNOWN and value for value in pauses)
    return "pause" if is_due or not any(ends) else "end"


def _reasons_of(
    condition: ast.expr, names: dict[str, Any], depth: int
) -> tuple[list[Any], list[Any]]:
    """Evaluate the pauses and the ends for which a call and its helpers may have returned True."""
    call = unconverted(condition)
    if not isinstance(call, ast.Call) or depth > MAX_DEPTH:
        return [], []
    function = evaluate(call.func, names)
    code = getattr(_undecorated(function), "__code__", None)
    if code is None or code.co_filename not in SOURCES:
        return [], []
    pauses, ends = reasons_to_return(SOURCES[code.co_filename], code)
    # The source alone decides whether there is a pause, so that all ranks then ask each other.
    helpers = [end for end in ends if end is not None and may_call_pause(end)]
    if not (pauses or helpers or (depth and ends)):
        return [], []
    inner = _names_in_call(function, call, names)
    of_ends = [_UNKNOWN if end is None else evaluate(end, inner) for end in ends]
    for statement in cast(ast.FunctionDef, SOURCES[code.co_filename].scope_of(code)).body:
        match statement:  # as in `elapsed = time.time() - began`
            case ast.Assign([ast.Name(name)], value):
                inner[name] = evaluate(value, inner, READINGS)
    of_pauses = [evaluate(one, inner, READINGS) for one in (*pauses, *helpers)]
    for reason in filter(None, (*pauses, *ends)):
        more_pauses, more_ends = _reasons_of(reason, inner, depth + 1)
        of_pauses += more_pauses
        of_ends += more_ends
    return of_pauses, of_ends


def cause_of_pause(
    level: Level, tested: ExitCondition, of_ranks: Callable[[Why], list[Why]]
) -> ast.expr | None:
    """Return the condition that pauses the loop which `tested` leaves, or None at the end.

    `of_ranks` gathers all ranks' answers. It is called if a call or a tensor may have brought the
    reason from another rank, because all ranks then leave at this place.
    """
    site, flag = level.site, tested.flag
    if is_pause(site, tested.condition):
        return tested.condition
    causes = [one.condition for one in site.causes.values() if one.flag == flag]
    if not causes:
        why = why_true(site, tested.condition, level.frame)
        return tested.condition if why and set(of_ranks(why)) == {"pause"} else None
    # An all-reduced flag may have been set by another rank alone, and this rank then answers
    # "unknown". The exit is a pause if all ranks that know a reason answer "pause".
    if tested.is_converted and any(is_pause(site, one) for one in causes):
        own: Why = (
            "unknown" if flag not in level.raised else "pause" if level.raised[flag] else "end"
        )
        found = set(of_ranks(own)) - {"unknown"}
        cause = level.raised.get(flag) or tested.condition
        level.raised[flag] = cause if found == {"pause"} else None
    return level.raised.get(flag)


_UNKNOWN = object()
"""The result of an expression that cannot be evaluated safely, such as a call.

It is truthy, so `why_true` takes an exit whose cause it cannot find for the end of the training.
"""


def evaluate(node: ast.expr, names: dict[str, Any], calls: Container[str] = ()) -> Any:
    """Return the value of an expression of the script, or `_UNKNOWN` if it may have an effect.

    `calls` names the functions that have none.
    """
    parts = list(ast.walk(node))
    used = (names.get(part.id) for part in parts if isinstance(part, ast.Name))
    others = (part for part in parts if not isinstance(part, _WITHOUT_EFFECT))
    if not all(isinstance(part, ast.Call) and last_name(part) in calls for part in others):
        return _UNKNOWN
    if any(value is _UNKNOWN for value in used):
        return _UNKNOWN
    try:
        code = compile(ast.Expression(node), "<condition>", "eval")
        return eval(code, dict(names))  # noqa: S307  a part of the running script
    except Exception:  # noqa: BLE001  the script would have tested something else first
        return _UNKNOWN


def _undecorated(function: Any) -> Any:
    """Return the function below a method, and below decorators such as `torch.no_grad()`."""
    function = function.__func__ if inspect.ismethod(function) else function
    return inspect.unwrap(function) if inspect.isfunction(function) else function


def _names_in_call(function: Any, call: ast.Call, names: dict[str, Any]) -> dict[str, Any]:
    """Return what the names in a function stood for when this call of it began."""
    plain = _undecorated(function)
    inner = plain.__globals__ | dict(inspect.getclosurevars(plain).nonlocals)
    inner |= dict.fromkeys(plain.__code__.co_varnames, _UNKNOWN)
    is_unpacked = any(isinstance(one, ast.Starred) for one in call.args)
    if not is_unpacked and all(one.arg for one in call.keywords):
        bound = inspect.signature(plain).bind(
            *([function.__self__] if inspect.ismethod(function) else []),
            *(evaluate(one, names) for one in call.args),
            **{str(one.arg): evaluate(one.value, names) for one in call.keywords},
        )
        bound.apply_defaults()
        inner |= bound.arguments
    return dict(inner)
