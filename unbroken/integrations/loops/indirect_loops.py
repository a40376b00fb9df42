"""Find the training loops that no name in the source connects with their update.

- An engine, such as Ignite's, calls a step function that it was given.
- An optimizer steps in a hook of the backward pass.

Such a loop is judged by the functions that its variables hold when it is entered. They are the
same on all ranks, and after a restart.
"""

from __future__ import annotations

import functools
import gc
from collections.abc import Iterable
from types import FrameType, FunctionType, MethodType
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from unbroken.integrations.loops import frames
from unbroken.integrations.loops.sites import SOURCES, Bindings, CodeSummary, Site, reached_by

MAX_WRAPPERS = 8


def training_bindings(site: Site, frame: FrameType) -> Bindings | None:
    """Return what the loop's names stand for in this frame, if that makes it a training loop."""
    variables = frames.read(frame, frozenset({"self", *site.summary.names}))
    attributes = getattr(variables.get("self"), "__dict__", {})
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
    # A function with a training loop of its own gets a run for each call.
    return None if any(one.is_training for one in inner_sites(site, bindings)) else bindings


def inner_sites(site: Site, bindings: Bindings) -> list[Site]:
    """Return the other loops that may run inside this one."""
    reached = reached_by(site.summary, SOURCES.values(), bindings)
    return [one for summary in reached for one in summary.sites if one is not site]


def steps_in_backward() -> bool:
    """Return True if the project adds a hook to the backward pass that steps an optimizer."""
    sources = SOURCES.values()
    hooks = (hook for source in sources for hook in source.backward_hooks)
    return any("step" in one.actions for hook in hooks for one in reached_by(hook, sources))


def has_optimizer_hooks(modules: Iterable[nn.Module]) -> bool:
    """Return True if the script has turned such hooks on, as it may only under a flag."""
    for parameter in (parameter for module in modules for parameter in module.parameters()):
        hooks = getattr(parameter, "_post_accumulate_grad_hooks", None) or {}
        if hasattr(parameter, "_in_backward_optimizers") or any(map(_summary_of, hooks.values())):
            return True
    return False


def optimizers_in_hooks(modules: Iterable[tuple[str, nn.Module]]) -> dict[str, Any]:
    """Return the optimizers of these modules and their schedulers, each by a path that is made
    from its first parameter.

    A hook may hold its optimizer in a closure, or in an object of C++, where no search leads.
    """
    paths: dict[int, str] = {}
    for path, module in modules:
        for name, parameter in module.named_parameters():
            paths.setdefault(id(parameter), f"{path.lstrip(':')}.{name}")
    gc.collect()  # an optimizer that the set-up has replaced may be there at one start only
    found = {}
    for value in gc.get_objects():
        if issubclass(type(value), Optimizer | LRScheduler):
            optimizer = vars(value).get("optimizer", value)
            groups = getattr(optimizer, "param_groups", ())
            parameter_paths = (paths.get(id(one)) for group in groups for one in group["params"])
            if path := next(filter(None, parameter_paths), ""):
                found[f"{path}.{type(value).__name__}"] = value
    return dict(sorted(found.items()))


def _summary_of(value: Any) -> CodeSummary | None:
    """Return what a function of the project does, or None for any other value."""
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
    names = {*code.co_names, *code.co_freevars}
    return CodeSummary(names=names | {f".{name}" for name in names})
