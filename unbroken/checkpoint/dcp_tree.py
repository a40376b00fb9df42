"""Present a checkpoint that was saved through DCP as one nested state of whole tensors.

The flat name `model.w` becomes the pointer `/model/w`, so `Store.load`, export and import need no
code of their own for DCP. Does not import torch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from unbroken.checkpoint.dcp_state import DcpState, state_pointer
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Piece, StoredPiece, TensorEntry, ValueEntry
from unbroken.core.ports import Buffer
from unbroken.state import pointers
from unbroken.store.packs.stored_state import StoredState

_ALIAS = "alias"

Source = tuple[Piece, Callable[[], Buffer]]


class DcpTree(Mapping[str, tuple[Piece, Buffer]]):
    """The state by pointer, as a `Store` would have saved it.

    A piece is read each time it is requested.
    """

    def __init__(self, state: StoredState) -> None:
        self._state = state
        self._flat = DcpState(state)
        self._sources: dict[str, Source] = {}
        self.stored_as: dict[str, str] = {}
        """The pointer of each tensor in the stored state."""
        self._where = state.commit.manifests[-1].path
        tree: dict[str | int, Any] = {}
        for entry in self._flat.entries.values():
            self._put(tree, entry)
        self._walk("", tree)

    def __getitem__(self, pointer: str) -> tuple[Piece, Buffer]:
        piece, read = self._sources[pointer]
        return piece, read()

    def __contains__(self, pointer: object) -> bool:
        return pointer in self._sources

    def __iter__(self) -> Iterator[str]:
        return iter(self._sources)

    def __len__(self) -> int:
        return len(self._sources)

    def piece(self, pointer: str) -> Piece:
        """Describe a piece without reading it."""
        return self._sources[pointer][0]

    def _put(self, tree: dict[str | int, Any], entry: TensorEntry | ValueEntry) -> None:
        path = entry.path or (entry.name,)
        place: Any = tree
        for key in path[:-1]:
            place = place.setdefault(key, {})
            if not isinstance(place, dict):
                raise Damaged(self._where, f"the index places {entry.name!r} beneath a value")
        if path[-1] in place:
            raise Damaged(self._where, f"the index places {entry.name!r} where something else is")
        place[path[-1]] = entry

    def _walk(self, pointer: str, node: Any) -> None:
        if isinstance(node, TensorEntry):
            self._sources[pointer] = (
                Piece(pointer=pointer, dtype=node.dtype, shape=node.shape),
                lambda: self._tensor(node),
            )
            self.stored_as[pointer] = state_pointer(node.name)
        elif isinstance(node, ValueEntry):
            self._value(pointer, node)
        elif any(isinstance(key, int) for key in node):
            if sorted(key for key in node if isinstance(key, int)) != list(range(len(node))):
                raise Damaged(self._where, f"the index leaves items of the list {pointer!r} out")
            self._container(pointer, "py:list", len(node))
            for i in range(len(node)):
                self._walk(f"{pointer}/{i}", node[i])
        else:
            names = {key: pointers.token(key) for key in node}
            self._container(pointer, "py:dict", list(names.values()))
            for key, name in names.items():
                self._walk(f"{pointer}/{name}", node[key])

    def _container(self, pointer: str, dtype: str, content: Any) -> None:
        raw = msgspec.json.encode(content)
        self._sources[pointer] = Piece(pointer=pointer, dtype=dtype, kind="container"), lambda: raw

    def _value(self, pointer: str, entry: ValueEntry) -> None:
        top = state_pointer(entry.name)
        for flat in self._flat.pointers_of(entry.name):
            at, stored = pointer + flat.removeprefix(top), self._state.pieces[flat]
            self._sources[at] = (
                msgspec.structs.replace(stored.piece, pointer=at),
                self._reader(stored, top, pointer),
            )

    def _reader(self, stored: StoredPiece, top: str, pointer: str) -> Callable[[], Buffer]:
        def read() -> Buffer:
            data = self._state.get(stored.piece.pointer)
            if stored.piece.dtype != _ALIAS:
                return data
            # An alias holds its target's pointer, which must move to the new place too.
            return (pointer + bytes(data).decode("utf-8", "replace").removeprefix(top)).encode()

        return read

    def _tensor(self, entry: TensorEntry) -> Buffer:
        return self._state.get(state_pointer(entry.name)) if all(entry.shape) else b""
