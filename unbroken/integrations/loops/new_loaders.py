"""What a restart needs to build a loader again that the loop has built, as for a new data stage."""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler, default_collate, default_convert

from unbroken.data.positioned_batches import PositionedBatches
from unbroken.integrations.loops.passes import Pass
from unbroken.state.discovery import entries
from unbroken.state.discovery.kinds import native_bases

COLLATORS: dict[str, Any] = {"collate": default_collate, "convert": default_convert}
"""The only functions of a library that a snapshot can name."""


def is_data_class(cls: Any) -> bool:
    """Return True for a loader, dataset or sampler that consists of its attributes."""
    return issubclass(cls, DataLoader | Dataset | Sampler) and native_bases(cls) == [object]


def constructed_attributes(value: Any) -> dict[str, Any]:
    """Return the attributes without what tracking and iterating have added."""
    attributes = entries.attributes_of(value) or {}
    if issubclass(type(value), DataLoader):
        attributes.pop("_get_iterator", None)
        for name, child in attributes.items():
            if type(child) is PositionedBatches:
                attributes[name] = child._inner
            elif type(child) is Pass or name == "_iterator":
                attributes[name] = None
    return attributes
