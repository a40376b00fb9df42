"""Encode a training loop's variables, and the changes to the objects that the set-up has made.

A restart runs the set-up (the code before the loop) again, so only the differences from its result
are stored. Each value becomes a *node*: a scalar, or a list whose first item is a tag. This module
adds the following to the nodes of `state.discovery.encoder`:

    ["same"]                                  a variable that still has the set-up's value
    ["cursor", index, count, path, origin]    an iterator, from which `count` items were taken
    ["pass", loader]                          a loader's iterator that no cursor counts
    ["data", class name, path, attributes]    a loader, dataset or sampler that the loop has built
    ["optimizer", class name, attributes]     an optimizer that the loop has built
    ["collator", name]                        one of torch's default collate functions
    ["dropped", path]                         an unsaved attribute of an iterator that was replaced

A change to one of the set-up's objects is one of these:

    ["entries", changed pairs, removed keys]  for a dict, or an object's attributes
    ["items", items]                          for a list, deque or set
    ["order", indices]                        for a list that has only been shuffled

All these tags are stored. `restoring` decodes them.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping, Set
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from unbroken.data.dataset_state import is_tracked
from unbroken.integrations.loops import new_optimizers
from unbroken.integrations.loops.cursors import Cursor, is_raw_iterator
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.iterator_stubs import DroppedPart
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.loader_tracker import LoaderTracker
from unbroken.integrations.loops.new_loaders import COLLATORS, constructed_attributes, is_data_class
from unbroken.integrations.loops.passes import Pass
from unbroken.state.discovery.encoder import is_exhausted, state_of
from unbroken.state.discovery.entries import are_identical, is_same, items_of
from unbroken.state.discovery.graph import ABSENT, Holder
from unbroken.state.discovery.kinds import Kind, can_rebuild, kind_of, name_of
from unbroken.state.discovery.origins import assigned_outside_fetches
from unbroken.state.discovery.sizes import LARGE_BYTES
from unbroken.state.packing import SCALARS
from unbroken.training.own_loops.held.initial_entries import InitialEntriesEncoder

MAX_CURSORS = 256
"""Only this many items at the start of an unchanged list are searched for cursors."""

MAX_LOADER_ITEMS = 20_000
"""A loader that the loop has built is not saved if it has more items of its own than this.

Each snapshot would have to encode them all.
"""


_ITEMS_PER_OBJECT = 10
"""What each mutable object counts towards `MAX_LOADER_ITEMS`, besides its own items."""

_MAX_NAMED_ITEMS = 4
"""The most unsaved items of one list that are named separately."""

_FINAL_INDEX = re.compile(r"\[\d+\]$")


class UnsavedPart(NamedTuple):
    """What cannot be saved of an iterator or a variable, such as a queue, with its encoded node."""

    node: list[Any]
    path: str


class EncodedIterator(NamedTuple):
    """An instance of one of the script's own iterator classes, which is saved by its attributes."""

    iterator: Any
    unsaved_parts: list[UnsavedPart]


