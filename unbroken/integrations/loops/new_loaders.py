"""Helpers for saving a DataLoader that the loop itself has built, as for a new stage of data.

A restart skips the iteration that has built such a loader. So `saving` stores the attributes of the
loader, its sampler and its dataset, and `restoring` creates the objects from them.
"""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler, default_collate, default_convert

from unbroken.data.positioned_batches import PositionedBatches
from unbroken.integrations.loops.passes import Pass
from unbroken.state.discovery import entries
from unbroken.state.discovery.kinds import native_bases

COLLATORS: dict[str, Any] = {"collate": default_collate, "convert": default_convert}
"""Torch's default collate functions, by their stored name."""


def is_data_class(cls: Any) -> bool:
    """Return True for a loader, dataset or sampler class with all its state in attributes."""
    return issubclass(cls, DataLoader | Dataset | Sampler) and native_bases(cls) == [object]


def constructed_attributes(value: Any) -> dict[str, Any]:
    """Return an object's attributes. For a loader, undo what tracking and iterating have added."""
    attributes = entries.attributes_of(value) or {}
    if issubclass(type(value), DataLoader):
        attributes.pop("_get_iterator", None)
        for name, child in attributes.items():
            if issubclass(type(child), PositionedBatches):
                attributes[name] = child._inner
            elif type(child) is Pass or name == "_iterator":
                attributes[name] = None
    return attributes
