"""Find training loops whose optimizer step cannot be seen from the names in the source.

There are two kinds:

- The loop belongs to an engine, such as Ignite's, and calls a step function that it was given.
- The loop only calls `backward()`, and the optimizers step in hooks of the backward pass.

Such a loop is judged when it is entered, by the functions that its variables hold. The mapping from
names to those functions is called the loop's *bindings*. It is the same on all ranks, and after a
restart.
"""

from __future__ import annotations

import ast
import functools
import gc
from collections.abc import Iterable
from types import FrameType, FunctionType, MethodType
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from unbroken.integrations.loops import frames
from unbroken.integrations.loops.sites import (
    SOURCES,
    Bindings,
    CodeSummary,
    Site,
    last_name,
    reached_by,
)

MAX_WRAPPERS = 8
"""How many layers of `partial`, bound methods and decorators are removed from a function."""


def training_bindings(site: Site, frame: FrameType) -> Bindings | None:
    """Return the loop's bindings in this frame if they make it a training loop, or else None.

    The loop's own variables and the attributes of `self` are searched for the project's functions.
    In `for item in engine.events()`, so are the attributes of `engine`, if that is a generator.
    """
    variables = frames.read(frame, frozenset({"self", *site.summary.names}))
    attributes = _attributes(variables.get("self"))
    if isinstance(call := generator_call(site), ast.Attribute):
        attributes = _attributes(_value_of(call.value, frame)) | attributes
    values = variables | {f".{name}": value for name, value in attributes.items()}
    bindings = {
        name: [summary]
        for name, value in values.items()
        if (summary := _summary_of(value)) is not None
    }
    if hooks := [hook for source in SOURCES.values() for hook in source.backward_hooks]:
        bindings[".backward"] = hooks
    if not bindings or not site.trains_with(SOURCES.values(), bindings):
        return None
    # If a callback has a training loop of its own, that loop gets a run at each call, and this loop
    # gets none.
    return None if any(one.is_training for one in inner_sites(site, bindings)) else bindings


def generator_call(site: Site) -> ast.expr | None:
    """Return the function that a `for` statement calls for its items, if that may be a generator
    with a training loop.
    """
    if (call := site.iterable_call) is None:
        return None
    name = last_name(call)
    summaries = (
        summary
        for source in SOURCES.values()
        for key in (name, f".{name}")
        for summary in source.functions.get(key, ())
    )
    has_loop = any(one.is_in_generator for summary in summaries for one in summary.sites)
    return call.func if has_loop else None


def inner_sites(site: Site, bindings: Bindings) -> list[Site]:
    """Return the other candidate loops that may run inside this one, also through `bindings`."""
    reached = reached_by(site.summary, SOURCES.values(), bindings)
    return [one for summary in reached for one in summary.sites if one is not site]


def has_optimizer_hooks(modules: Iterable[nn.Module]) -> bool:
    """Return True if a parameter has a backward hook from the project, or torch's optimizer hook.

    The source alone does not tell, because a script may add its hooks only under a flag.
    """
    return any(
        hasattr(one, "_in_backward_optimizers")
        or any(map(_summary_of, (getattr(one, "_post_accumulate_grad_hooks", None) or {}).values()))
        for module in modules
        for one in module.parameters()
    )


def optimizers_in_hooks(modules: Iterable[tuple[str, nn.Module]]) -> dict[str, Any]:
    """Return the optimizers that train these modules, and their schedulers, by path.

    A hook may hold its optimizer in a closure or in a C++ object, where no search from the
    variables leads. So all objects of the process are scanned. Each path is made from the
    optimizer's first parameter, as in "model.fc.weight.AdamW", so that it is the same at each
    start.
    """
    paths: dict[int, str] = {}
    for path, module in modules:
        for name, parameter in module.named_parameters():
            paths.setdefault(id(parameter), f"{path.lstrip(':')}.{name}")
    # An optimizer that the set-up has replaced could otherwise be found at one start and not at the
    # next.
    gc.collect()
    found = {}
    for value in gc.get_objects():
        if issubclass(type(value), Optimizer | LRScheduler):
            optimizer = vars(value).get("optimizer", value)
            groups = getattr(optimizer, "param_groups", ())
            parameter_paths = (paths.get(id(one)) for group in groups for one in group["params"])
            if path := next(filter(None, parameter_paths), ""):
                found[f"{path}.{type(value).__name__}"] = value
    return dict(sorted(found.items()))


def _value_of(node: ast.expr, frame: FrameType) -> Any:
    """Return the value of a name such as `self.engine`, or None. It runs no property."""
    if isinstance(node, ast.Attribute):
        return _attributes(_value_of(node.value, frame)).get(node.attr)
    name = getattr(node, "id", "")
    return frames.read(frame, frozenset({name})).get(name, frame.f_globals.get(name))


def _attributes(value: Any) -> dict[str, Any]:
    return dict(getattr(value, "__dict__", {}))


def _summary_of(value: Any) -> CodeSummary | None:
    """Return the summary of a function of the project, or None for any other value."""
    for _ in range(MAX_WRAPPERS):
        if type(value) is functools.partial:
            value = value.func
        elif type(value) is MethodType:
            value = value.__func__
        elif type(value) is FunctionType and "__wrapped__" in vars(value):
            value = vars(value)["__wrapped__"]
    if type(value) is not FunctionType or value.__code__.co_filename not in SOURCES:
        return None
    code = value.__code__
    if code.co_name != "<lambda>":
        return SOURCES[code.co_filename].summary_of(code)
    # A lambda has no summary. Any name that it uses may be a function or a method that it calls.
    names = {*code.co_names, *code.co_freevars}
    return CodeSummary(names=names | {f".{name}" for name in names})
