"""Leave out the entries of a changed container that still have the script's value.

In `{"token": os.environ["TOKEN"], "step": 17}`, only the step is state. The token becomes the node
`["first", path, key]`, and a restart takes it from its own set-up.

In a copy that training has put in the container's place, only text is left out, because a number
may be equal by chance. A sequence is one value if it has no text, or if items have left or moved.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

from unbroken.state.discovery.decoder import Decoder, Missing
from unbroken.state.discovery.encoder import Encoder
from unbroken.state.discovery.entries import is_same, items_of
from unbroken.state.discovery.graph import ABSENT, MAX_ITEMS, ObjectGraph
from unbroken.state.packing import SCALARS, are_plain


class InitialEntries:
    """The plain entries of a graph's objects. Create it before training changes them.

    Attributes:
        by_path: Each object's entries, by key or index.
    """

    def __init__(self, graph: ObjectGraph) -> None:
        self.by_path: dict[str, dict[Any, Any]] = {}
        self._lengths: dict[str, int] = {}
        for path, value in graph.objects.items():
            if issubclass(type(value), tuple):
                self._add_sequence(path, value)
        for path, (holder, before) in graph.holders.items():
            if isinstance(before, dict) and len(before) <= MAX_ITEMS:
                self._add(path, before)
                for key, child in before.items():
                    if type(child) is tuple:  # a graph need not name one of scalars
                        self._add_sequence(graph.child_path(path, holder, key, 0), child)
            elif isinstance(before, list) and not isinstance(holder, set):
                self._add_sequence(path, before)

    def take_numbers(self, earlier: InitialEntries) -> None:
        """Take all but the text from before the start-up hooks.

        A hook may measure the model, which gives another number after a restart.
        """
        for path, found in self.by_path.items():
            before = earlier.by_path.get(path, {})
            numbers = {key: value for key, value in before.items() if not _has_text(value)}
            texts = {key: value for key, value in found.items() if _has_text(value)}
            self.by_path[path] = numbers | texts

    def unchanged_keys(self, path: str, now: Mapping[Any, Any], *, is_copy: bool) -> set[Any]:
        """Return the keys whose values need not be stored."""
        return {
            key
            for key, first in self.by_path.get(path, {}).items()
            if _is_equal(first, now.get(key, ABSENT)) and (not is_copy or _has_text(first))
        }

    def unchanged_indices(self, path: str, sequence: Any, *, is_copy: bool) -> set[Any]:
        """Like `unchanged_keys`."""
        if path not in self._lengths or isinstance(sequence, set | frozenset):
            return set()
        if not self._lengths[path] <= len(sequence) <= MAX_ITEMS:
            return set()
        now = dict(enumerate(items_of(sequence)))
        unchanged = self.unchanged_keys(path, now, is_copy=is_copy)
        replaced = {first for index, first in self.by_path[path].items() if index not in unchanged}
        has_moved = any(_has_text(item) and item in replaced for item in now.values())
        return set() if has_moved else unchanged

    def _add(self, path: str, found: Mapping[Any, Any]) -> None:
        self.by_path[path] = {
            key: value
            for key, value in found.items()
            if (type(value) in SCALARS or _has_text(value))
            and (type(key) is str or are_plain([key]))
        }

    def _add_sequence(self, path: str, items: Any) -> None:
        if len(items) <= MAX_ITEMS and any(map(_has_text, items)):
            self._add(path, dict(enumerate(items)))
            self._lengths[path] = len(items)


class InitialEntriesEncoder(Encoder):
    """Refers to unchanged entries. A subclass sets `initial_entries`."""

    initial_entries: InitialEntries

    def items(self, path: str, value: Any, depth: int = 0) -> list[Any]:
        is_copy = self.graph.path_of(value) != path
        unchanged = self.initial_entries.unchanged_indices(path, value, is_copy=is_copy)
        if not unchanged:
            return super().items(path, value, depth)
        nodes = [
            ["first", path, index]
            if index in unchanged
            else self.value(f"{path}[{index}]", item, depth)
            for index, item in enumerate(items_of(value))
        ]
        return ["each", nodes]

    def pairs(
        self, path: str, found: Mapping[Any, Any], depth: int = 0, *, is_dict: bool
    ) -> list[Any]:
        # Only the contents of a new object have a depth.
        unchanged = self.initial_entries.unchanged_keys(path, found, is_copy=depth > 0)
        if not unchanged:
            return self.all_pairs(path, found, depth, is_dict=is_dict)
        blanked = {**found, **dict.fromkeys(unchanged)}
        pairs = self.all_pairs(path, blanked, depth, is_dict=is_dict)
        return [
            [key_node, ["first", path, key_node] if key in unchanged else node]
            for key, (key_node, node) in zip(blanked, pairs, strict=True)
        ]

    def all_pairs(
        self, path: str, found: Mapping[Any, Any], depth: int, *, is_dict: bool
    ) -> list[Any]:
        """Encode each entry by its value."""
        return super().pairs(path, found, depth, is_dict=is_dict)


class InitialEntriesDecoder(Decoder):
    """Resolves those references. A subclass sets `initial_entries`."""

    initial_entries: InitialEntries

    def value(self, node: Any, live: Any) -> Any:
        match node:
            case ["first", path, key]:
                found = self.initial_entries.by_path.get(path, {}).get(
                    self.value(key, ABSENT), live
                )
                if found is ABSENT:
                    raise Missing
                return found
        return super().value(node, live)

    def pairs(self, pairs: list[Any], live: Mapping[Any, Any]) -> dict[Any, Any]:
        return super().pairs([pair for pair in pairs if not self._is_dropped(pair[1], live)], live)

    def _is_dropped(self, node: Any, live: Mapping[Any, Any]) -> bool:
        """Return True if the restarted script has built the container without this entry."""
        match node:
            case ["first", path, key_node] if path in self.initial_entries.by_path:
                key = self.value(key_node, ABSENT)
                return key not in self.initial_entries.by_path[path] and key not in live
        return False


def _has_text(value: Any) -> bool:
    """Return True for text, a path, or a tuple of scalars such as a name and a password."""
    if type(value) is tuple and len(value) <= MAX_ITEMS:
        return SCALARS.issuperset(map(type, value)) and any(map(_has_text, value))
    return type(value) in (str, bytes) or issubclass(type(value), PurePath)


def _is_equal(first: Any, value: Any) -> bool:
    if type(first) is tuple and type(value) is tuple:
        return len(first) == len(value) and all(map(is_same, first, value))
    return first is value or (type(first) is type(value) and first == value)
