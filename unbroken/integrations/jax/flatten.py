"""Flatten a pytree into the pieces that this process stores.

Pieces have the names and types that a torch state would get. NamedTuples and registered nodes are
stored as dicts or lists of their children, without their classes and static fields, which a load
takes from its template.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import jax
import numpy as np
from jax import tree_util

from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.journal.records import Piece
from unbroken.core.limits import MAX_DEPTH, MAX_POINTER_CHARS, SMALL_PIECE_BYTES
from unbroken.core.tensors.boxes import Box, coalesce, whole
from unbroken.core.tensors.ownership import shard_piece
from unbroken.snapshot.slots import checksum
from unbroken.state import pointers, scalars
from unbroken.state.jax_pieces import KEY, WEAK, array_piece, container, is_extended, marker

_SEQUENCES = (tree_util.SequenceKey, tree_util.FlattenedIndexKey)


@dataclass(frozen=True, slots=True)
class Item:
    """A piece and its value: bytes, or the device shards that make it up, with their positions in
    the piece.
    """

    piece: Piece
    nbytes: int
    data: bytes | Sequence[tuple[tuple[slice, ...], Any]]


def write_item(item: Item, view: memoryview) -> None:
    """Copy an item's bytes into `view`. Waits until the devices have computed them."""
    if isinstance(item.data, bytes):
        view[:] = item.data
        return
    for place, shard in item.data:
        values = np.asarray(shard)
        # NumPy copies its own types fastest.
        bits = np.dtype(f"u{values.itemsize}") if values.itemsize <= 8 else values.dtype
        np.frombuffer(view, bits).reshape(item.piece.shape)[place] = values.view(bits)


def is_key(leaf: Any) -> bool:
    """Return True for a typed PRNG key array, or its `ShapeDtypeStruct`."""
    return bool(jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key))


def box_of(index: Sequence[slice], shape: Sequence[int]) -> Box:
    """Convert the index of a shard to a box."""
    ranges = [range(*part.indices(length)) for part, length in zip(index, shape, strict=True)]
    return Box(tuple(one.start for one in ranges), tuple(map(len, ranges)))


def token(entry: Any) -> str:
    """Return the pointer token for one entry of a key path."""
    match entry:
        case tree_util.DictKey():
            return pointers.token(entry.key)
        case tree_util.GetAttrKey():
            return pointers.token(entry.name)
        case tree_util.SequenceKey():
            return str(entry.idx)
        case tree_util.FlattenedIndexKey():
            return str(entry.key)
    return pointers.token(str(entry))


def spell(pointer: str) -> str:
    """Format a pointer for a message."""
    return pointers.spell(pointers.split(pointer))


def environment(leaves: Sequence[Any]) -> str:
    """Describe what the bits of a computation on these leaves depend on."""
    meshes = {
        sharding.mesh
        for leaf in leaves
        if isinstance(sharding := getattr(leaf, "sharding", None), jax.sharding.NamedSharding)
    }
    shapes = "".join(sorted({f", mesh {dict(mesh.shape)}" for mesh in meshes if mesh.size > 1}))
    return (
        f"jax {jax.__version__} on {jax.device_count()} x {jax.local_devices()[0].device_kind} "
        f"({jax.process_count()} processes){shapes}"
    )


def flatten(state: Any, *, is_leader: bool, compares: bool) -> tuple[list[Item], dict[str, bytes]]:
    """Return this process's pieces, and start copying them from the devices.

    The processes divide replicated shards among themselves. The leader stores everything that does
    not span processes. With `compares`, the checksums of the small ones among those values are
    returned too, by pointer.

    Raises:
        TypeError: A leaf cannot be stored. The message gives its path.
    """
    walk = _Walk(is_leader, compares)
    walk.visit(state, "", 0)
    walk.add(*marker(environment(tree_util.tree_leaves(state))))
    return walk.items, walk.checksums


