"""Encode a dataset's attribute that the script has changed, also if it is no plain data.

    dataset.frame.loc[noisy, "label"] = predicted    # a table is saved whole
    random.shuffle(dataset.samples)                  # a list of objects is saved as *picks*

The picks are the items' indices in a list that the set-up has made, and that a restart makes again.
"""

from __future__ import annotations

import operator
import weakref
from collections.abc import Mapping
from typing import Any

import numpy as np

from unbroken.core.codec.digest import text_digest
from unbroken.data.summaries import sample_summary
from unbroken.state import packing
from unbroken.state.discovery import library_data

_PARTS = "__unbroken_parts__"
_PICKS = "__unbroken_picks__"
_NUM_COMPARED = 64


class AttributeCodec:
    """Extends `packing` for the attributes of one object.

    Args:
        attributes: The object's `__dict__`, before the training changes it.
    """

    def __init__(self, attributes: Mapping[str, Any]) -> None:
        self._lists = {
            name: (list(value), _order_of(value))
            for name, value in attributes.items()
            if type(value) is list and packing.encode(value[:1]) is None
        }
        self._last: dict[str, tuple[list[Any], bytes | None]] = {}
        """By attribute, the items that were encoded last, and the result."""

    def is_rearranged(self, name: str, value: Any) -> bool:
        """Return True if a list of objects has other items than at first, or another order."""
        return name in self._lists and not _has_same_items(value, self._lists[name][0])

    def encode(self, name: str, value: Any) -> bytes | None:
        """Return None for a value that cannot be saved."""
        if (data := packing.encode(value)) is not None:
            return data
        if is_opaque_data(value):
            parts = library_data.parts_of(value)
            return None if parts is None else packing.encode({_PARTS: parts})
        if type(value) is not list:
            return None
        if name not in self._last or not _has_same_items(value, self._last[name][0]):
            self._last[name] = list(value), self._as_picks(value)
        return self._last[name][1]

    def _as_picks(self, value: list[Any]) -> bytes | None:
        for source, (items, order) in self._lists.items():
            indices = dict(zip(map(id, items), range(len(items)), strict=True))
            if indices.keys() >= set(map(id, value)):
                picks = np.fromiter(map(indices.__getitem__, map(id, value)), np.uint32)
                return packing.encode({_PICKS: [source, order, picks, _order_of(value)]})
        return None

    def decode(self, data: bytes, live: Any) -> Any:
        """Invert `encode`. `live` is the attribute's present value.

        Raises:
            ValueError: The list that the picks refer to is not as it was in the earlier process.
        """
        value = packing.decode(data)
        if type(value) is dict and value.keys() == {_PARTS}:
            return library_data.build(value[_PARTS])
        if type(value) is not dict or value.keys() != {_PICKS}:
            return value
        source, first_order, picks, order = value[_PICKS]
        items, own_order = self._lists.get(source, ([], ""))
        if own_order == first_order:
            return [items[index] for index in picks.tolist()]
        # Its first loader may come only after the start of an epoch has arranged the list.
        if type(live) is list and _order_of(live) == order:
            return list(live)
        raise ValueError(f"the dataset's list `{source}` begins with other items than before")


_codecs: dict[int, AttributeCodec] = {}


def codec_of(owner: Any) -> AttributeCodec:
    """Return the object's codec. The first call should come before the training changes it."""
    if not type(owner).__weakrefoffset__:
        return AttributeCodec(vars(owner))
    if id(owner) not in _codecs:
        weakref.finalize(owner, _codecs.pop, id(owner), None)
        _codecs[id(owner)] = AttributeCodec(vars(owner))
    return _codecs[id(owner)]


def is_opaque_data(value: Any) -> bool:
    """Return True for a table of pandas or an array of objects. No summary looks into those."""
    is_array = type(value) is np.ndarray and value.dtype.kind not in "biufUS"
    return is_array or library_data.is_table_class(type(value))


def _has_same_items(value: Any, items: list[Any]) -> bool:
    is_as_long = type(value) is list and len(value) == len(items)
    return is_as_long and all(map(operator.is_, value, items))


def _order_of(items: list[Any]) -> str:
    """Return a digest that the same samples in the same order have in another process too."""
    some = items[:: max(1, len(items) // _NUM_COMPARED)]
    summaries = [(sample_summary(one), sample_summary(getattr(one, "__dict__", 0))) for one in some]
    return text_digest(repr([len(items), summaries]))
