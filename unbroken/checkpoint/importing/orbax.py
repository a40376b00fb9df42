"""Convert an Orbax checkpoint through TensorStore, one array at a time.

Needs neither JAX, Orbax nor torch.
"""

from __future__ import annotations

import math
import os
import re
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from msgspec import Struct

from unbroken.checkpoint.importing.files import member, read_json, short_name
from unbroken.checkpoint.importing.folder import Imported, new_folder, write_folder
from unbroken.core.errors import Damaged, MissingExtra, NoCheckpoint, Refused
from unbroken.core.host.os import available_memory_bytes
from unbroken.core.journal.records import Piece
from unbroken.core.limits import MAX_DEPTH, MAX_POINTER_CHARS
from unbroken.core.ports import Clock, Nonces
from unbroken.state import pointers, scalars
from unbroken.state.jax_pieces import KEY, array_piece, container, marker
from unbroken.store.packs.parts import AnyPart, LatePart, Part

_TREE, _CHECKPOINT = "_METADATA", "_CHECKPOINT_METADATA"
_STEP = re.compile(r"(?:.*_)?(\d{1,12})")
_SEQUENCE_KEY = 1
_UNNAMED_ITEMS = (["default"], ["pytree"])
_EMPTY = {"List": list, "Tuple": tuple, "Dict": dict}
_MAX_ITEM_DEPTH = 3


class _Key(Struct):
    key: str
    key_type: int


class _Value(Struct):
    value_type: str
    skip_deserialize: bool = False


class _Leaf(Struct):
    key_metadata: list[_Key]
    value_metadata: _Value


class _Tree(Struct):
    tree_metadata: dict[str, _Leaf]
    use_zarr3: bool | None = False
    store_array_data_equal_to_fill_value: bool = False


class _ArrayMetadata(Struct):
    param_name: str
    ext_metadata: dict[str, Any] | None = None


class _Items(dict[str, Any]):
    """The items of a sequence, by their index as text."""


@dataclass(frozen=True)
class _Array:
    """An open array that has not been read."""

    store: Any
    where: str
    kind: str

    def read(self) -> np.ndarray[Any, Any]:
        if (size := self.size_bytes) > available_memory_bytes():
            raise Refused(
                f"{self.where}: this array takes {size} bytes, more than the free memory of this "
                "host"
            )
        try:
            return np.asarray(self.store.read().result(), order="C")
        except ValueError as error:
            raise _damaged(self.where, error) from error

    def read_bytes(self) -> memoryview:
        return self.read().reshape(-1).view(np.uint8).data

    @property
    def size_bytes(self) -> int:
        return int(math.prod(self.store.shape) * self.store.dtype.numpy_dtype.itemsize)


def is_orbax(source: str) -> bool:
    """Return True for the folder of an Orbax checkpoint, of one of its items, or of a
    `CheckpointManager`.
    """
    return os.path.isdir(source) and (_is_checkpoint(source) or bool(_steps(source)))


def import_orbax(
    source: str, directory: str, step: int | None, *, clock: Clock, nonces: Nonces
) -> Imported:
    """Atomically create a Store folder from an Orbax checkpoint.

    See `unbroken.import_checkpoint`.
    """
    directory, not_stored = new_folder(directory), list[str]()
    folder, recorded = _choose(os.path.abspath(source), step)
    state = _read_item(folder, not_stored, 0)
    if not state:
        raise Refused(
            f"{folder}: holds no pytree with a {_TREE} file. Save it again with a current version "
            "of Orbax"
        )
    if (
        isinstance(state, dict)
        and list(state) in _UNNAMED_ITEMS
        and not os.path.exists(os.path.join(folder, _TREE))
    ):
        (state,) = state.values()
    parts = [_part(*marker("Orbax")), *_parts(state, "", 0)]
    at = recorded if recorded is not None else step or 0
    origin = {"source": short_name(folder), "format": "orbax", "step": recorded, "root": ""}
    root = write_folder(directory, at, parts, origin, clock=clock, nonces=nonces)
    num_arrays = sum(isinstance(part, LatePart) for part in parts)
    return Imported(
        path=directory,
        source=folder,
        format="orbax",
        step=at,
        root=root,
        num_tensors=num_arrays,
        size_bytes=sum(part.size_bytes for part in parts),
        taken=[f"pytree ({num_arrays} arrays)"],
        left_over=[],
        not_stored=not_stored,
        notes=[],
    )