@dataclass
class Capture:
    """The encoded variables of the loops' frames at one moment.

    Attributes:
        data: The part that is stored. "frames" has the variables of each frame, and "changes" the
            changes to the set-up's objects. "states" has the states of random generators, input
            files and buffers. "has_container_attributes" tells it from an older snapshot, which
            lacks the attributes of dict and list subclasses. "changing" has the paths of the
            objects with an unsavable part whose tensors change (see `held.unsaved_data`).
        tensors, cursors: The tensors and cursors that `data` refers to by index.
        unsaved: The objects that cannot be saved, by path. `data` has only their class.
        referenced: The paths of the set-up's objects that `data` refers to.
        unrestorable: The variables that contain something unsaved, each with the id of its value. A
            restart can restore one only if the script has bound it again by then.
        iterators: The instances of the script's own iterator classes, by id.
        variable_parts: The unsaved parts of each variable of the innermost frame.
        too_deep: The paths in `unsaved` that are left out only because they are nested too deeply.
        passes: The loaders whose newest pass is a "pass" node in `data`.
        held_iterators: The unsaved iterators in the attributes of the set-up's objects.
    """

    data: dict[str, Any] = field(default_factory=dict)
    tensors: list[torch.Tensor] = field(default_factory=list)
    cursors: list[Cursor] = field(default_factory=list)
    unsaved: dict[str, Any] = field(default_factory=dict)
    referenced: set[str] = field(default_factory=set)
    unrestorable: dict[str, int] = field(default_factory=dict)
    iterators: dict[int, EncodedIterator] = field(default_factory=dict)
    variable_parts: dict[str, list[UnsavedPart]] = field(default_factory=dict)
    too_deep: set[str] = field(default_factory=set)
    passes: list[LoaderTracker] = field(default_factory=list)
    held_iterators: list[UnsavedPart] = field(default_factory=list)

    def is_lost_data(self, path: str) -> bool:
        """Return True if what is unsaved here is surely training state, unlike a pipe or a lock."""
        value = self.unsaved.get(path)
        if type(value) is Pass or issubclass(type(value), _BaseDataLoaderIter):
            trackers = (one for one in LOADERS.trackers.values() if one.spans_steps)
            return any(one.loader.dataset is getattr(value, "_dataset", None) for one in trackers)
        is_coroutine = type(value) is Cursor and value.was_sent
        is_schedule = ".lr_lambdas[" in path
        return (
            is_coroutine or is_schedule or path in self.too_deep or kind_of(value) is Kind.OPTIMIZER
        )

    def has_iterator(self, iterator: Any) -> bool:
        """Return True if this plain iterator is older than the capture, or needs no cursor."""
        is_saved = type(iterator) is Pass and iterator.sole_tracker() is not None
        return (
            is_saved
            or is_exhausted(iterator)
            or any(one is iterator for one in self.unsaved.values())
        )

    def drop_unsaved(self, names: Set[str], held_ids: Container[int]) -> None:
        """Stop counting the unsaved parts of these variables and the `held_iterators` as lost,
        except those in `held_ids`.

        Each becomes the node `["keep", class name, True]`, whose True means that a restart may
        lack the object. See `Level.drop_overwritten` for a case.
        """
        of_variables = (self.variable_parts[name] for name in names & self.variable_parts.keys())
        for node, path in chain(self.held_iterators, *of_variables):
            if path in self.unsaved and id(self.unsaved[path]) not in held_ids:
                node[:] = ["keep", name_of(type(self.unsaved.pop(path))), True]

    def unsaved_part_ids(self, identities: Set[int]) -> set[int]:
        """Return the ids of the unsaved parts of the iterators with these ids."""
        parts = (
            self.iterators[identity].unsaved_parts
            for identity in self.iterators.keys() & identities
        )
        return {id(self.unsaved[path]) for _, path in chain(*parts) if path in self.unsaved}

    def drop_replaced_iterators(self, later: Capture) -> None:
        """Mark the unsaved parts of the iterators that the script has since replaced as "dropped".

        Call it on the capture from the start of an epoch, with the snapshot's capture as `later`.
        The start of an epoch may ask the previous epoch's iterator for its count, and then replace
        it. A restart needs that count, but not the iterator's queue or thread. See
        `iterator_stubs`.
        """
        for identity in self.iterators.keys() - later.iterators.keys():
            for node, path in self.iterators.pop(identity).unsaved_parts:
                node[:] = ["dropped", path]
                self.unsaved.pop(path, None)


