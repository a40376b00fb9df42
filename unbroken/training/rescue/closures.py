"""Find the moment at which an optimizer's update begins, after which no rescue is possible.

`optimizer.step(closure)` runs the forward and backward pass itself, as under Lightning. The state
is then still that of the boundary until the closure returns. An optimizer that writes before it
calls the closure is noticed like any other write, by the evidence in `boundary.py`.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

from unbroken.training.optimizer_hooks import uncompiled

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


def after_gradients(begin_update: Callable[[], None]) -> Callable[..., Arguments | None]:
    """Return a pre-hook for `optimizer.step` that calls `begin_update` at once or, if there is a
    closure, whenever that returns.
    """
    begin_update = uncompiled(begin_update)

    def followed(closure: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(closure)
        def closure_then_update(*args: Any, **kwargs: Any) -> Any:
            loss = closure(*args, **kwargs)
            begin_update()
            return loss

        return closure_then_update

    def hook(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
        if callable(kwargs.get("closure")):
            return args, kwargs | {"closure": followed(kwargs["closure"])}
        # args[0] is the optimizer.
        if len(args) > 1 and callable(args[1]) and _takes_closure_first(type(optimizer).step):
            return (args[0], followed(args[1]), *args[2:]), kwargs
        begin_update()
        return None

    return hook


@functools.lru_cache(maxsize=64)
def _takes_closure_first(step: Callable[..., Any]) -> bool:
    """Return True if the first argument of `step` is named `closure`, and so may be wrapped.

    Some optimizers take a model or a loss function there, whose attributes they use.
    """
    return list(inspect.signature(step).parameters)[1:2] == ["closure"]