def _is_checkpoint(folder: str) -> bool:
    return any(os.path.isfile(os.path.join(folder, name)) for name in (_TREE, _CHECKPOINT))


def _steps(folder: str) -> dict[int, str]:
    """Return the names of a manager's finished checkpoints by step."""
    matches = (_STEP.fullmatch(name) for name in os.listdir(folder))
    return {
        int(match[1]): match[0]
        for match in matches
        if match and _is_checkpoint(os.path.join(folder, match[0]))
    }


def _choose(source: str, step: int | None) -> tuple[str, int | None]:
    """Return the folder to read, and the step in its name or in that of its checkpoint."""
    if ".orbax-checkpoint-tmp" in source:
        raise Damaged(source, "is a temporary folder of Orbax: that save was never finished")
    if _is_checkpoint(source):
        parent = os.path.dirname(source)
        match = _STEP.fullmatch(os.path.basename(parent if _is_checkpoint(parent) else source))
        if match and step not in (None, int(match[1])):
            raise NoCheckpoint(f"{source}: holds step {int(match[1])} only, not step {step}")
        return source, int(match[1]) if match else None
    steps = _steps(source)
    chosen = max(steps) if step is None else step
    if chosen not in steps:
        raise NoCheckpoint(
            f"{source}: there is no step {step}; there are {', '.join(map(str, sorted(steps)))}"
        )
    return member(source, steps[chosen], named_by=source), chosen


def _read_item(folder: str, not_stored: list[str], depth: int) -> Any:
    """Return a pytree or a JSON item, or a dict of the items in the subfolders.

    It is empty if there is none.
    """
    names = sorted(os.listdir(folder))
    if _TREE in names:
        return _read_tree(folder, not_stored)
    for name in ("metadata", "data.json"):
        if depth and os.path.isfile(os.path.join(folder, name)):
            return read_json(member(folder, name, named_by=folder))
    if depth >= _MAX_ITEM_DEPTH:
        return {}
    items = {}
    for name in names:
        if os.path.isdir(os.path.join(folder, name)):
            if (
                item := _read_item(member(folder, name, named_by=folder), not_stored, depth + 1)
            ) != {}:
                items[name] = item
            elif not depth:
                not_stored.append(f"{name}: an item that is neither a pytree nor JSON")
    return items


def _read_tree(folder: str, not_stored: list[str]) -> Any:
    tree = _parse(folder, _TREE, _Tree)
    strings = (
        _parse(folder, "_strings.json", dict[str, str])
        if os.path.exists(os.path.join(folder, "_strings.json"))
        else {}
    )
    generators, top = _key_generators(folder), dict[str, Any]()
    for leaf in tree.tree_metadata.values():
        name, kind = ".".join(key.key for key in leaf.key_metadata), leaf.value_metadata.value_type
        value: Any
        if kind == "string" and name in strings:
            value = strings[name]
        elif kind in ("None", "NamedTuple", *_EMPTY):
            value = _EMPTY[kind]() if kind in _EMPTY else None
        elif (
            kind in ("jax.Array", "np.ndarray", "scalar")
            and not leaf.value_metadata.skip_deserialize
        ):
            value = _Array(
                _open(folder, name, tree),
                f"{folder}: {name}",
                f"{KEY}{generators[name]}" if name in generators else "",
            )
            value = value.read().item() if kind == "scalar" and not value.store.shape else value
        else:
            not_stored.append(f"{name}: a value of type {kind}")
            continue
        parent, last = top, ""
        for key in leaf.key_metadata:
            parent = parent.setdefault(last, _Items() if key.key_type == _SEQUENCE_KEY else {})
            last = key.key
            if not isinstance(parent, dict):
                raise Damaged(os.path.join(folder, _TREE), f"lists {name!r} inside a leaf")
        parent[last] = value
    return top.get("", {})