def capture(
    graph: LoopGraph,
    frames: list[dict[str, Any]],
    remade_ids: Container[int] | None = None,
    *,
    is_snapshot: bool = False,
) -> Capture:
    """Encode the variables of each frame, and the changes to the set-up's objects.

    Tensors are referenced, not copied.

    Args:
        graph: The set-up's objects.
        frames: The live variables of each frame, from the outermost.
        remade_ids: The ids of the objects that a restart creates again by itself. If given, all
            other loaders that the loop has built are saved too.
        is_snapshot: Include the state of the optimizers that the loop has built. The start of an
            epoch does without, or it would keep a replaced optimizer's memory for that epoch.
    """
    encoder = LoopEncoder(graph, remade_ids, is_snapshot=is_snapshot)
    data = {
        "frames": [
            encoder.variables(variables, {} if depth else graph.variables)
            for depth, variables in enumerate(frames)
        ],
        "changes": {
            path: change
            for path in graph.written()
            if not graph.selected.leaves(path)
            and (change := encoder.changes(path, graph.holders[path]))
        },
        "states": {path: encoder.state(path, value) for path, value in graph.with_state.items()},
        "has_container_attributes": True,
        **({"changing": encoder.changing} if encoder.changing else {}),
    }
    graph.large.report(zip(encoder.tensor_paths, encoder.tensors, strict=True))
    encoder.captured.data = data
    return encoder.captured


def lost_paths(captured: Capture, remade_ids: Container[int]) -> list[str]:
    """Return the paths of the unsaved objects, apart from those that a restart creates again.

    A list with many unsaved items is named instead of its items. A COCO evaluator, for example,
    keeps a native object for each image and class.
    """
    by_container = defaultdict(list)
    for path, value in captured.unsaved.items():
        # The start of the epoch makes an optimizer again, but not what it has learnt since.
        has_moments = kind_of(value) is Kind.OPTIMIZER and bool(getattr(value, "state", None))
        if id(value) not in remade_ids or has_moments:
            by_container[_FINAL_INDEX.sub("", path)].append(path)
    lost = []
    for container, paths in by_container.items():
        lost += [container] if len(paths) > _MAX_NAMED_ITEMS else paths
    return lost


