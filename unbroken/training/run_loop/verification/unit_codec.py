"""Serialize a micro-batch, so that the `Verifier` can send it to the rank that recomputes it.

Unlike pickle, decoding imports no module and runs no constructor.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

import numpy as np
import torch
from msgspec import msgpack

from unbroken.data.source import Unit
from unbroken.training.run_loop.step.live_buffers import Packed


def encode_unit(unit: Unit) -> bytes:
    """Serialize a unit whose data consists of tensors, arrays, plain values, containers and objects
    with a `__dict__`.

    Raises:
        TypeError: The data holds something else.
    """
    try:
        return msgpack.encode(
            [unit.step, unit.unit, unit.ids.tolist(), unit.weight, _encode(unit.data)]
        )
    except (OverflowError, RecursionError, ValueError) as error:
        raise TypeError(f"the micro-batch cannot be serialized: {error}") from error


def decode_unit(data: bytes, device: torch.device) -> Unit:
    """Invert `encode_unit`. Tensors that were on an accelerator are put on `device`."""
    step, number, ids, weight, tree = msgpack.decode(data)
    return Unit(step, number, np.array(ids, np.int64), weight, _decode(tree, device))


def _encode(value: Any) -> Any:
    kind = type(value)
    if value is None or kind in (bool, int, float, str, bytes):
        return value
    if kind is torch.Tensor and value.layout == torch.strided and not value.is_nested:
        # Keep the order of the strides, because torch chooses its kernels by memory format.
        order = sorted(range(value.ndim), key=lambda dim: -value.stride(dim))
        packed = Packed.of(value.permute(order))
        return [
            "tensor",
            packed.dtype,
            packed.shape,
            packed.data,
            order,
            value.is_cpu,
            value.requires_grad,
        ]
    if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind not in "OV":
        return ["array", value.dtype.str, value.shape, value.tobytes(), kind is np.ndarray]
    base = next((base for base in (dict, list, tuple) if isinstance(value, base)), object)
    native = [
        one
        for one in kind.__mro__
        if one not in (base, object) and ("__new__" in vars(one) or vars(one).get("__slots__"))
    ]
    is_plain = base is tuple or (not native and (base is not object or hasattr(value, "__dict__")))
    if not is_plain or _find_class(kind.__module__, kind.__qualname__) is not kind:
        raise TypeError(f"the micro-batch holds a {kind.__qualname__}, which cannot be serialized")
    children = [] if base is object else value.items() if base is dict else value
    attributes = {name: _encode(child) for name, child in getattr(value, "__dict__", {}).items()}
    return [
        "object",
        kind.__module__,
        kind.__qualname__,
        [_encode(child) for child in children],
        attributes,
    ]


def _decode(tree: Any, device: torch.device) -> Any:
    match tree:
        case ["tensor", dtype, shape, data, order, is_cpu, requires_grad]:
            tensor = Packed(dtype, tuple(shape), data).tensor().permute(np.argsort(order).tolist())
            return (tensor if is_cpu else tensor.to(device)).requires_grad_(requires_grad)
        case ["array", dtype, shape, data, is_array]:
            array = np.frombuffer(data, dtype).reshape(shape).copy()
            return array if is_array else array[()]
        case ["object", module, name, children, attributes]:
            value = _rebuild(
                _find_class(module, name), [_decode(child, device) for child in children]
            )
            if attributes:
                vars(value).update(
                    {key: _decode(child, device) for key, child in attributes.items()}
                )
            return value
    return tree


def _rebuild(kind: Any, children: list[Any]) -> Any:
    if not isinstance(kind, type):
        raise TypeError("the micro-batch holds a class that this rank has not imported")
    if issubclass(kind, tuple):
        return tuple.__new__(kind, children)
    if issubclass(kind, list):
        listed = list.__new__(kind)
        listed += children
        return listed
    if not issubclass(kind, dict):
        return object.__new__(kind)
    mapping = dict.__new__(kind)
    for key, child in children:
        mapping[key] = child
    return mapping


def _find_class(module: str, name: str) -> Any:
    return functools.reduce(
        lambda owner, part: getattr(owner, part, None), name.split("."), sys.modules.get(module)
    )
