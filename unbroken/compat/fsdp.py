"""Replace FSDP2's reduce-scatter. Before torch 2.9, it has no hook for that."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

_CUSTOM = "_unbroken_reduce_scatter"
"""Before torch 2.9, this attribute *marks* a parameter, and holds its custom reduce-scatter.

The wrapper of `foreach_reduce` finds it there, and uses it for the duration of that call.
"""


def sum_gradients(module: Any, group: Any, reduce_scatter: Any) -> Callable[[], None]:
    """Make a module's parameter group sum its gradients instead of averaging them.

    Returns a function that undoes this.

    `reduce_scatter` has FSDP2's `ReduceScatter` interface, or is None if the module has a single
    shard.
    """
    if not hasattr(module, "set_custom_reduce_scatter"):
        return _mark_parameters(group, reduce_scatter)
    before = {
        name: getattr(group, name)
        for name in (
            "force_sum_reduction_for_comms",
            "gradient_divide_factor",
            "_reduce_scatter_comm",
        )
    }
    module.set_force_sum_reduction_for_comms(True)
    module.set_gradient_divide_factor(1.0)
    if reduce_scatter is not None:
        module.set_custom_reduce_scatter(reduce_scatter)
    return lambda: vars(group).update(before)


def reduce_scatter_of(group: Any) -> Any:
    """Return a parameter group's reduce-scatter, which may be FSDP2's own or None."""
    return getattr(group, "_reduce_scatter_comm", None) or getattr(
        group.fsdp_params[0], _CUSTOM, None
    )


def _mark_parameters(group: Any, reduce_scatter: Any) -> Callable[[], None]:
    _wrap_foreach_reduce()
    for parameter in group.fsdp_params:
        setattr(parameter, _CUSTOM, reduce_scatter)

    def undo() -> None:
        for parameter in group.fsdp_params:
            vars(parameter).pop(_CUSTOM, None)

    return undo


@functools.cache
def _wrap_foreach_reduce() -> None:
    """Wrap the function that reduces the gradients of a group.

    It is unchanged for parameters without a mark.
    """
    from torch.distributed.fsdp._fully_shard import _fsdp_collectives, _fsdp_param_group

    theirs: Any = _fsdp_collectives.foreach_reduce
    signature = inspect.signature(theirs)
    # From torch 2.8, `_get_gradient_divide_factors` also returns the operations.
    operations = (
        (dist.ReduceOp.SUM,) * 2 if "force_sum_reduction_for_comms" in signature.parameters else ()
    )

    def foreach_reduce(*args: Any, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs).arguments
        first = given["fsdp_params"][0]
        if not hasattr(first, _CUSTOM):
            return theirs(**given)
        custom = getattr(first, _CUSTOM)
        if custom is not None:
            dtype = given["reduce_dtype"] or given["unsharded_grads"][0].dtype
            given["reduce_dtype"] = custom.allocate((0,), dtype=dtype, device=given["device"]).dtype

        def reduce_scatter_tensor(output: Any, input: Any, group: Any, op: Any) -> None:
            if custom is None:
                output.copy_(input)
            else:
                custom(output, input, group, op)

        collectives = SimpleNamespace(reduce_scatter_tensor=reduce_scatter_tensor)
        with Patch(
            declared.FSDP_COLLECTIVES,
            _fsdp_collectives,
            dist=collectives,
            _get_gradient_divide_factors=lambda *_: (None, None, *operations),
        ):
            return theirs(**given)

    Patch(declared.FSDP_REDUCTION, _fsdp_param_group, foreach_reduce=foreach_reduce)