class LoopEncoder(InitialEntriesEncoder):
    """Extends the common encoder to variables, cursors, and loaders that the loop has built.

    Use one encoder for one capture. It fills `captured` as it goes.
    """

    graph: LoopGraph

    def __init__(
        self, graph: LoopGraph, remade: Container[int] | None, *, is_snapshot: bool = True
    ) -> None:
        super().__init__(graph)
        self._is_snapshot = is_snapshot
        self._remade_ids = remade
        self._is_in_loader = False
        self._num_unsavable = 0
        self._unsaved_parts: list[UnsavedPart] | None = None
        """Collects the unsaved parts of the iterator or variable that is being encoded."""
        self.initial_entries = graph.initial_entries
        self.changing: list[str] = []
        self.captured = Capture(
            tensors=self.tensors,
            unsaved=self.unsaved,
            referenced=self.referenced,
            too_deep=self.too_deep,
        )

    def variables(self, variables: Mapping[str, Any], before: Mapping[str, Any]) -> dict[str, Any]:
        """Encode one frame's variables. `before` has their values at the end of the set-up."""
        found = {}
        self.captured.variable_parts = {}
        for name, value in variables.items():
            if _is_unchanged(value, before.get(name, ABSENT)):
                found[name] = ["same"]
                self.referenced.add(self.graph.path_of(value) or "")
                continue
            num_before = self._num_unsavable
            self._unsaved_parts = self.captured.variable_parts[name] = []
            found[name] = self.variable(name, value)
            self._unsaved_parts = None
            if self._num_unsavable > num_before:
                self.captured.unrestorable[name] = id(value)
        return found

    def changes(self, path: str, holder: Holder) -> list[Any] | None:
        """Encode how one of the set-up's objects has changed. None means nothing to store."""
        value, before = holder
        if isinstance(before, list):
            return self._new_items(path, value, before)
        now = self.graph.entries_of(value) or {}
        kept = [key for key in before if key in now]
        # A dict whose keys have been reordered is stored whole, so that its order is restored too.
        is_in_order = not isinstance(value, dict) or list(now)[: len(kept)] == kept
        changed = {
            key: child
            for key, child in now.items()
            if not (is_in_order and _is_unchanged(child, before.get(key, ABSENT)))
        }
        filled = (
            key for key in changed if type(now[key]) not in SCALARS and before.get(key) is None
        )
        if issubclass(type(value), Dataset) and _has_filled_cache(value, set(filled)):
            return None
        dropped = [self.value(path, key) for key in before if key not in now or not is_in_order]
        pairs = self.pairs(path, changed, is_dict=isinstance(value, dict))
        return ["entries", pairs, dropped] if pairs or dropped else None

    def state(self, path: str, value: Any) -> bytes | None:
        """Return the state of a random generator, an input file or a buffer, or None if unknown."""
        try:
            return state_of(value)
        except OSError:  # a text file has no offset while the script iterates over its lines
            self.unsaved[path] = value
            return None

    def value(self, path: str, value: Any, depth: int = 0) -> Any:
        """Encode any value. This override handles cursors, and variables that the user excludes."""
        if self.graph.selected.left and self.graph.selected.leaves(path):
            self._num_unsavable += 1
            return ["keep", name_of(type(value)), True]
        if type(value) is Pass and self._remade_ids is not None and (own := value.sole_tracker()):
            self.captured.passes.append(own)
            return ["pass", own.key]
        if type(value) is not Cursor:
            num_unsavable, num_tensors = self._num_unsavable, len(self.tensors)
            node = super().value(path, value, depth)
            is_incomplete = self._is_snapshot and not depth and self._num_unsavable > num_unsavable
            tensors = self.tensors[num_tensors:] if is_incomplete else ()
            if tensors and self.graph.unsaved_data.has_changed(path, value, tensors):
                self.changing.append(path)
            return node
        setup_path = self.graph.path_of(value)
        origin = None if value.origin is None else self.graph.path_of(value.origin)
        # Neither the cursor nor its loader is from the set-up. A restart can create the cursor only
        # if the loader is saved too.
        if setup_path is None and origin is None:
            if self._is_missing_at_restart(value) and self._saves_loader(value.origin):
                origin = self.value(f"{path}.origin", value.origin, depth)
            else:
                self._num_unsavable += 1
                self.unsaved[path] = value
        if value.was_sent:
            self.unsaved[path] = value
        self.captured.cursors.append(value)
        node = ["cursor", len(self.captured.cursors) - 1, value.count, setup_path, origin]
        if path in self.unsaved and self._unsaved_parts is None:
            self.captured.held_iterators.append(UnsavedPart(node, path))
        return node

    def mutable(self, path: str, value: Any, depth: int) -> list[Any] | None:
        """Encode an object that the loop has created, or return None if it cannot be saved."""
        cls: Any = type(value)
        if cls is DroppedPart:  # reading its attributes would count as a use by the script
            return None
        if kind_of(value) is Kind.OPTIMIZER:
            return self._optimizer(path, value, depth)
        was_in_loader = self._is_in_loader
        if was_in_loader:
            for name, function in COLLATORS.items():
                if value is function:
                    return ["collator", name]
        if issubclass(cls, Iterator) and can_rebuild(cls):
            return self._iterator(path, value, depth)
        if not (is_data_class(cls) if was_in_loader else self._saves_loader(value)):
            return super().mutable(path, value, depth)
        self._is_in_loader = True
        attributes = self.pairs(path, constructed_attributes(value), depth, is_dict=False)
        self._is_in_loader = was_in_loader
        return ["data", name_of(cls), self.graph.path_of(cls), attributes]

    def unsavable(self, path: str, value: Any) -> list[Any]:
        """Return the node of an object that cannot be saved, and note what contains it."""
        self._num_unsavable += 1
        node = super().unsavable(path, value)
        if self._unsaved_parts is not None:
            self._unsaved_parts.append(UnsavedPart(node, path))
        elif is_raw_iterator(value):
            self.captured.held_iterators.append(UnsavedPart(node, path))
        return node

    def _optimizer(self, path: str, optimizer: Any, depth: int) -> list[Any] | None:
        """Encode an optimizer by its attributes. If one cannot be saved, it counts as lost."""
        attributes = new_optimizers.attributes_of(optimizer, with_state=self._is_snapshot)
        if attributes is None:
            return None
        num_before = len(self.unsaved)
        node = ["optimizer", name_of(type(optimizer)), self.value(path, attributes, depth)]
        if len(self.unsaved) > num_before:
            self.unsaved[path] = optimizer
        return node

    def _iterator(self, path: str, value: Any, depth: int) -> list[Any] | None:
        """Encode an iterator by its attributes, and collect those that cannot be saved."""
        outer, self._unsaved_parts = self._unsaved_parts, []
        self.captured.iterators[id(value)] = EncodedIterator(value, self._unsaved_parts)
        node = super().mutable(path, value, depth)
        self._unsaved_parts = outer
        return node

    def _is_missing_at_restart(self, value: Any) -> bool:
        """Return True if it is known that a restart will not create this object by itself."""
        return self._remade_ids is not None and id(value) not in self._remade_ids

    def _saves_loader(self, value: Any) -> bool:
        """Return True for a new loader or dataset that both must and can be saved."""
        cls = type(value)
        is_dataset = issubclass(cls, Dataset) and cls.__hash__ is object.__hash__
        is_dataset &= not issubclass(cls, IterableDataset)
        if not (is_dataset or issubclass(cls, DataLoader)) or not self._is_missing_at_restart(
            value
        ):
            return False
        verdicts = self.graph.savable_loaders
        if value not in verdicts:
            verdicts[value] = _LoaderProbe(self.graph, None).is_savable(value)
        return verdicts[value]

    def _new_items(self, path: str, value: Any, before: list[Any]) -> list[Any] | None:
        """Like `changes`, for a list, deque or set whose items were `before`."""
        items = items_of(value)
        if len(items) == len(before):
            is_equal = (
                set(items) == set(before)
                if isinstance(value, set)
                else are_identical(items, before)
            )
            # A cursor is stored even in an unchanged list, because its count moves.
            if is_equal and Cursor not in map(type, before[:MAX_CURSORS]):
                return None
            places = (
                {}
                if is_equal or SCALARS.issuperset(map(type, before))
                else {id(item): place for place, item in enumerate(before)}
            )
            if places and all(id(item) in places for item in items):  # shuffled data
                return ["order", [places[id(item)] for item in items]]
        return ["items", self.items(path, value)]


