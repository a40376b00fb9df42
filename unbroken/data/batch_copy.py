"""Copy a batch of any type, so that it can stand in for other batches.

For example, a script that resumes under `--loops` gets a placeholder for each batch that it has
already trained on, and may modify it.

Plain training never copies a batch, so a batch may hold what `copy.deepcopy` refuses: a read-only
view of a dict, a generator, a lock, or a tensor with a gradient function. These functions never
raise.
"""

from __future__ import annotations

import contextlib
import copy
from collections import UserDict
from collections.abc import Callable
from typing import Any

import torch

_MAX_DEPTH = 4
"""Deeper containers are shared. This also ends the walk in a batch that contains itself."""

_MAX_FIELDS = 16
"""A longer container holds samples, which `copy_containers` does not visit."""


def copy_batch(batch: Any, depth: int = 0) -> Any:
    """Return a deep copy of a batch. The copy shares the parts that cannot be copied."""
    with contextlib.suppress(Exception):
        return copy.deepcopy(batch)
    with contextlib.suppress(Exception):
        if isinstance(batch, torch.Tensor):
            return batch.detach().clone()
        if depth < _MAX_DEPTH:
            return _with_parts(batch, lambda part: copy_batch(part, depth + 1))
    return batch


def copy_containers(batch: Any, depth: int = 0) -> Any:
    """Return a batch with new dicts, lists and tuples around the same tensors and objects.

    Its reader may then take it apart, as with `batch.pop("labels")`. No data is copied.
    """
    if depth == _MAX_DEPTH or not issubclass(type(batch), dict | UserDict | list | tuple):
        return batch
    try:
        if len(batch) > _MAX_FIELDS:
            return copy.copy(batch)
        return _with_parts(batch, lambda part: copy_containers(part, depth + 1))
    except Exception:  # noqa: BLE001  (a subclass may refuse the copy, or the assignments)
        return batch


def _with_parts(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Return a shallow copy with converted items, or for any other object converted attributes."""
    if isinstance(value, tuple):
        return getattr(type(value), "_make", type(value))(map(convert, value))
    new = copy.copy(value)
    if new is value:
        return value
    if isinstance(value, list):
        new[:] = map(convert, value)
    elif isinstance(value, dict):
        new.update({key: convert(part) for key, part in value.items()})
    else:
        vars(new).update({name: convert(part) for name, part in vars(value).items()})
    return new
