"""Split a value into its tensors and a *skeleton*, which is plain data for MessagePack, and join them again."""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from unbroken.state import packing
from unbroken.state.generators import BY_NAME, KINDS

MAX_PLAIN_ITEMS = 1024
"""A value with more numbers and strings is a data set or a log."""

MAX_TENSORS = 20_000
MAX_DEPTH = 8

DICTS = (dict, OrderedDict, defaultdict)
SEQUENCES = (list, tuple, deque)
_SCALARS = (bool, float, str, type(None))
_BUILDERS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict, "defaultdict": dict, "list": list, "tuple": tuple}


class NotData(Exception):
    """The value holds an object, or a tensor that `accepts` has refused."""


class TooLong(Exception):
    """The value has too many items."""


class Splitter:
    """Splits one value. `accepts` says whether a tensor may be part of it."""

    def __init__(self, accepts: Callable[[torch.Tensor], bool]) -> None:
        self.tensors: list[torch.Tensor] = []
        self._accepts = accepts
        self._num_plain = 0

    def split(self, value: Any, depth: int = 0) -> Any:
        """Return the skeleton, in which a list is a node whose first item is its kind. Raises NotData or TooLong."""
        kind = type(value)
        if depth > MAX_DEPTH:
            raise NotData
        if self._num_plain > MAX_PLAIN_ITEMS + 2 * len(self.tensors) or len(self.tensors) > MAX_TENSORS:
            raise TooLong
        if kind in _SCALARS or (kind is int and value.bit_length() < 64):
            self._num_plain += 1
            return value
        if kind in DICTS:
            if any(isinstance(key, torch.Tensor) for key in value):
                raise NotData
            return [kind.__name__, [[self.split(key, depth + 1), self.split(child, depth + 1)] for key, child in list(value.items())]]
        if kind in SEQUENCES:
            if len(value) > MAX_TENSORS:
                raise TooLong
            return [kind.__name__, [self.split(child, depth + 1) for child in list(value)], getattr(value, "maxlen", None)]
        return self._leaf(value)

    def _leaf(self, value: Any) -> list[Any]:
        kind = type(value)
        if issubclass(kind, torch.Tensor) and self._accepts(value):
            self.tensors.append(value)
            return ["tensor", len(self.tensors) - 1, value.is_cpu]
        if kind is np.ndarray and value.dtype.kind in "biuf" and value.dtype.isnative and value.flags.carray and value.itemsize <= 8:
            self.tensors.append(torch.from_numpy(value))
            return ["array", len(self.tensors) - 1]
        if kind in KINDS:
            return ["generator", KINDS[kind].name, packing.encode(KINDS[kind].take(value))]
        if issubclass(kind, np.number | np.bool_):
            return ["packed", packing.encode(value)]
        raise NotData


def is_generator(skeleton: Any) -> bool:
    """Return True for the skeleton of a random number generator."""
    return type(skeleton) is list and skeleton[0] == "generator"


def joined(skeleton: Any, tensors: Sequence[torch.Tensor], live: Any, device: torch.device) -> Any:
    """Invert `Splitter.split`. The containers and generators of `live` are filled in place, because other objects may refer to them."""
    if type(skeleton) is not list:
        return skeleton
    kind, content = skeleton[:2]
    if kind == "tensor":
        tensor = tensors[content]
        return tensor if skeleton[2] or not tensor.is_cpu else tensor.to(device)
    if kind == "array":
        array = tensors[content].numpy()
        return live if type(live) is np.ndarray and np.may_share_memory(live, array) else array
    if kind == "packed":
        return packing.decode(content)
    if kind == "generator":
        return _generator(content, packing.decode(skeleton[2]), live)
    if kind in ("list", "tuple", "deque"):
        olds = [*live, *[None] * len(content)] if type(live) in SEQUENCES else [None] * len(content)
        children = [joined(child, tensors, old, device) for child, old in zip(content, olds, strict=False)]
        return _sequence(kind, children, skeleton[2], live)
    target = live if type(live) in DICTS else _BUILDERS[kind]()
    entries = {}
    for stored_key, child in content:
        key = joined(stored_key, tensors, None, device)
        has_default = getattr(target, "default_factory", None) is not None
        entries[key] = joined(child, tensors, target[key] if has_default else target.get(key), device)
    target.clear()
    target.update(entries)
    return target


def _generator(name: str, state: dict[str, Any], live: Any) -> Any:
    kind = BY_NAME[name]
    if KINDS.get(type(live)) is not kind:
        return kind.make(state)
    kind.put(live, state)
    return live


def _sequence(kind: str, children: list[Any], maxlen: int | None, live: Any) -> Any:
    if kind != "tuple" and type(live).__name__ == kind:
        live.clear()
        live.extend(children)
        return live
    return deque(children, maxlen) if kind == "deque" else _BUILDERS[kind](children)