class _LoaderProbe(LoopEncoder):
    """Encodes a new loader on trial, to see if it is small and has only parts that can be saved."""

    _num_items = 0

    def is_savable(self, loader: Any) -> bool:
        self._is_in_loader = True
        self.value("", loader)
        num_bytes = sum(tensor.nbytes for tensor in self.tensors)
        return not self._num_unsavable and num_bytes < LARGE_BYTES

    def mutable(self, path: str, value: Any, depth: int) -> list[Any] | None:
        num_own_items = len(value) if isinstance(value, list | tuple | dict | set) else 0
        self._num_items += _ITEMS_PER_OBJECT + num_own_items
        # A restart cannot look up a class that was defined inside a function, unless the set-up
        # holds it.
        is_nameless = "<locals>" in type(value).__qualname__ and not self.graph.path_of(type(value))
        if is_nameless or self._num_items > MAX_LOADER_ITEMS:
            return None
        return super().mutable(path, value, depth)


def _has_filled_cache(dataset: Any, filled: set[Any]) -> bool:
    """Return True if these attributes, which were None, may be a cache or an open file.

    The dataset's other attributes may then describe it, and must not be restored without it. That
    does not hold for a replay buffer without a loader, whose method `add` allocates its rows.
    """
    cls: Any = type(dataset)
    return bool(filled) and (is_tracked(dataset) or not filled <= assigned_outside_fetches(cls))


def _is_unchanged(value: Any, before: Any) -> bool:
    """Return True if a value need not be stored. A cursor is always stored, for its count."""
    return is_same(value, before) and type(value) is not Cursor
