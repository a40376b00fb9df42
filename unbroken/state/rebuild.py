"""Create new values from stored pieces, the reverse of `flatten`. `restore` fills existing ones.

The pieces are untrusted: sizes, children and nesting depth are all checked.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Mapping
from typing import Any

import msgspec
import torch

from unbroken.core.errors import Damaged, LayoutMismatch
from unbroken.core.journal.records import Piece
from unbroken.core.limits import MAX_DEPTH
from unbroken.core.ports import Buffer
from unbroken.state import generators, pointers, scalars, structured, tensors
from unbroken.state.flatten import ALIAS, DEQUE, DICTS, LISTS, OBJECT, SETS

Pieces = Mapping[str, tuple[Piece, Buffer]]

DICT_LIKE = frozenset({*DICTS.values(), OBJECT})
LIST_LIKE = frozenset({*LISTS.values(), DEQUE})


def raw(data: Buffer) -> memoryview:
    """Any buffer as flat bytes."""
    view = memoryview(data)
    return view.cast("B") if view.nbytes else memoryview(b"")


class Builder:
    """Rebuilds values from a set of pieces.

    Aliased tensors become one tensor, and invalid pieces raise Damaged.

    With `adopt`, tensors take over the pieces' memory, which must not be used elsewhere. `built`
    has tensors that exist already, by pointer, and that `build` returns as they are.
    """

    def __init__(
        self,
        pieces: Pieces,
        *,
        adopt: bool = False,
        built: Mapping[str, torch.Tensor] | None = None,
    ) -> None:
        self._pieces = pieces
        self._adopt = adopt
        self.device: torch.device | None = None
        """Where `build` creates tensors, by default the CPU. Scalars stay on the CPU."""
        # The pieces of tensors that are already built need no bytes.
        self._tensors: dict[str, Any] = dict(built or {})

    def node(self, pointer: str) -> tuple[Piece, memoryview]:
        """The piece at `pointer` and its bytes."""
        found = self._pieces.get(pointer)
        if found is None:
            raise Damaged(
                pointer or "/",
                "is missing, though its container lists it" if pointer else "is missing",
            )
        return found[0], raw(found[1])

    def target(self, pointer: str) -> tuple[str, Piece, memoryview]:
        """Return the node at `pointer`, following an alias to its tensor."""
        piece, data = self.node(pointer)
        if piece.dtype != ALIAS:
            return pointer, piece, data
        other = bytes(data).decode("utf-8", "replace")
        if other not in self._pieces:
            raise Damaged(pointer, f"refers to {other[:80]!r}, which is not there")
        found, data = self.node(other)
        if found.dtype not in tensors.DTYPES:
            raise Damaged(pointer, f"refers to {other[:80]!r}, which is not a tensor")
        return other, found, data

    def tokens(self, pointer: str) -> list[str]:
        """The names of a dict's entries, in order."""
        piece, data = self.node(pointer)
        try:
            names = msgspec.json.decode(data, type=list[str])
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise Damaged(pointer or "/", f"is not a list of keys ({piece.dtype[:40]})") from error
        if len(set(names)) != len(names):
            raise Damaged(pointer or "/", "lists a key twice")
        return names

    def keys(self, pointer: str) -> list[Any]:
        """Return the dict keys that `tokens` encode."""
        try:
            return [pointers.key(name) for name in self.tokens(pointer)]
        except ValueError as error:
            raise Damaged(pointer or "/", str(error)) from error

    def length(self, pointer: str) -> tuple[int, int | None]:
        """Length of a list, tuple or deque, and the deque's maxlen."""
        piece, data = self.node(pointer)
        try:
            if piece.dtype != DEQUE:
                num, limit = msgspec.json.decode(data, type=int), None
            else:
                num, limit = msgspec.json.decode(data, type=tuple[int, int | None])
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise Damaged(pointer or "/", "is not a valid list length") from error
        if not 0 <= num < max(len(self._pieces), 1) or (
            limit is not None and not num <= limit < 1 << 62
        ):
            raise Damaged(pointer or "/", f"claims {num} items, more than there are pieces")
        return num, limit

    def children(self, pointer: str) -> list[str]:
        """Pointers of the direct children of the node, in order; [] for a leaf or a set."""
        dtype = self.node(pointer)[0].dtype
        if dtype in LIST_LIKE:
            return [f"{pointer}/{i}" for i in range(self.length(pointer)[0])]
        if dtype in DICT_LIKE or dtype in generators.BY_NAME:
            return [f"{pointer}/{name}" for name in self.tokens(pointer)]
        return []

    def check(self, pointer: str, depth: int = 0) -> None:
        """Raise every error that `build` would raise for `pointer`, without creating tensors."""
        if depth > MAX_DEPTH:
            raise Damaged(pointer, f"is nested more than {MAX_DEPTH} deep")
        _, piece, data = self.target(pointer)
        if piece.dtype in tensors.DTYPES:
            try:
                tensors.check(piece.dtype, piece.shape, data)
            except ValueError as error:
                raise Damaged(pointer or "/", str(error)) from error
        elif piece.dtype in DICT_LIKE or piece.dtype in LIST_LIKE:
            if piece.dtype in DICT_LIKE:
                self.keys(pointer)
            for child in self.children(pointer):
                self.check(child, depth + 1)
        else:
            self.build(pointer, depth)

    def holds_state(self, pointer: str, depth: int = 0) -> bool:
        """Return True if there is a tensor, array, generator or stateful object at or under
        `pointer`.
        """
        if depth > MAX_DEPTH:
            raise Damaged(pointer, f"is nested more than {MAX_DEPTH} deep")
        dtype = self.node(pointer)[0].dtype
        if dtype in DICT_LIKE or dtype in LIST_LIKE:
            return dtype == OBJECT or any(
                self.holds_state(child, depth + 1) for child in self.children(pointer)
            )
        return (
            dtype == ALIAS
            or dtype in tensors.DTYPES
            or dtype in generators.BY_NAME
            or scalars.is_array(dtype)
        )

    def holds_object(self, pointer: str, depth: int = 0) -> bool:
        """Return True if there is an object with `state_dict()` at or under `pointer`."""
        if depth > MAX_DEPTH:
            raise Damaged(pointer, f"is nested more than {MAX_DEPTH} deep")
        return self.node(pointer)[0].dtype == OBJECT or any(
            self.holds_object(child, depth + 1) for child in self.children(pointer)
        )

    def build(self, pointer: str, depth: int = 0) -> Any:
        """Build a new value from the pieces at `pointer`. It owns its memory."""
        if depth > MAX_DEPTH:
            raise Damaged(pointer, f"is nested more than {MAX_DEPTH} deep")
        dtype = self.node(pointer)[0].dtype
        if dtype in DICT_LIKE:
            return self.create(pointer, self._dict(pointer, dtype, depth))
        if dtype in LIST_LIKE:
            num, limit = self.length(pointer)
            values = [self.build(f"{pointer}/{i}", depth + 1) for i in range(num)]
            return (
                deque(values, limit)
                if dtype == DEQUE
                else tuple(values)
                if dtype == "py:tuple"
                else values
            )
        if dtype in SETS.values():
            return self._set(pointer, dtype)
        if dtype in generators.BY_NAME:
            return self._generator(pointer, depth)
        return self._leaf(pointer)

    def is_structured(self, pointer: str) -> bool:
        """Return True if the node holds the fields of a structured value, such as a dataclass."""
        return self.node(pointer)[0].dtype == DICTS[dict] and structured.CLASS_KEY in self.tokens(
            pointer
        )

    def create(self, pointer: str, fields: dict[Any, Any], into: Any = None) -> Any:
        """Return the structured value that `fields` describe.

        An ordinary dict is returned unchanged.
        """
        try:
            return structured.create(fields, into)
        except (
            ValueError,
            TypeError,
            LookupError,
            AttributeError,
            RuntimeError,
            ArithmeticError,
            AssertionError,
        ) as error:
            # Not Damaged: the class may have changed since the save, and a damaged checkpoint would
            # be discarded.
            text = (
                f"{pointer or '/'}: the stored fields do not fit the class "
                f"{fields[structured.CLASS_KEY]!r:.200}: {error!r:.200}"
            )
            raise LayoutMismatch(text, mismatched=(text,)) from error

    def _dict(self, pointer: str, dtype: str, depth: int) -> dict[Any, Any]:
        out: dict[Any, Any] = {"py:OrderedDict": OrderedDict, "py:Counter": Counter}.get(
            dtype, dict
        )()
        for name, key in zip(self.tokens(pointer), self.keys(pointer), strict=True):
            out[key] = self.build(f"{pointer}/{name}", depth + 1)
        if len(out) != len(self.tokens(pointer)):
            raise Damaged(pointer or "/", "lists two keys that are equal")
        return out

    def _set(self, pointer: str, dtype: str) -> set[Any] | frozenset[Any]:
        keys = self.keys(pointer)
        return frozenset(keys) if dtype == "py:frozenset" else set(keys)

    def entries(self, pointer: str, depth: int = 0) -> dict[str, Any]:
        """Build the children of a dict, generator or structured value as a plain dict."""
        return self._dict(pointer, "py:dict", depth)

    def _generator(self, pointer: str, depth: int) -> Any:
        state = self.entries(pointer, depth)
        try:
            return generators.BY_NAME[self.node(pointer)[0].dtype].make(state)
        except (
            ValueError,
            TypeError,
            KeyError,
            AttributeError,
            RuntimeError,
            OverflowError,
            IndexError,
        ) as error:
            raise Damaged(
                pointer or "/", f"holds no state this generator accepts: {error}"
            ) from error

    def _leaf(self, pointer: str) -> Any:
        where, piece, data = self.target(pointer)
        try:
            if piece.dtype in tensors.DTYPES:
                if where not in self._tensors:
                    device = self.device if piece.shape else None
                    self._tensors[where] = tensors.read(
                        piece.dtype, piece.shape, data, adopt=self._adopt, device=device
                    )
                return self._tensors[where]
            if piece.dtype in tensors.NAMED:
                return tensors.decode(piece.dtype, data)
            if scalars.is_scalar(piece.dtype):
                return scalars.decode(piece.dtype, piece.shape, data)
        except (ValueError, UnicodeDecodeError) as error:
            raise Damaged(pointer or "/", str(error)) from error
        raise Damaged(
            pointer or "/", f"has a type this version does not know: {piece.dtype[:40]!r}"
        )


def rebuild(pieces: Pieces, pointer: str = "", *, adopt: bool = False) -> Any:
    """Rebuild a flattened state, or the part at `pointer`, with its tensors on the CPU.

    Unreachable pieces are ignored.

    With `adopt`, tensors take over the pieces' memory. Raises Damaged if bytes, shapes, lists or
    aliases are inconsistent.
    """
    return Builder(pieces, adopt=adopt).build(pointer)