class _Walk:
    """Collects the results of `flatten` in one pass over a pytree."""

    def __init__(self, is_leader: bool, compares: bool) -> None:
        self.items: list[Item] = []
        self.checksums: dict[str, bytes] = {}
        self._compares = compares
        self._devices_per_process = jax.device_count() // jax.process_count()
        self._is_leader = is_leader
        self._loads: dict[int, dict[int, int]] = defaultdict(lambda: defaultdict(int))

    def add(self, piece: Piece, data: bytes) -> None:
        if (
            self._compares
            and piece.role == "restored"
            and piece.kind != "container"
            and len(data) <= SMALL_PIECE_BYTES
        ):
            self.checksums[piece.pointer] = checksum(data)
        if self._is_leader:
            self.items.append(Item(piece, len(data), data))

    def visit(self, node: Any, pointer: str, depth: int) -> None:
        try:
            if depth > MAX_DEPTH or len(pointer) > MAX_POINTER_CHARS // 2:
                raise TypeError(
                    f"a path of more than {MAX_DEPTH} levels or {MAX_POINTER_CHARS // 2} characters"
                )
            children = (
                self._leaf(node, pointer)
                if node is None or tree_util.all_leaves([node])
                else self._container(node, pointer)
            )
        except TypeError as error:
            raise TypeError(f"{spell(pointer)}: cannot store {error}") from None
        for name, child in children.items():
            self.visit(child, f"{pointer}/{name}", depth + 1)

    def _container(self, node: Any, pointer: str) -> dict[str, Any]:
        found, _ = tree_util.tree_flatten_with_path(node, is_leaf=lambda child: child is not node)
        children = {token(path[0]): child for path, child in found}
        if len(children) != len(found):
            raise TypeError(f"a {type(node).__qualname__} in which two children have the same key")
        is_list = type(node) in (list, tuple) or (
            bool(found) and all(isinstance(path[0], _SEQUENCES) for path, _ in found)
        )
        self.add(
            *container(
                pointer,
                "py:tuple" if type(node) is tuple else "py:list" if is_list else "py:dict",
                list(children),
            )
        )
        return children

    def _leaf(self, leaf: Any, pointer: str) -> dict[str, Any]:
        if isinstance(leaf, jax.core.Tracer):
            raise TypeError("a tracer; save outside of jax.jit")
        if isinstance(leaf, jax.Array):
            self._array(leaf, pointer)
        elif is_extended(leaf):
            self.add(array_piece(pointer, leaf.dtype.name, leaf.shape), leaf.tobytes())
        elif (encoded := scalars.encode(leaf)) is not None:
            self.add(Piece(pointer=pointer, dtype=encoded[0], shape=encoded[1]), encoded[2])
        else:
            raise TypeError(
                f"a {type(leaf).__qualname__} in a JAX pytree; convert it to arrays, numbers or "
                "text, or register its class"
            )
        return {}

    def _array(self, array: Any, pointer: str) -> None:
        if array.is_deleted():
            raise TypeError(
                "an array that was deleted or donated; pass the state that the step returned"
            )
        if is_key(array):
            kind, array = f"{KEY}{jax.random.key_impl(array)}", jax.random.key_data(array)
        else:
            kind = WEAK if array.weak_type else ""
        piece = array_piece(pointer, array.dtype.name, array.shape, kind)
        if not array.size:
            return self.add(piece, b"")
        if self._compares and array.is_fully_addressable and array.nbytes <= SMALL_PIECE_BYTES:
            return self.add(piece, np.asarray(array).tobytes())
        replica = self._choose_replica(array)
        shards = {
            box_of(shard.index, array.shape): shard.data
            for shard in array.addressable_shards
            if shard.replica_id == replica
        }
        for data in shards.values():
            data.copy_to_host_async()
        for box in coalesce(shards):
            inside = [
                (place.slices(box), data) for place, data in shards.items() if place.common(box)
            ]
            own = piece if box == whole(piece.shape) else shard_piece(piece, box)
            self.items.append(Item(own, box.volume * ITEM_BYTES[piece.dtype], inside))
        return None

    def _choose_replica(self, array: Any) -> int | None:
        """Return the replica that stores an array: the one with the fewest bytes so far.

        All processes choose the same. An array within one process is stored by the leader, which is
        process 0, so the others get None.
        """
        if array.is_fully_addressable:
            return 0 if self._is_leader else None
        num_replicas = (
            array.sharding.num_devices
            * math.prod(array.sharding.shard_shape(array.shape))
            // array.size
        )
        load = self._loads[num_replicas]
        # Ties go to different processes.
        replica = min(
            range(num_replicas), key=lambda one: (load[one], one % self._devices_per_process)
        )
        load[replica] += array.nbytes
        return replica
