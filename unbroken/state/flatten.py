"""Flatten nested state into named pieces. Tensors are referenced, not copied.

`{"w": tensor, "step": 3}` gives three pieces: the dict itself, /w and /step. `tree` lists how each
type is stored, and `rebuild` does the reverse.
"""

from __future__ import annotations

import functools
from collections import Counter, OrderedDict, deque
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import msgspec
import torch
from msgspec import UNSET, Struct, UnsetType, structs

from unbroken.core.journal.records import OPAQUE, Layer, Piece, Role, Scope
from unbroken.core.limits import MAX_DEPTH, MAX_PIECES, MAX_POINTER_CHARS
from unbroken.state import generators, pointers, scalars, sharded, structured, tensors, wrappers

DICTS: dict[type, str] = {dict: "py:dict", OrderedDict: "py:OrderedDict", Counter: "py:Counter"}
LISTS: dict[type, str] = {list: "py:list", tuple: "py:tuple"}
SETS: dict[type, str] = {set: "py:set", frozenset: "py:frozenset"}
DEQUE = "py:deque"
OBJECT = "py:state_dict"
ALIAS = "alias"

_SIMPLE = frozenset((type(None), bool, int, float, str))
_MAX_KNOWN_KEYS = 64
_TOO_MANY = f"a name of more than {MAX_POINTER_CHARS} characters, or more than {MAX_PIECES} pieces"

