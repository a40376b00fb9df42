"""Encode a dataset's attribute that the script has changed, also if it is no plain data.

    dataset.frame.loc[noisy, "label"] = predicted    # a table is saved whole
    random.shuffle(dataset.samples)                  # objects are saved as *picks* and *edits*

`sample_objects.py` explains those two.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

import numpy as np

from unbroken.data.sample_objects import SampleObjects, has_sample_objects, is_same_order, order_of
from unbroken.state import packing
from unbroken.state.discovery import entries, library_data

_PARTS = "__unbroken_parts__"
_SAMPLES = "__unbroken_samples__"


class AttributeCodec:
    """Extends `packing` for the attributes of one object.

    Args:
        attributes: The object's `__dict__`, before the training changes it.

    Attributes:
        samples: The attributes that began with sample objects.
    """

    def __init__(self, attributes: Mapping[str, Any]) -> None:
        names = {id(value): name for name, value in reversed(list(attributes.items()))}
        self.samples = {
            name: SampleObjects(attributes[name])
            for name in names.values()
            if has_sample_objects(attributes[name])
        }
        self._last: dict[str, tuple[list[Any], list[Any] | None]] = {}
        """By attribute, the items that were encoded last, and their picks."""

    def is_rearranged(self, name: str, value: Any) -> bool:
        """Return True if a list of objects has other items than at first, or another order."""
        is_list = name in self.samples and type(value) is list
        return is_list and not _has_same_items(value, self.samples[name].items)

    def encode(self, name: str, value: Any) -> bytes | None:
        """Return None for a value that cannot be saved."""
        if (data := packing.encode(value)) is not None:
            return data
        if is_opaque_data(value):
            parts = library_data.parts_of(value)
            return None if parts is None else packing.encode({_PARTS: parts})
        own, picks = self.samples.get(name), None
        if type(value) is list:
            if name not in self._last or not _has_same_items(value, self._last[name][0]):
                self._last[name] = list(value), self._as_picks(value)
            if (picks := self._last[name][1]) is None:
                return None
        elif own is None or own.watch is None or not own.is_container(value):
            return None
        return packing.encode({_SAMPLES: [picks, own and own.order, own and own.read_edits()]})

    def _as_picks(self, value: list[Any]) -> list[Any] | None:
        for source, samples in self.samples.items():
            indices = dict(zip(map(id, samples.items), range(len(samples.items)), strict=True))
            if indices.keys() >= set(map(id, value)):
                picks = np.fromiter(map(indices.__getitem__, map(id, value)), np.uint32)
                return [source, samples.order, picks, order_of(value)]
        return None

    def decode(self, name: str, data: bytes, live: Any) -> Any:
        """Invert `encode`, and restore the samples' edits. `live` is the attribute's present value.

        Raises:
            ValueError: The set-up's samples are not as they were in the earlier process.
        """
        value = packing.decode(data)
        if type(value) is dict and value.keys() == {_PARTS}:
            return library_data.build(value[_PARTS])
        if type(value) is not dict or value.keys() != {_SAMPLES}:
            return value
        picks, own_order, edits = value[_SAMPLES]
        own = self._samples_in_order(name, own_order) if own_order else None
        if own is not None:
            own.write_edits(edits)
        if own is not None and picks is None:
            return own.container
        if picks is not None and (own is not None or edits is None):
            source, first_order, indices, order = picks
            if (samples := self._samples_in_order(source, first_order)) is not None:
                return [samples.items[index] for index in indices.tolist()]
            # Its first loader may come only after the start of an epoch has arranged the list.
            if type(live) is list and is_same_order(order_of(live), order):
                return list(live)
        raise ValueError(f"the dataset's `{name}` begins with other samples than before")

    def _samples_in_order(self, name: str, order: Any) -> SampleObjects | None:
        samples = self.samples.get(name)
        return samples if samples is not None and is_same_order(samples.order, order) else None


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
    is_array = type(value) is np.ndarray and not packing.has_plain_dtype(value)
    return is_array or library_data.is_table_class(type(value))


def _has_same_items(value: Any, items: list[Any]) -> bool:
    return type(value) is list and entries.are_identical(value, items)
