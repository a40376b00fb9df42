"""Reach the values of wrapper tensor subclasses, such as torchao's quantized weights and optimizer
state.

A wrapper has no memory of its own. It names its inner tensors in `__tensor_flatten__`, the protocol
that `torch.compile` relies on. DTensor follows the same protocol, but is handled by `sharded`.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import torch

_CACHES = ("_precomputed_scale",)
"""Inner tensors that their wrapper computes from the others whenever they are None.

This one belongs to torchao's float8 weights.
"""


def has_dispatch(kind: type) -> bool:
    """Return True for a tensor class that implements its operators itself.

    The address of such a tensor means nothing.
    """
    return (
        issubclass(kind, torch.Tensor)
        and kind.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
    )


@lru_cache(maxsize=256)
def is_wrapper_type(kind: type) -> bool:
    """Return True for a tensor class whose values are in inner tensors."""
    is_torchs = any(base.__name__ in ("DTensor", "NestedTensor") for base in kind.__mro__)
    return has_dispatch(kind) and hasattr(kind, "__tensor_flatten__") and not is_torchs


def is_wrapper(value: object) -> bool:
    """Return True for an instance of `is_wrapper_type`."""
    kind: type = type(value)
    return is_wrapper_type(kind)


def waited(tensor: Any) -> torch.Tensor:
    """Return the result of an asynchronous collective. Other tensors are returned unchanged."""
    result: torch.Tensor = (
        tensor.trigger_wait() if type(tensor).__name__ == "AsyncCollectiveTensor" else tensor
    )
    return result


def inner(wrapper: Any) -> dict[str, torch.Tensor]:
    """Return the inner tensors by attribute name, without caches."""
    # Listing a cache may read it, which waits for its device.
    cached = {name: vars(wrapper)[name] for name in _CACHES if name in vars(wrapper)}
    vars(wrapper).update(dict.fromkeys(cached))
    try:
        names, _ = wrapper.__tensor_flatten__()
    finally:
        vars(wrapper).update(cached)
    return {name: getattr(wrapper, name) for name in names}


def values_of(tensor: torch.Tensor) -> torch.Tensor:
    """Look through wrappers that hold one tensor of their own shape and dtype, and only change how
    it is used.
    """
    tensor = waited(tensor)
    if not is_wrapper(tensor):
        return tensor
    parts = list(inner(tensor).values())
    is_transparent = len(parts) == 1 and (parts[0].shape, parts[0].dtype) == (
        tensor.shape,
        tensor.dtype,
    )
    return values_of(parts[0]) if is_transparent else tensor


def leaves(tensor: torch.Tensor, name: str = "") -> dict[str, torch.Tensor]:
    """Return the ordinary tensors that hold the values.

    Those of a quantized tensor are named like "weight.scale".
    """
    values = values_of(tensor)
    if not is_wrapper(values):
        return {name: values}
    return {
        path: leaf
        for attribute, part in inner(values).items()
        for path, leaf in leaves(part, f"{name}.{attribute}").items()
    }


def drop_caches(tensor: torch.Tensor) -> None:
    """Make a wrapper forget what it has computed from its earlier values."""
    if is_wrapper(tensor):
        vars(tensor).update({name: None for name in _CACHES if name in vars(tensor)})


def fields(wrapper: Any) -> dict[str, Any]:
    """Return all that `create` needs."""
    return {
        "inner": inner(wrapper),
        "context": wrapper.__tensor_flatten__()[1],
        "size": wrapper.shape,
        "stride": wrapper.stride(),
    }


def create(kind: Any, stored: Mapping[str, Any]) -> Any:
    """Build a wrapper around stored inner tensors. Scalars among them join the others' device."""
    parts = stored["inner"]
    device = next((part.device for part in parts.values() if part.dim()), "cpu")
    return kind.__tensor_unflatten__(
        {name: part.to(device) for name, part in parts.items()},
        stored["context"],
        stored["size"],
        stored["stride"],
    )
