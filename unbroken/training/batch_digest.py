"""Identify a batch by its contents, for loops whose sample ids are unknown."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from blake3 import blake3

from unbroken.state import sharded
from unbroken.state.tensors import host_bytes


def content_digest(value: Any) -> str:
    """Hash a micro-batch to 32 hex digits: tensors, arrays, numbers, text, in dicts (any order), lists and tuples.

    For other objects, only the class is hashed. Cost: a copy of its tensors to the host and 1 ns per byte.
    """
    digest = blake3()
    _feed(digest, value)
    return digest.hexdigest(length=16)


def _feed(digest: Any, value: Any) -> None:
    if torch.is_tensor(value) and value.is_nested:
        _feed(digest, value.unbind())
    elif torch.is_tensor(value) and value.layout != torch.strided:
        sparse = value.detach().to_sparse().coalesce()
        _feed(digest, (sparse.indices(), sparse.values()))
    elif torch.is_tensor(value):
        plain = sharded.local(value.detach()).cpu().contiguous()
        digest.update(f"{plain.dtype}{list(plain.shape)}".encode())
        digest.update(host_bytes(plain))
    elif isinstance(value, np.ndarray) and value.dtype != object:
        digest.update(f"{value.dtype}{list(value.shape)}".encode())
        digest.update(np.ascontiguousarray(value).tobytes())
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            digest.update(f"{{{key!r}".encode())
            _feed(digest, value[key])
    elif isinstance(value, list | tuple):
        digest.update(f"[{len(value)}".encode())
        for child in value:
            _feed(digest, child)
    elif value is None or isinstance(value, str | bytes | bool | int | float):
        digest.update(f"{type(value).__name__}:{value!r}".encode())
    else:
        digest.update(type(value).__qualname__.encode())