def _key_generators(folder: str) -> dict[str, str]:
    """Return the generator of each typed PRNG key by name."""
    name = "array_metadatas/process_0"
    listed = (
        _parse(folder, name, dict[str, list[dict[str, _ArrayMetadata]]])
        if os.path.exists(os.path.join(folder, name))
        else {}
    )
    arrays = [array for entry in listed.get("array_metadatas", ()) for array in entry.values()]
    return {
        array.param_name: str(found)
        for array in arrays
        if (found := (array.ext_metadata or {}).get("random_key_impl"))
    }


def _parse(folder: str, name: str, kind: Any) -> Any:
    path = member(folder, name, named_by=folder)
    try:
        return msgspec.convert(read_json(path), kind)
    except msgspec.ValidationError as error:
        raise Damaged(path, f"is not metadata of Orbax ({error})") from error


def _open(folder: str, name: str, tree: _Tree) -> Any:
    try:
        import tensorstore
    except ModuleNotFoundError as error:
        raise MissingExtra("tensorstore", "orbax") from error

    if os.path.exists(os.path.join(folder, "manifest.ocdbt")):
        files: dict[str, Any] = {
            "driver": "ocdbt",
            "base": {"driver": "file", "path": f"{folder}/"},
            "path": f"{name}/",
        }
    else:
        files = {"driver": "file", "path": f"{member(folder, name, named_by=folder)}/"}
    # A missing chunk would otherwise read as zeros. Older versions of Orbax omit such chunks on
    # purpose.
    spec = {
        "kvstore": files,
        "fill_missing_data_reads": not tree.store_array_data_equal_to_fill_value,
    }
    try:
        return tensorstore.open(
            spec | {"driver": "zarr3" if tree.use_zarr3 else "zarr"}, open=True, read=True
        ).result()
    except ValueError as error:
        raise _damaged(f"{folder}: {name}", error) from error


def _damaged(where: str, error: ValueError) -> Damaged:
    # From " [" on, the message only lists TensorStore's source locations.
    return Damaged(where, str(error).partition(" [")[0])


def _parts(value: Any, pointer: str, depth: int) -> list[AnyPart]:
    if depth > MAX_DEPTH or len(pointer) > MAX_POINTER_CHARS:
        raise Refused(
            f"{pointer[:200]}: a path of more than {MAX_DEPTH} levels or {MAX_POINTER_CHARS} "
            "characters"
        )
    if isinstance(value, _Array):
        piece = array_piece(
            pointer, value.store.dtype.numpy_dtype.name, value.store.shape, value.kind
        )
        return [LatePart(piece, value.size_bytes, value.read_bytes)]
    if isinstance(value, _Items) and value.keys() == set(map(str, range(len(value)))):
        value = [value[str(index)] for index in range(len(value))]
    if isinstance(value, dict):
        dtype, children = "py:dict", {pointers.token(key): child for key, child in value.items()}
    elif isinstance(value, list | tuple):
        dtype = f"py:{type(value).__name__}"
        children = {str(index): child for index, child in enumerate(value)}
    else:
        encoded = scalars.encode(value)
        assert encoded is not None, "JSON and Orbax have no other leaves"
        return [_part(Piece(pointer=pointer, dtype=encoded[0]), encoded[2])]
    below = (
        part
        for name, child in children.items()
        for part in _parts(child, f"{pointer}/{name}", depth + 1)
    )
    return [_part(*container(pointer, dtype, list(children))), *below]


def _part(piece: Piece, data: bytes) -> Part:
    return Part(piece, memoryview(data))
