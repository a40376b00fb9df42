"""Encode plain data, such as a sampler's indices, as one byte string without pickle.

The data package and discovery use this where `flatten` would make a piece of every item.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict, deque
from typing import Any

import msgspec
import numpy as np
import torch
from blake3 import blake3

from unbroken.state import tensors

SCALARS = {type(None), bool, int, float, str, bytes}
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_COLLECTIONS: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, deque)}
_FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (list, set, dict, int, float)}


def has_plain_dtype(array: np.ndarray[Any, Any] | np.generic) -> bool:
    """Return True for an array of booleans, real numbers or text, which `encode` can store."""
    return array.dtype.kind in "biufUS"


def fingerprint_of(value: Any) -> bytes | None:
    """Hash plain data, such as a batch of indices. Returns None for anything else."""
    data = encode(value)
    return None if data is None else blake3(data).digest(length=16)


def encode(value: Any) -> bytes | None:
    """Encode plain data as one byte string, or return None for any other value."""
    try:
        return msgspec.msgpack.encode(_pack(value))
    except (TypeError, ValueError, OverflowError, RecursionError):
        return None


def decode(data: bytes) -> Any:
    """Invert `encode`."""
    return _unpack(msgspec.msgpack.decode(data))


def fill(live: Any, value: Any) -> Any:
    """Write into `live` if possible, because a running iterator or the script may hold a reference
    to it.
    """
    if isinstance(live, list | deque):
        live.clear()
        live.extend(value)
    elif isinstance(live, dict | set):
        live.clear()
        live.update(value)
    elif isinstance(live, np.ndarray | torch.Tensor) and live.shape == value.shape:
        live[...] = value
    else:
        return value
    return live


def are_plain(items: list[Any]) -> bool:
    """Return True if all items are scalars that MessagePack can hold."""
    classes = set(map(type, items))
    if str in classes and has_surrogates("".join([item for item in items if type(item) is str])):
        return False
    if int in classes and classes <= SCALARS:
        integers = items if len(classes) == 1 else [item for item in items if type(item) is int]
        return bool(max(map(abs, integers)).bit_length() < 64)
    return classes <= SCALARS


def has_surrogates(text: str) -> bool:
    """Return True for text that UTF-8 cannot hold, such as a file name in another encoding."""
    return not text.isascii() and _SURROGATE.search(text) is not None


def _pack(value: Any) -> Any:
    kind = type(value)
    if kind is int and value.bit_length() > 63:  # the state of a NumPy generator
        return ["int", hex(value)]
    if kind is str and has_surrogates(value):
        return ["text", value.encode(errors="surrogatepass")]
    if kind in SCALARS:
        return value
    if kind is range:
        return ["range", _pack([value.start, value.stop, value.step])]
    if kind in _COLLECTIONS.values():
        items = list(value)
        items = items if are_plain(items) else [_pack(item) for item in items]
        return [kind.__name__, items, getattr(value, "maxlen", None)]
    if kind in (dict, Counter) or (
        kind is defaultdict and value.default_factory in _FACTORIES.values()
    ):
        flavour = (
            value.default_factory.__name__
            if kind is defaultdict
            else "Counter"
            if kind is Counter
            else ""
        )
        return [
            "dict",
            flavour,
            _pack(list(value)),
            _pack(list(value.values())),
        ]
    if (kind is np.ndarray or isinstance(value, np.generic)) and has_plain_dtype(value):
        return ["array", value.dtype.str, value.shape, value.tobytes()]
    if kind is torch.Tensor and value.layout is torch.strided:
        raw = np.frombuffer(tensors.host_bytes(value), np.uint8)
        return [
            "tensor",
            tensors.name_of(value.dtype),
            list(value.shape),
            value.device.type,
            _pack(raw),
        ]
    raise TypeError(kind)


def _unpack(packed: Any) -> Any:
    match packed:
        case ["int", digits]:
            return int(digits, 16)
        case ["range", bounds]:
            return range(*_unpack(bounds))
        case ["text", raw]:
            return raw.decode(errors="surrogatepass")
        case ["dict", flavour, keys, values]:
            table = dict(zip(_unpack(keys), _unpack(values), strict=True))
            return (
                Counter(table)
                if flavour == "Counter"
                else defaultdict(_FACTORIES[flavour], table)
                if flavour
                else table
            )
        case ["array", dtype, shape, raw]:
            return np.ndarray(shape, dtype, raw).copy()[()]
        case ["tensor", dtype, shape, device, raw]:
            flat, kind = torch.from_numpy(_unpack(raw)), tensors.DTYPES[dtype]
            return (flat.view(kind) if len(flat) else flat.to(kind)).view(shape).to(device)
        case ["deque", items, maxlen]:
            return deque(map(_unpack, items), maxlen)
        case [name, items, _]:
            return _COLLECTIONS[name](map(_unpack, items))
    return packed