_PICKLE_STARTS = (b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05")


class Item(Struct, gc=False):
    """A piece and its value: bytes, or the live tensor, which is read only when `write_item` copies
    it.
    """

    piece: Piece
    data: torch.Tensor | bytes
    is_partial: bool = False
    """A logical piece that ranks with the same parameters may lack, such as the state of a ZeRO
    optimizer.
    """
    tied: tuple[torch.Tensor, torch.Tensor] | None = None
    """For an alias: its live tensor, and the one that it refers to."""
    mesh: Any = None
    """The `DeviceMesh` of a DTensor's part."""

    @property
    def nbytes(self) -> int:
        """Logical size in bytes."""
        return len(self.data) if isinstance(self.data, bytes) else self.data.nbytes


def sizes_of(items: Sequence[Item]) -> list[int]:
    """Return the `nbytes` of many items, without a Python call for each."""
    lengths = map(len, [item.data if type(item.data) is bytes else b"" for item in items])
    return [
        length if type(item.data) is bytes else item.data.nbytes  # type: ignore[union-attr]
        for item, length in zip(items, lengths, strict=True)
    ]


def write_item(item: Item, view: memoryview) -> None:
    """Copy an item's logical bytes into `view`, writable and exactly `item.nbytes` long.

    Cost: one pass over the bytes.
    """
    if isinstance(item.data, bytes):
        view[:] = item.data
    else:
        tensors.write(item.data, view)


def view(item: Item) -> memoryview:
    """Return an item's logical bytes.

    For a contiguous CPU tensor this is a view, which reflects later writes.
    """
    if isinstance(item.data, bytes):
        return memoryview(item.data)
    return tensors.host_bytes(item.data)


def has_state(value: Any) -> bool:
    """True for an object (no class) that has both state_dict() and load_state_dict()."""
    try:
        return not isinstance(value, type) and all(
            callable(getattr(value, name, None)) for name in ("state_dict", "load_state_dict")
        )
    except KeyError:  # a dict that gives its entries as attributes
        return False


def _holds_addresses(data: torch.Tensor | bytes) -> bool:
    """Return True for a pickle of tensors, which names each storage by its address.

    Transformer Engine's extra state is one.
    """
    if isinstance(data, bytes):
        return data.startswith(_PICKLE_STARTS) and b"torch.storage" in data
    if data.dtype is not torch.uint8 or data.dim() != 1 or not data.is_cpu:
        return False
    content = tensors.host_bytes(data)
    return bytes(content[:2]) in _PICKLE_STARTS and _holds_addresses(bytes(content))


def _remedy(value: Any) -> str:
    if isinstance(value, (dict, list, tuple, set, int, float, str, bytes)):
        base = next(
            kind
            for kind in (dict, list, tuple, set, int, float, str, bytes)
            if isinstance(value, kind)
        )
        return (
            f"a {type(value).__qualname__}, a subclass of {base.__name__} that would be restored "
            "as its base class; convert it first"
        )
    return (
        f"a value of type {type(value).__qualname__}; leave it out, or give its class "
        "state_dict() and load_state_dict()"
    )


class _Walk:
    """One traversal of a state.

    All pieces get the labels of `like` (scope, role, layer, kind, captured). With `shards`, a
    DTensor gives only this rank's shard.
    """

    def __init__(self, like: Piece, shards: bool) -> None:
        self.items: list[Item] = []
        self._like = like
        self._shards = shards
        self._path: list[Any] = []
        """The keys below the pointer of `like`."""
        self._open: dict[int, None] = {}
        self._open_objects = 0
        self._views: dict[tensors.View, tuple[str, torch.Tensor]] = {}

    def refuse(self, reason: str) -> TypeError:
        path = [*pointers.split(self._like.pointer), *self._path]
        return TypeError(f"{pointers.spell(path)}: cannot store {reason}")

    def add(
        self,
        pointer: str,
        dtype: str,
        data: torch.Tensor | bytes,
        shape: Sequence[int] = (),
        kind: str = "",
        *,
        offsets: tuple[int, ...] | UnsetType = UNSET,
        global_shape: tuple[int, ...] | UnsetType = UNSET,
    ) -> None:
        if pointer[MAX_POINTER_CHARS:] or len(self.items) >= MAX_PIECES:
            raise self.refuse(_TOO_MANY)
        # An object may serialise the same state to other bytes each time, so its pickle is kept out
        # of the state root. Plain bytes in `extras` come back unchanged, so they stay in the root.
        is_serialised = self._like.kind == "module_state" or (
            self._like.kind == "extra" and self._open_objects > 0
        )
        if is_serialised and kind != "container" and _holds_addresses(data):
            kind = OPAQUE
        piece = Piece(
            pointer=pointer,
            dtype=dtype,
            shape=tuple(shape),
            scope=self._like.scope,
            role=self._like.role,
            layer=self._like.layer,
            kind=kind or self._like.kind,
            captured=self._like.captured,
            global_shape=global_shape,
            offsets=offsets,
        )
        self.items += [Item(piece, data)]

    def visit(self, value: Any, pointer: str) -> None:
        if type(value) is dict:
            return self._enter(value, pointer)
        if tensors.is_plain(value) and not value.is_sparse:
            return self._plain(value, pointer)
        if isinstance(value, torch.Tensor) and not value.is_sparse:
            return self._tensor(value, pointer)
        try:
            leaf = scalars.encode(value)
        except TypeError as error:
            raise self.refuse(str(error)) from None
        if leaf is not None:
            return self.add(pointer, leaf[0], leaf[2], leaf[1])
        named = tensors.encode(value)
        if named is not None:
            return self.add(pointer, *named)
        return self._enter(value, pointer)

    def _tensor(self, value: torch.Tensor, pointer: str) -> None:
        if self._shards and sharded.is_distributed(value):
            return self._distributed(value, pointer)
        value = wrappers.waited(value)
        if wrappers.is_wrapper(value):
            return self._enter(value, pointer)
        return self._plain(value, pointer)

    def _plain(self, value: torch.Tensor, pointer: str) -> None:
        reason = tensors.refusal(value)
        if reason is not None:
            raise self.refuse(reason)
        if not self._add_alias(tensors.view_key(value), value, pointer):
            self.add(pointer, tensors.name_of(value.dtype), value, value.shape)

    def _add_alias(self, view: tensors.View | None, value: torch.Tensor, pointer: str) -> bool:
        """Add an alias and return True if this view has appeared before."""
        first, tensor = (
            (pointer, value) if view is None else self._views.setdefault(view, (pointer, value))
        )
        if first != pointer:
            self.add(pointer, ALIAS, first.encode())
            self.items[-1].tied = value, tensor
        return first != pointer

    def _distributed(self, value: torch.Tensor, pointer: str) -> None:
        """Add this rank's shard of a DTensor with its offsets.

        A fully replicated one is stored as a plain tensor.
        """
        reason = sharded.refusal(value)
        if reason is not None:
            raise self.refuse(reason)
        part, box = wrappers.values_of(sharded.local(value)), sharded.box_of(value)
        if wrappers.has_dispatch(type(part)):
            raise self.refuse(
                f"a DTensor whose shards are of type {type(part).__qualname__}; pass its "
                "to_local() in rank_extras"
            )
        if box is None:
            self._plain(part, pointer)
        # All ranks must agree on which tensors are tied, including ranks whose shard is empty.
        elif not self._add_alias(tensors.view_key(part) or (id(value),), part, pointer):
            self.add(
                pointer,
                tensors.name_of(part.dtype),
                part,
                box.shape,
                offsets=box.offsets,
                global_shape=tuple(value.shape),
            )
        self.items[-1].mesh = value.device_mesh  # type: ignore[attr-defined]

    def _enter(self, value: Any, pointer: str) -> None:
        identity = id(value)
        if identity in self._open:
            raise self.refuse("a container that holds itself")
        if len(self._open) >= MAX_DEPTH:
            raise self.refuse(f"containers nested more than {MAX_DEPTH} deep")
        self._open[identity] = None
        if type(value) is dict:
            self._dict(value, pointer, DICTS[dict])
        else:
            self._container(value, pointer)
        del self._open[identity]

    def _container(self, value: Any, pointer: str) -> None:
        kind = type(value)
        if kind in DICTS:
            self._dict(value, pointer, DICTS[kind])
        elif kind in LISTS:
            self._list(value, pointer, LISTS[kind], len(value))
        elif kind is deque:
            self._list(value, pointer, DEQUE, [len(value), value.maxlen])
        elif kind in SETS:
            self.add(
                pointer,
                SETS[kind],
                msgspec.json.encode(sorted(self._tokens(value))),
                kind="container",
            )
        elif kind in generators.KINDS:
            found = generators.KINDS[kind]
            self._dict(found.take(value), pointer, found.name)
        elif has_state(value):
            state = value.state_dict()
            if not isinstance(state, dict):
                raise self.refuse(
                    f"an object whose state_dict() is a {type(state).__qualname__}; it must be a "
                    "dict"
                )
            self._open_objects += 1
            self._dict(state, pointer, OBJECT)
            self._open_objects -= 1
        else:
            self._dict(self._fields(value), pointer, DICTS[dict])

    def _fields(self, value: Any) -> dict[Any, Any]:
        try:
            fields = structured.describe(value)
        except TypeError as error:
            raise self.refuse(str(error)) from None
        if fields is None:
            raise self.refuse(_remedy(value))
        return fields

    def _tokens(self, keys: Iterable[Any]) -> list[str]:
        names = []
        for key in keys:
            try:
                names.append(pointers.token(key))
            except TypeError as error:
                raise self.refuse(str(error)) from None
        if len(set(names)) != len(names):
            raise self.refuse("two keys of the same spelling (NaN)")
        return names

    def _dict(self, value: dict[Any, Any], pointer: str, dtype: str) -> None:
        if set(map(type, value)) <= {str} and len(value) <= _MAX_KNOWN_KEYS:
            names, header = _known_tokens(tuple(value))
        else:
            names = tuple(self._tokens(value))
            header = msgspec.json.encode(names)
        self.add(pointer, dtype, header, kind="container")
        self._children(pointer, names, value, value.values())

    def _list(self, value: Collection[Any], pointer: str, dtype: str, header: Any) -> None:
        self.add(pointer, dtype, msgspec.json.encode(header), kind="container")
        numbers = range(len(value))
        self._children(pointer, map(str, numbers), map(pointers.Index, numbers), value)

    def _children(
        self, pointer: str, names: Iterable[str], keys: Iterable[Any], children: Collection[Any]
    ) -> None:
        like = self._like
        has_room = len(self.items) + len(children) < MAX_PIECES
        for name, key, child in zip(names, keys, children, strict=True):
            below = f"{pointer}/{name}"
            if has_room and type(child) in _SIMPLE and not below[MAX_POINTER_CHARS:]:
                # A shortcut past `add`: such scalars are most of what each snapshot reads anew.
                dtype, encode = scalars.ENCODE[type(child)]
                piece = structs.replace(like, pointer=below, dtype=dtype)
                self.items += [Item(piece, encode(child))]
                continue
            self._path += [key]
            (self._enter if type(child) is dict else self.visit)(child, below)
            del self._path[-1]


@functools.lru_cache(1024)
def _known_tokens(keys: tuple[str, ...]) -> tuple[tuple[str, ...], bytes]:
    """Return the tokens of a dict's keys, and the dict's own bytes."""
    names = tuple(map(pointers.token, keys))
    return names, msgspec.json.encode(names)


def flatten(
    state: Any,
    pointer: str = "",
    *,
    scope: Scope = "logical",
    role: Role = "restored",
    layer: Layer = "framework",
    kind: str = "value",
    captured: str = "boundary",
    shards: bool = False,
) -> list[Item]:
    """Return the pieces of `state`, parent first, named under `pointer`.

    `scope`, `role`, `layer`, `kind` and `captured` become the fields of each `Piece`.
    Tensors are referenced, not copied, and a piece costs about 2 us. With `shards`, a DTensor gives
    only this rank's shard. Raises TypeError with the path of the first value that cannot be stored.
    """
    walk = _Walk(
        Piece(
            pointer=pointer,
            dtype="",
            scope=scope,
            role=role,
            layer=layer,
            kind=kind,
            captured=captured,
        ),
        shards,
    )
    walk.visit(state, pointer)
    return walk.items
