"""Install hooks around `optimizer.step()` whose time counts as unbroken's overhead (I30)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, cast

import torch
from torch.compiler import is_compiling
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.hooks import RemovableHandle

from unbroken.core.interpreter.meter import metered

F = TypeVar("F", bound=Callable[..., Any])


class Switch:
    """Turns a hook off. Removing the hook would make `torch.compile` compile a step again."""

    is_on = True


def before_each_step(hook: Callable[..., Any], switch: Switch) -> RemovableHandle:
    """Call `hook` before the step of any optimizer, outside the graph of a compiled one.

    In a compiled step, the hook is called even while `switch` is off.
    """
    measured = uncompiled(hook)

    def call(*args: Any) -> Any:
        return measured(*args) if is_compiling() or switch.is_on else None

    return register_optimizer_step_pre_hook(call)


def after_each_step(
    hook: Callable[..., None], optimizer: Any = None, switch: Switch | None = None
) -> RemovableHandle:
    """Call `hook` after the step of one optimizer, or of any.

    A compiled step traces the hook, even while `switch` is off. The hook is not metered there,
    because reading the clock would break the graph.
    """
    measured = metered(hook)

    def call(*args: Any) -> None:
        if is_compiling():
            hook(*args)
        elif switch is None or switch.is_on:
            measured(*args)

    if optimizer is None:
        return register_optimizer_step_post_hook(call)
    return cast(RemovableHandle, optimizer.register_step_post_hook(call))


def uncompiled(hook: F) -> F:
    """Return a metered hook that `torch.compile` does not trace."""
    return cast(F, torch.compiler.disable(metered(hook)))  # type: ignore[no-untyped-call]
