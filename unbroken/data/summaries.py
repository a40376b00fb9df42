"""Summarize a dataset's attribute, to detect a change without keeping a copy of it.

`AttributeHistory` compares summaries within a process, and `DatasetState` compares fingerprints
across a restart. A small value is hashed whole. Of a large one, only some items are sampled.
"""

from __future__ import annotations

import marshal
from collections import deque
from itertools import islice
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from xxhash import xxh3_128

from unbroken.core.codec.digest import text_digest
from unbroken.state.discovery.library_data import is_table_class
from unbroken.state.packing import SCALARS, has_plain_dtype
from unbroken.state.tensors import host_bytes

_FLAT_ITEMS = 1024
_SAMPLES = (16, 4, 2)
"""A longer or nested container is sampled by so many items at each depth."""

_OBJECT_BYTES = 100

_VISIT_BYTES = 512
"""Visiting an object in Python takes as long as hashing so many bytes of plain data."""

_MARSHAL_VERSION = 2
"""In later versions of `marshal`, the bytes of a value depend on its reference counts."""


def whole_digest(value: Any, max_bytes: int) -> str | None:
    """Hash all of a value. An object that is not plain data contributes only its class.

    Returns None if visiting its objects would take longer than hashing `max_bytes`.
    """
    digest, todo = xxh3_128(), [value]
    num_visits = max_bytes // _VISIT_BYTES
    while todo:
        part = todo.pop()
        if _is_host_array(part):
            digest.update(f"{part.dtype} {tuple(part.shape)}".encode())
            digest.update(host_bytes(part) if isinstance(part, torch.Tensor) else part.tobytes())
        elif not is_collection(part):
            digest.update(repr(sample_summary(part)).encode())
        elif (plain := _plain_bytes(part)) is not None:
            digest.update(plain)
        elif (num_visits := num_visits - len(part)) < 0:
            return None
        else:
            digest.update(f"[{len(part)}".encode())
            todo += [*part, *dict.values(part)] if isinstance(part, dict) else part
    return digest.hexdigest()


def _plain_bytes(collection: Any) -> bytes | None:
    """Return the bytes of a container of built-in types, without visiting its items in Python."""
    try:
        return marshal.dumps(collection, _MARSHAL_VERSION)
    except ValueError:
        return None


def fingerprint(value: Any, max_bytes: int) -> str:
    """Return a digest that an equal value has in another process too."""
    is_small = size_bytes(value) <= max_bytes
    return (whole_digest(value, max_bytes) if is_small else None) or sample_fingerprint(value)


def sample_fingerprint(value: Any) -> str:
    """Return the digest of a value's samples. Checkpoints hold it."""
    return text_digest(repr(sample_summary(value)))


def sample_summary(value: Any, *, is_brief: bool = False) -> Any:
    """Return a small value that is likely to change with this one.

    The summary of a container is a tuple of its length and of some items' summaries.
    """
    return _summary(value, len(_SAMPLES) - 1 if is_brief else 0)


def _summary(value: Any, depth: int) -> Any:
    if type(value) in SCALARS:
        return repr(value) if type(value) is float else value  # NaN differs from itself
    if isinstance(value, PurePath | np.generic):
        return str(value)
    if _is_host_array(value):
        flat = value.flat if isinstance(value, np.ndarray) else value.detach().view(-1)
        most = _SAMPLES[0] if depth or len(flat) > _FLAT_ITEMS else _FLAT_ITEMS
        return tuple(value.shape), *map(repr, flat[:: len(flat) // most + 1].tolist())
    if not is_collection(value):
        return type(value).__name__
    if depth == len(_SAMPLES):
        return (len(value),)
    items = _sample(value, _FLAT_ITEMS) if len(value) <= _FLAT_ITEMS and not depth else []
    if not items or not set(map(type, items)) <= SCALARS:
        items = [_summary(item, depth + 1) for item in _sample(value, _SAMPLES[depth])]
    return len(value), *items


def size_bytes(value: Any, depth: int = 0) -> float:
    """Estimate the size of plain data from a sample of its items."""
    if isinstance(value, np.ndarray | torch.Tensor):
        return _OBJECT_BYTES + value.nbytes
    if not depth and is_table_class(type(value)):
        return _OBJECT_BYTES + 8 * float(value.size)
    if isinstance(value, str | bytes):
        return max(len(value), 8)
    if not is_collection(value) or not value:
        return 8
    if depth == len(_SAMPLES):
        return _OBJECT_BYTES + 8 * len(value)
    items = _sample(value, _SAMPLES[depth])
    keys = list(islice(value, len(items))) if isinstance(value, dict) else []
    item_bytes = sum(size_bytes(item, depth + 1) for item in items + keys) / len(items)
    return _OBJECT_BYTES + len(value) * item_bytes


def is_collection(value: Any) -> bool:
    return isinstance(value, list | tuple | dict | set | deque)


def _sample(collection: Any, count: int) -> list[Any]:
    if isinstance(collection, list | tuple):
        return list(collection[:: max(1, len(collection) // count)])
    return list(islice(collection.values() if isinstance(collection, dict) else collection, count))


def _is_host_array(value: Any) -> bool:
    """Return True for an array or a tensor whose items can be read without a copy."""
    if isinstance(value, np.ndarray):
        return has_plain_dtype(value)
    is_dense = type(value) is torch.Tensor and value.layout is torch.strided and not value.is_nested
    return is_dense and value.is_cpu and not value.is_quantized and value.is_contiguous()
