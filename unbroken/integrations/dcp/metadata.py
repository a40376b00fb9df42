"""Convert DCP's checkpoint metadata to and from JSON, so that it needs no pickle.

DCP (`torch.distributed.checkpoint`) pickles the name, shape and dtype of each entry into
`.metadata`. Our writers store them as the checkpoint's *index* instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import torch
from torch.distributed.checkpoint.metadata import (
    BytesStorageMetadata,
    ChunkStorageMetadata,
    Metadata,
    TensorProperties,
    TensorStorageMetadata,
)

from unbroken.checkpoint.dcp_state import INDEX
from unbroken.core.journal.records import Piece, StateIndex, TensorEntry, ValueEntry
from unbroken.state import tensors
from unbroken.store.packs.index import on_node
from unbroken.store.packs.parts import Part

_LAYOUTS = {"strided": torch.strided}
_FORMATS = {
    name: getattr(torch, name)
    for name in ("contiguous_format", "channels_last", "channels_last_3d", "preserve_format")
}


def index_part(step: int, metadata: Metadata) -> Part:
    """Return the piece `/index` of a checkpoint. Raises as `index_of` does."""
    return Part(
        Piece(pointer=INDEX, dtype="py:str", role="recorded", kind="index"),
        memoryview(msgspec.json.encode(index_of(step, metadata))),
    )


def index_of(step: int, metadata: Metadata) -> StateIndex:
    """List a checkpoint's entries.

    Raises TypeError for planner data other than paths, and ValueError if shards are missing.
    """
    paths = _paths(metadata.planner_data)
    entries: list[TensorEntry | ValueEntry] = []
    for name, found in metadata.state_dict_metadata.items():
        if isinstance(found, TensorStorageMetadata):
            entries.append(_tensor_entry(name, found, paths.get(name)))
        else:
            entries.append(ValueEntry(name=name, path=paths.get(name)))
    return StateIndex(step=step, entries=tuple(entries))


def metadata_of(entries: Mapping[str, TensorEntry | ValueEntry]) -> Metadata:
    """Return the metadata that torch's planners expect."""
    found: dict[str, Any] = {}
    for name, entry in entries.items():
        found[name] = (
            BytesStorageMetadata() if isinstance(entry, ValueEntry) else _tensor_metadata(entry)
        )
    return Metadata(
        found,
        planner_data={
            name: entry.path for name, entry in entries.items() if entry.path is not None
        },
    )


def _tensor_entry(
    name: str, found: TensorStorageMetadata, path: tuple[str | int, ...] | None
) -> TensorEntry:
    shape = tuple(found.size)
    held = sum(torch.Size(chunk.sizes).numel() for chunk in found.chunks)
    if held != torch.Size(shape).numel():
        raise ValueError(
            f"{name}: {held} of {torch.Size(shape).numel()} elements are in the plan: all ranks "
            "of the tensor's mesh must save together"
        )
    return TensorEntry(
        name=name,
        path=path,
        dtype=tensors.name_of(found.properties.dtype),
        shape=shape,
        layout=str(found.properties.layout).removeprefix("torch."),
        memory_format=str(found.properties.memory_format).removeprefix("torch."),
        requires_grad=found.properties.requires_grad,
        pin_memory=found.properties.pin_memory,
    )


def _tensor_metadata(entry: TensorEntry) -> TensorStorageMetadata:
    properties = TensorProperties(
        dtype=tensors.DTYPES[entry.dtype],
        layout=_LAYOUTS.get(entry.layout, torch.strided),
        requires_grad=entry.requires_grad,
        memory_format=_FORMATS.get(entry.memory_format, torch.contiguous_format),
        pin_memory=entry.pin_memory,
    )
    shards = entry.shards or on_node(entry.shape, 0)
    chunks = [
        ChunkStorageMetadata(offsets=torch.Size(one.offsets), sizes=torch.Size(one.shape))
        for one in shards
    ]
    return TensorStorageMetadata(properties=properties, size=torch.Size(entry.shape), chunks=chunks)


def _paths(planner_data: Any) -> dict[str, tuple[str | int, ...]]:
    """Return each value's path in the nested state, as torch's planners record it, or {} if they do
    not.
    """
    if planner_data is None:
        return {}
    if not isinstance(planner_data, Mapping):
        raise TypeError(
            f"planner data of type {type(planner_data).__qualname__} cannot be stored: only paths "
            "by name can"
        )
    found: dict[str, tuple[str | int, ...]] = {}
    for name, path in planner_data.items():
        if (
            not isinstance(path, tuple | list)
            or not path
            or not all(type(key) in (str, int) for key in path)
        ):
            raise TypeError(
                f"planner data of {name!r} is {type(path).__qualname__}, not a path of keys and "
                "indices: it cannot be stored"
            )
        found[name] = tuple(path)
    return found
