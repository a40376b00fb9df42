"""Restore a JAX pytree from a checkpoint, for `Store.load` and `follow`.

The *template* is the caller's pytree, whose structure and shardings the result gets.

A process reads only the regions that its devices hold, whichever mesh saved them.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import msgspec
import numpy as np
from jax import numpy as jnp
from jax import tree_util
from jax.extend.core.primitives import convert_element_type_p

from unbroken.checkpoint.reader import logical
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.errors import Damaged, LayoutMismatch
from unbroken.core.journal.records import Piece
from unbroken.core.limits import MAX_DEPTH
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box, coalesce, whole
from unbroken.integrations.jax.flatten import box_of, is_key, spell, token
from unbroken.state import pointers, scalars
from unbroken.state.jax_pieces import KEY, NARROW, WEAK
from unbroken.store.packs.stored_state import StoredState

Host = np.ndarray[Any, Any]

_ARRAYS = (jax.Array, jax.ShapeDtypeStruct, np.ndarray)
_MAX_NAMED = 8


def restore(stored: StoredState, template: Any, *, strict: bool, cast: bool) -> Any:
    """Return a new pytree with the structure and shardings of `template`, or nested containers of
    NumPy arrays if that is None.

    Raises:
        LayoutMismatch: With `strict`, the checkpoint does not fit the template.
        Damaged: The checkpoint is damaged.
    """
    pieces = {pointer: one.piece for pointer, one in stored.pieces.items() if logical(one)}
    if template is None:
        return _Reader(stored, pieces).read({}, on_host=True).build("")
    found, structure = tree_util.tree_flatten_with_path(template, is_leaf=_is_plain)
    leaves = [(_pointer(path, pieces), leaf) for path, leaf in found]
    matched, used = _match(leaves, pieces, strict=strict, cast=cast)
    arrays = {pointer: leaf for pointer, leaf in matched.items() if isinstance(leaf, _ARRAYS)}
    reader = _Reader(stored, used).read(arrays, on_host=False)
    return structure.unflatten(
        reader.build(pointer) if pointer in matched else leaf for pointer, leaf in leaves
    )


def _is_plain(node: Any) -> bool:
    """Return True for a part of a template without arrays or custom nodes.

    It is replaced by whatever is stored there.
    """
    if type(node) in (dict, list, tuple):
        return all(map(_is_plain, node.values() if isinstance(node, dict) else node))
    return node is None or (not isinstance(node, _ARRAYS) and tree_util.all_leaves([node]))


def _pointer(path: Any, pieces: Mapping[str, Piece]) -> str:
    pointer = "".join(f"/{token(entry)}" for entry in path)
    as_text = pointer.replace("/#int:", "/")  # Orbax stores integer keys as text
    return as_text if pointer not in pieces and as_text in pieces else pointer


def _match(
    leaves: list[tuple[str, Any]], pieces: Mapping[str, Piece], *, strict: bool, cast: bool
) -> tuple[dict[str, Any], dict[str, Piece]]:
    """Return the template's leaves that the checkpoint can replace, and the pieces that
    this needs.
    """
    matched = {}
    used = dict[str, Piece]()
    missing = []
    mismatched = {}
    names = sorted(pieces)
    for pointer, leaf in leaves:
        piece = pieces.get(pointer)
        if (piece is None or piece.dtype == "py:none") and not tree_util.tree_leaves(leaf):
            continue  # an empty node, which other writers omit or store as None
        if piece is None:
            missing.append(spell(pointer))
        elif isinstance(leaf, _ARRAYS) and (reason := _misfit(piece, leaf, cast)):
            mismatched[pointer] = f"{spell(pointer)}: {reason}"
        else:
            matched[pointer] = leaf
            # These are the names that begin with `pointer/`, because "0" follows "/" in ASCII.
            below = names[
                bisect.bisect_left(names, f"{pointer}/") : bisect.bisect_left(names, f"{pointer}0")
            ]
            used |= {name: pieces[name] for name in (pointer, *below)}
    values = (
        pointer
        for pointer, piece in pieces.items()
        if piece.kind != "container" and piece.dtype != "py:none"
    )
    unexpected = [
        spell(pointer) for pointer in values if pointer not in used and pointer not in mismatched
    ]
    problems = {
        "not in the checkpoint": missing,
        "not in the template": unexpected,
        "different": list(mismatched.values()),
    }
    if strict and any(problems.values()):
        lines = [
            f"  {what} ({len(found)}): {'; '.join(found[:_MAX_NAMED])}"
            for what, found in problems.items()
            if found
        ]
        raise LayoutMismatch(
            "\n".join(["the checkpoint does not fit the pytree:", *lines]),
            *map(tuple, problems.values()),
        )
    return matched, used


def _misfit(piece: Piece, leaf: Any, cast: bool) -> str:
    """Explain why a piece cannot replace an array of the template, or return ""."""
    stored = (
        piece.kind.removeprefix(NARROW)
        if piece.kind.startswith(NARROW)
        else piece.dtype.rpartition(":")[2]
    )
    if piece.kind.startswith(KEY) and not is_key(leaf):
        return "stored as a typed PRNG key, but the template has a plain array"
    if is_key(leaf):
        if piece.kind.startswith(KEY) and piece.kind != f"{KEY}{_generator(leaf)}":
            return (
                f"stored as a {piece.kind.removeprefix(KEY)} key, but the template has "
                f"{_generator(leaf)}"
            )
        leaf, cast = jax.eval_shape(jax.random.key_data, leaf), False
    is_number = piece.dtype in ("py:bool", "py:int", "py:float", "py:complex")
    if (
        not (piece.dtype in ITEM_BYTES or piece.dtype.startswith(("np:", "np.array:")) or is_number)
        or piece.shape != leaf.shape
    ):
        return (
            f"stored as {stored}{list(piece.shape)}, but the template has "
            f"{leaf.dtype}{list(leaf.shape)}"
        )
    if not (cast or is_number or stored in (leaf.dtype.name, leaf.dtype.str)):
        return (
            f"stored as {stored}, but the template has {leaf.dtype} (load with cast=True to "
            "convert)"
        )
    return ""


def _generator(key: Any) -> Any:
    """Return the generator of a PRNG key.

    It is traced, because `key_impl` does not accept a `ShapeDtypeStruct`.
    """
    found = []
    jax.eval_shape(lambda traced: found.append(jax.random.key_impl(traced)), key)
    return found[0]


class _Reader:
    """Reads pieces, and places each array on its devices as soon as it is complete.

    The host holds about one array at a time.
    """

    def __init__(self, stored: StoredState, pieces: Mapping[str, Piece]) -> None:
        self._stored = stored
        self._pieces = pieces
        self._values: dict[str, Any] = {}

    def read(self, arrays: Mapping[str, Any], *, on_host: bool) -> _Reader:
        """Read all pieces.

        `arrays` has the template's arrays by pointer. With `on_host`, other tensors become NumPy
        arrays.
        """
        partial = {
            pointer: boxes
            for pointer, leaf in arrays.items()
            if (boxes := self._local_boxes(pointer, leaf)) is not None
        }
        for one, data in self._stored.read(
            pointer for pointer in self._pieces if pointer not in partial
        ):
            piece = one.piece
            value = _decode(piece, piece.shape, data)
            if piece.pointer in arrays:
                value = _place(
                    piece, arrays[piece.pointer], {whole(piece.shape): np.asarray(value)}
                )
            elif piece.dtype in ITEM_BYTES and (not on_host or piece.kind.startswith(KEY)):
                value = _typed(piece, jax.device_put(value), None)
            self._values[piece.pointer] = value
        for pointer, regions in self._read_boxes(partial):
            self._values[pointer] = _place(self._pieces[pointer], arrays[pointer], regions)
        return self

    def build(self, pointer: str, depth: int = 0) -> Any:
        """Return the value at `pointer`, with dicts, lists and tuples for its containers."""
        if pointer not in self._values or depth > MAX_DEPTH:
            raise Damaged(pointer or "/", "is missing, or nested too deeply")
        piece, value = self._pieces[pointer], self._values[pointer]
        if piece.kind != "container":
            return value
        if isinstance(value, dict):
            return {key: self.build(f"{pointer}/{name}", depth + 1) for name, key in value.items()}
        children = [self.build(f"{pointer}/{i}", depth + 1) for i in range(value)]
        return tuple(children) if piece.dtype == "py:tuple" else children

    def _local_boxes(self, pointer: str, leaf: Any) -> list[Box] | None:
        """Return the regions of a tensor that this process needs, or None if it reads all of it."""
        piece, sharding = self._pieces[pointer], sharding_of(leaf)
        if sharding is None or piece.dtype not in ITEM_BYTES or not whole(piece.shape).volume:
            return None
        boxes = coalesce(
            {
                box_of(index, piece.shape)
                for index in sharding.addressable_devices_indices_map(piece.shape).values()
            }
        )
        return None if boxes == [whole(piece.shape)] else boxes

    def _read_boxes(self, wanted: Mapping[str, list[Box]]) -> Iterator[tuple[str, dict[Box, Host]]]:
        yield from ((pointer, {}) for pointer, boxes in wanted.items() if not boxes)
        regions = [(pointer, box) for pointer, boxes in wanted.items() for box in boxes]
        fragments = [(box, self._stored.fragments(pointer, box)) for pointer, box in regions]
        self._stored.shards.check_claims(one for _, of_box in fragments for one in of_box)
        arrived: dict[str, dict[Box, Host]] = {}
        for position, data in self._stored.shards.assemble(fragments):
            pointer, box = regions[position]
            arrived.setdefault(pointer, {})[box] = _decode(self._pieces[pointer], box.shape, data)
            if len(arrived[pointer]) == len(wanted[pointer]):
                yield pointer, arrived.pop(pointer)


def _decode(piece: Piece, shape: tuple[int, ...], data: Buffer) -> Any:
    """Return a tensor as a NumPy view of `data`, a scalar as itself, a dict's keys by token, or the
    length of a list.
    """
    try:
        if piece.dtype in ITEM_BYTES:
            dtype = jnp.dtype(
                piece.kind.removeprefix(NARROW) if piece.kind.startswith(NARROW) else piece.dtype
            )
            return np.frombuffer(
                bytearray(data) if memoryview(data).readonly else data, dtype
            ).reshape(shape)
        if scalars.is_scalar(piece.dtype):
            return scalars.decode(piece.dtype, shape, memoryview(data))
        if piece.dtype in ("py:list", "py:tuple"):
            return msgspec.json.decode(data, type=int)
        if piece.dtype in ("py:dict", "py:OrderedDict", "py:state_dict"):
            return {name: pointers.key(name) for name in msgspec.json.decode(data, type=list[str])}
    except (ValueError, TypeError, msgspec.MsgspecError) as error:
        raise Damaged(piece.pointer or "/", str(error)) from error
    raise LayoutMismatch(
        f"{spell(piece.pointer)} is stored as {piece.dtype[:40]!r}, which only a torch state can "
        "hold"
    )


def sharding_of(leaf: Any) -> Any:
    """Return the sharding of a template's array, or None if JAX is free to move it, as it is with
    Optax's initial step count.
    """
    sharding = getattr(leaf, "sharding", None)
    if isinstance(sharding, jax.sharding.NamedSharding) and isinstance(
        sharding.mesh, jax.sharding.AbstractMesh
    ):
        return None if sharding.mesh.empty else sharding.update(mesh=jax.sharding.get_mesh())
    return sharding if getattr(leaf, "committed", True) else None


def _place(piece: Piece, leaf: Any, regions: Mapping[Box, Host]) -> Any:
    """Build an array like `leaf` from regions that cover this process's shards."""
    dtype, sharding = np.dtype(np.uint32) if is_key(leaf) else leaf.dtype, sharding_of(leaf)

    def shard(index: Any) -> Host:
        box = box_of(index, piece.shape)
        if not box.volume:
            return np.empty(box.shape, dtype)
        region = next(region for region in regions if region.common(box) == box)
        return np.asarray(regions[region][box.slices(region)], dtype)

    if isinstance(leaf, np.ndarray):
        return np.asarray(regions[whole(piece.shape)], dtype)
    if sharding is None:
        return _typed(piece, jax.device_put(np.asarray(regions[whole(piece.shape)], dtype)), leaf)
    return _typed(piece, jax.make_array_from_callback(piece.shape, sharding, shard, dtype), leaf)


def _typed(piece: Piece, array: jax.Array, leaf: Any) -> Any:
    """Restore the key type or the weak type of an array. Both affect what is computed from it."""
    if leaf is not None and is_key(leaf):
        return jax.random.wrap_key_data(array, impl=_generator(leaf))
    if piece.kind.startswith(KEY):
        return jax.random.wrap_key_data(array, impl=piece.kind.removeprefix(KEY))
    if piece.kind == WEAK and piece.dtype == array.dtype.name:
        return convert_element_type_p.bind(
            array, new_dtype=array.dtype, weak_type=True, sharding=None
        )
    return array
