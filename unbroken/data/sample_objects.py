"""Save what a script does to a dataset's samples, if they are objects and no plain data.

    random.shuffle(dataset.samples)          # saved as *picks*
    dataset.samples[7].label = predicted     # saved as an *edit*

A restart's set-up makes the same samples again, so they are not saved themselves. The picks are
their indices in the set-up's list. The edits are the contents of those that have been written.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import islice
from pathlib import PurePath
from typing import Any

import numpy as np
import torch

from unbroken.core.codec.digest import text_digest
from unbroken.data.loader_graph import may_draw, objects_below
from unbroken.data.summaries import sample_summary, size_bytes
from unbroken.state import packing
from unbroken.state.discovery import entries
from unbroken.state.discovery.audit import Audit
from unbroken.state.discovery.audited_changes import audited_changes, restore_audited
from unbroken.state.discovery.deep_watch import DeepWatch
from unbroken.state.discovery.graph import ObjectGraph

_MAX_HASHED_BYTES = 256 << 20
"""The tensors of larger samples are not hashed, because each scan would read the whole dataset."""

_NUM_COMPARED = 64
_MAX_DEPTH = 32
_PATH = "samples"

Order = tuple[int, dict[str, str]]
"""The number of samples, and a digest of each field that tells them apart."""


def has_sample_objects(value: Any) -> bool:
    """Return True for a list, tuple or dict whose first item is no plain data."""
    if type(value) not in (list, tuple, dict):
        return False
    return not all(map(_is_plain, islice(_items_of(value), 1)))


def _is_plain(value: Any, depth: int = 0) -> bool:
    """Guess whether `packing` can encode a value. Trying would copy a column of the dataset."""
    if type(value) is torch.Tensor:
        return value.layout is torch.strided
    if type(value) is np.ndarray:
        return packing.has_plain_dtype(value)
    if type(value) not in (list, tuple, dict):
        return packing.encode(value) is not None
    parts = islice(value.items() if type(value) is dict else value, _NUM_COMPARED)
    return depth < _MAX_DEPTH and all(_is_plain(part, depth + 1) for part in parts)


class SampleObjects:
    """The samples of one attribute. Create it before the training changes them.

    Attributes:
        items, order: The samples as the set-up has made them.
        watch: Finds the edits. It is None if nothing in the samples can change, as in a `Path`.
        is_filled_by_fetches: Fetches write into the samples, as when they keep a decoded image
            there. Such edits are taken for a cache, and none is saved.
    """

    def __init__(self, container: Any) -> None:
        self.container = container
        self.items = list(_items_of(container))
        self.order = order_of(self.items)
        self.is_filled_by_fetches = False
        self._graph = ObjectGraph()
        # `DatasetState` has the objects of a short container already.
        self._members = {*map(id, objects_below(container)), id(np.random.mtrand._rand)}
        if not may_draw(self.items[0]):  # transforms and datasets are members of the loader
            # A list's own changes are picks, and a dict's are edits.
            roots = {_PATH: self.items if type(container) is list else [container]}
            self._graph.audit = Audit(roots, self._members, _MAX_HASHED_BYTES)
        self.watch = self._graph.audit.watches.get(_PATH)

        self._edits: tuple[np.ndarray[Any, Any], bytes] | None = None
        self._since_edits = DeepWatch([], set())
        self._undo: list[bytes] = []
        self._restored: set[int] = set()

    @property
    def is_edited(self) -> bool:
        """Whether the last scan of `watch` has found an edit."""
        return self.watch is not None and bool(self.watch.written) and not self.is_filled_by_fetches

    def is_container(self, value: Any) -> bool:
        """Return True for the set-up's dict or tuple, or for a shallow copy of it."""
        views = (iter, _items_of)
        return type(value) is type(self.container) and all(
            entries.are_identical([*view(value)], [*view(self.container)]) for view in views
        )

    def unwritten_watch(self) -> DeepWatch:
        """Return a watch that has just found no edit."""
        assert self.watch is not None
        self.watch.scan()
        return self._watch_of(self.items) if self.watch.written else self.watch

    def edited_bytes(self) -> float:
        """Estimate the size of the edits."""
        if self.watch is None or not self.is_edited:
            return 0
        some = [self.watch.members[number] for number in islice(self.watch.written, _NUM_COMPARED)]
        return len(self.watch.written) * sum(map(self._stored_bytes, some)) / len(some)

    def read_edits(self) -> tuple[np.ndarray[Any, Any], bytes] | None:
        """Return the numbers of the edited objects and their contents, or None if there is none."""
        if self.watch is None or not self.is_edited:
            return None
        # Encoding visits each object in Python, so it waits for another write.
        self.watch.scan()
        self._since_edits.scan()
        is_same = self._edits is not None and len(self._edits[0]) == len(self.watch.written)
        if not is_same or self._since_edits.written:
            numbers = sorted(self.watch.written)
            self._edits = np.array(numbers, np.uint32), self._contents(set(numbers))
            edited = [self.watch.members[one] for one in numbers]
            # `watch` finds the first write into an image beside an edited label.
            others = {id(part) for one in edited for part in self._watched_parts(one)}
            self._since_edits = self._watch_of(edited, others - set(map(id, edited)))
        return self._edits

    def write_edits(self, edits: tuple[np.ndarray[Any, Any], bytes] | None) -> None:
        """Restore a result of `read_edits`, and undo earlier calls.

        Raises:
            ValueError: The samples have other parts than in the earlier process.
        """
        contents = list(self._undo)
        if edits is not None:
            if self.watch is None or edits[0].max() >= len(self.watch.members):
                raise ValueError("the dataset's samples have fewer parts than before")
            if new := set(edits[0].tolist()) - self._restored:
                self._undo.append(self._contents(new))
                self._restored |= new
            contents.append(edits[1])
        for stored in contents:
            if restore_audited(self._graph, stored, lambda _: False, torch.device("cpu")).lost:
                raise ValueError("what the script has written into the dataset's samples is lost")

    def _watch_of(self, values: list[Any], left_out: Iterable[int] = ()) -> DeepWatch:
        return DeepWatch(values, {*self._members, *left_out}, (), _MAX_HASHED_BYTES)

    def _watched_parts(self, member: Any) -> list[Any]:
        """Return the values of a dict that are members themselves. An edit only refers to them."""
        values = member.values() if type(member) is dict else ()
        parts = (one for one in values if type(one) not in packing.SCALARS)
        return list(filter(self._graph.audit.place_of, parts))

    def _stored_bytes(self, member: Any) -> float:
        if parts := set(map(id, self._watched_parts(member))):
            member = {key: one for key, one in member.items() if id(one) not in parts}
        return size_bytes(member)

    def _contents(self, numbers: set[int]) -> bytes:
        """Encode these members, without a scan."""
        assert self.watch is not None
        written, self.watch.written = self.watch.written, numbers
        try:
            return audited_changes(self._graph, is_left_out=lambda _: True)
        finally:
            self.watch.written = written


def order_of(items: list[Any]) -> Order:
    """Describe the order of samples, for `is_same_order` in another process."""
    some = items[:: max(1, len(items) // _NUM_COMPARED)]
    fields: dict[str, list[str]] = defaultdict(list)
    for item in some:
        for name, value in _fields_of(item).items():
            is_path = isinstance(value, str | PurePath)  # its folder may be a temporary one
            fields[str(name)].append(
                PurePath(value).name if is_path else repr(sample_summary(value))
            )
    return len(items), {
        name: text_digest(*values)
        for name, values in fields.items()
        if 2 * len(set(values)) > len(some)
    }


def is_same_order(one: Order, other: Order) -> bool:
    """Return True if any field shows the same order. The others may have a time or a pid."""
    is_same = one[1] == other[1] or bool(one[1].items() & other[1].items())
    return one[0] == other[0] and is_same


def _fields_of(item: Any) -> dict[Any, Any]:
    if isinstance(item, list | tuple):
        return dict(enumerate(item))
    return ({} if isinstance(item, PurePath) else entries.read(item)) or {"": item}


def _items_of(container: Any) -> Any:
    return container.values() if type(container) is dict else container
