"""Check that a restore has given a value its saved content.

The caller encodes the restored value again, and compares the new nodes with the snapshot's.
`encoder` explains the nodes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import msgspec
import torch

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.state import tensors

Tensors = Sequence[torch.Tensor] | Mapping[int, torch.Tensor]

_NOT_BY_VALUE = ("again", "audited", "clock", "cursor", "first", "keep", "known", "pid", "task")
"""The nodes that refer to something in the process. Their values are not in the snapshot."""


def checking() -> AbstractContextManager[None]:
    """Keep an error in a comparison from ending the job (I23).

    The script's objects may raise anything, and the restore itself has already succeeded.
    """
    return OptionalPart("the check of the restored values").guard()


class Comparison:
    """Compares saved nodes with new ones, given the tensors that each side refers to by number."""

    def __init__(self, saved: Tensors, now: Tensors) -> None:
        self._saved = saved
        self._now = now

    def is_equal(self, saved: Any, now: Any) -> bool:
        """Compare the nodes of two values. A reference into the process counts as equal."""
        if _is_reference(saved) or _is_reference(now):
            return True
        match saved, now:
            case ["new", _, *content], ["new", _, *other]:
                return self._has_equal_content(content, other)
        return _has_equal_bits(saved, now)

    def has_equal_items(self, saved: list[Any], now: list[Any], *, is_set: bool) -> bool:
        """Compare two results of `Encoder.items`."""
        (how, items), (other_how, others) = saved, now
        if "stacked" in (how, other_how):
            return bool(how == other_how) and self.is_equal(items, others)
        if is_set:  # its order differs between processes
            items, others = _sorted_scalars(items), _sorted_scalars(others)
        if how == other_how == "plain":
            return _has_equal_bits(items, others)
        return len(items) == len(others) and all(map(self.is_equal, items, others))

    def has_equal_pairs(self, saved: list[Any], now: list[Any]) -> bool:
        """Compare two results of `Encoder.pairs`, in their order."""
        if len(saved) > len(now):  # a set-up may lack an entry that training has not changed
            keys = [key for key, _ in now]
            saved = [(key, node) for key, node in saved if key in keys or not _is_first(node)]
        return len(saved) == len(now) and all(
            self.is_equal(key, other_key) and self.is_equal(node, other)
            for (key, node), (other_key, other) in zip(saved, now, strict=True)
        )

    def _has_equal_content(self, saved: list[Any], now: list[Any]) -> bool:
        """Compare the contents of two "new" nodes. Each begins with a tag, such as "tensor"."""
        if {saved[0], now[0]} in ({"tensor", "inline"}, {"array", "packed"}):
            return True  # one of the encoders has reached `max_tensors`
        match saved, now:
            case ["tensor" | "shard" | "array" as kind, number, *_], [other_kind, other, *_]:
                return kind == other_kind and _are_equal(self._saved[number], self._now[other])
            case ["sequence" | "named tuple", name, items, *_], [_, other_name, others, *_]:
                is_set = name in ("set", "frozenset")
                return name == other_name and self.has_equal_items(items, others, is_set=is_set)
            case ["dict", name, pairs, _], ["dict", other_name, others, _]:
                return name == other_name and self.has_equal_pairs(pairs, others)
            case ["object", _, attributes, pairs], ["object", _, other_attributes, others]:
                return self.has_equal_pairs(
                    _by_name(attributes), _by_name(other_attributes)
                ) and self.has_equal_pairs(pairs, others)
            case ["dataset", _, attributes], ["dataset", _, others]:
                return self.has_equal_pairs(_by_name(attributes), _by_name(others))
            case ["state" | "optimizer" | "parts" as kind, *_, state], [other_kind, *_, other]:
                return kind == other_kind and self.is_equal(state, other)
            case ["packed" | "inline" | "bytearray" | "generator" | "partial", *_], _:
                return _has_equal_bits(saved, now)
        # A view has its tensor's values. Functions, loaders and copies of the model are built from
        # the process's own objects.
        return True


def _is_reference(node: Any) -> bool:
    return type(node) is list and node[0] in _NOT_BY_VALUE


def _is_first(node: Any) -> bool:
    """Return True for the node of an entry that still has its value from the set-up."""
    return type(node) is list and node[0] == "first"


def _has_equal_bits(one: Any, other: Any) -> bool:
    """Unlike `==`, this tells 1 from True, and finds a NaN equal to itself."""
    return msgspec.msgpack.encode(one) == msgspec.msgpack.encode(other)


def _sorted_scalars(nodes: list[Any]) -> list[Any]:
    """Return a set's items in a fixed order. An item that is no scalar is only counted."""
    return sorted((None if type(node) is list else node for node in nodes), key=repr)


def _by_name(attributes: list[Any] | None) -> list[Any]:
    return sorted(attributes or (), key=lambda pair: str(pair[0]))


def _are_equal(saved: torch.Tensor, now: torch.Tensor) -> bool:
    if (saved.shape, saved.dtype) != (now.shape, now.dtype):
        return False
    if tensors.view_key(saved) == tensors.view_key(now):  # the same memory, or none
        return True
    one, other = (
        tensor.detach().to(saved.device).contiguous().view(-1).view(torch.uint8)
        for tensor in (saved, now)
    )
    return torch.equal(one, other)
