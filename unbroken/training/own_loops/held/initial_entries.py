"""Leave out the entries of a changed container that still have their initial values.

In `{"token": os.environ["TOKEN"], "step": 17}`, training has changed only the step. Storing the
whole dict would write the token to the run folder, and a restart would replace a renewed token with
the old one. So the token is encoded as the reference `["first", path, key]`, where `path` names the
dict. A restart takes that entry from the dict that its own script has built.

Two cases are stricter:

- If training has replaced the container with a copy, only text is left out. A number in the copy
  may equal the initial number by chance.
- A sequence is stored whole if it had no text, or if items have left or moved. A shuffled list of
  files must not depend on the order in which a restart lists them.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType
from typing import Any

from unbroken.state.discovery.decoder import Decoder, Missing
from unbroken.state.discovery.encoder import Encoder
from unbroken.state.discovery.entries import is_same, items_of
from unbroken.state.discovery.graph import ABSENT, MAX_ITEMS, ObjectGraph
from unbroken.state.packing import SCALARS, are_plain


class InitialEntries:
    """Remembers the scalars and the text in a graph's objects. Create it before training begins.

    Attributes:
        by_path: For the path of each object, its entries by key, attribute name or index.
        functions: By path, the functions that the script has after its set-up.
        function_paths: Those paths by the function's id.
    """

    def __init__(self, graph: ObjectGraph) -> None:
        self.by_path: dict[str, dict[Any, Any]] = {}
        self._sequence_lengths: dict[str, int] = {}
        self.functions = dict(graph.of_type((FunctionType, BuiltinFunctionType, partial)))
        self.function_paths = {id(function): path for path, function in self.functions.items()}
        for path, value in graph.objects.items():
            if issubclass(type(value), tuple):
                self._add_sequence(path, value)
        for path, (holder, before) in graph.holders.items():
            if isinstance(before, dict) and len(before) <= MAX_ITEMS:
                self._add_entries(path, before)
                for key, child in before.items():
                    if type(child) is tuple:  # a tuple of scalars may not be in `graph.objects`
                        self._add_sequence(graph.child_path(path, holder, key, 0), child)
            elif isinstance(before, list) and not isinstance(holder, set):
                self._add_sequence(path, before)

    def take_numbers_from(self, before_hooks: InitialEntries) -> None:
        """Replace all entries but the text with the entries from before the start-up hooks.

        A hook such as `on_train_begin` may measure the model's first loss, which gives another
        number after a restart. That number must count as changed, so that it is stored. A token
        that the hook has read must not. The start of an epoch may likewise wrap a function again.
        """
        self.functions, self.function_paths = before_hooks.functions, before_hooks.function_paths
        for path, after in self.by_path.items():
            before = before_hooks.by_path.get(path, {})
            numbers = {key: value for key, value in before.items() if not _has_text(value)}
            texts = {key: value for key, value in after.items() if _has_text(value)}
            self.by_path[path] = numbers | texts

    def unchanged_keys(self, path: str, now: Mapping[Any, Any], *, is_copy: bool) -> set[Any]:
        """Return the keys whose values need not be stored.

        Args:
            now: The present entries of the object at `path`.
            is_copy: Training has put another object in the place of the initial one.
        """
        return {
            key
            for key, initial in self.by_path.get(path, {}).items()
            if _is_equal(initial, now.get(key, ABSENT)) and (not is_copy or _has_text(initial))
        }

    def unchanged_indices(self, path: str, sequence: Any, *, is_copy: bool) -> set[Any]:
        """Return the indices of the items that need not be stored. See `unchanged_keys`."""
        if path not in self._sequence_lengths or isinstance(sequence, set | frozenset):
            return set()
        if not self._sequence_lengths[path] <= len(sequence) <= MAX_ITEMS:
            return set()
        now = dict(enumerate(items_of(sequence)))
        unchanged = self.unchanged_keys(path, now, is_copy=is_copy)
        replaced = {item for index, item in self.by_path[path].items() if index not in unchanged}
        has_moved = any(_has_text(item) and item in replaced for item in now.values())
        return set() if has_moved else unchanged

    def _add_entries(self, path: str, entries: Mapping[Any, Any]) -> None:
        self.by_path[path] = {
            key: value
            for key, value in entries.items()
            if (type(value) in SCALARS or _has_text(value))
            and (type(key) is str or are_plain([key]))
        }

    def _add_sequence(self, path: str, items: Any) -> None:
        if len(items) <= MAX_ITEMS and any(map(_has_text, items)):
            self._add_entries(path, dict(enumerate(items)))
            self._sequence_lengths[path] = len(items)


class InitialEntriesEncoder(Encoder):
    """An encoder that writes references for unchanged entries. A subclass sets `initial_entries`.

    A *node* is the encoded form of a value.
    """

    initial_entries: InitialEntries

    def items(self, path: str, value: Any, depth: int = 0) -> list[Any]:
        """Encode the items of a sequence."""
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
        """Encode the entries of a dict, or the attributes of an object, as pairs of nodes."""
        # The depth is above 0 only inside an object that training has created.
        unchanged = self.initial_entries.unchanged_keys(path, found, is_copy=depth > 0)
        if not unchanged:
            return self.all_pairs(path, found, depth, is_dict=is_dict)
        # Encode None for each unchanged value, which keeps the keys and their order.
        blanked = {**found, **dict.fromkeys(unchanged)}
        pairs = self.all_pairs(path, blanked, depth, is_dict=is_dict)
        return [
            [key_node, ["first", path, key_node] if key in unchanged else node]
            for key, (key_node, node) in zip(blanked, pairs, strict=True)
        ]

    def all_pairs(
        self, path: str, found: Mapping[Any, Any], depth: int, *, is_dict: bool
    ) -> list[Any]:
        """Like `pairs`, but encode the value of every entry, changed or not."""
        return super().pairs(path, found, depth, is_dict=is_dict)


class InitialEntriesDecoder(Decoder):
    """A decoder that resolves references to unchanged entries. A subclass sets `initial_entries`.

    In each method, `live` is what the restarted script has in the place of the decoded value.
    """

    initial_entries: InitialEntries

    def value(self, node: Any, live: Any) -> Any:
        """Decode a value. Raises Missing for a reference to an entry that the script lacks."""
        match node:
            case ["first", path, key_node]:
                initial = self.initial_entries.by_path.get(path, {})
                value = initial.get(self.value(key_node, ABSENT), live)
                if value is ABSENT:
                    raise Missing
                return value
        return super().value(node, live)

    def pairs(self, pairs: list[Any], live: Mapping[Any, Any]) -> dict[Any, Any]:
        """Decode a dict's entries or an object's attributes.

        If the restarted script has dropped an unchanged entry, the others are still restored.
        """
        kept = [[key_node, node] for key_node, node in pairs if not self._is_dropped(node, live)]
        return super().pairs(kept, live)

    def _is_dropped(self, node: Any, live: Mapping[Any, Any]) -> bool:
        """Return True if the restarted script has built the container without this entry."""
        match node:
            case ["first", path, key_node] if path in self.initial_entries.by_path:
                key = self.value(key_node, ABSENT)
                return key not in self.initial_entries.by_path[path] and key not in live
        return False


def _has_text(value: Any) -> bool:
    """Return True for text, a path, or a tuple of scalars with text, such as a user and a port."""
    if type(value) is tuple and len(value) <= MAX_ITEMS:
        return SCALARS.issuperset(map(type, value)) and any(map(_has_text, value))
    return type(value) in (str, bytes) or issubclass(type(value), PurePath)


def _is_equal(initial: Any, value: Any) -> bool:
    """Compare types as well as values, so that 1 differs from 1.0 and from True."""
    if type(initial) is tuple and type(value) is tuple:
        return len(initial) == len(value) and all(map(is_same, initial, value))
    return initial is value or (type(initial) is type(value) and initial == value)
