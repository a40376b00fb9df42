"""Tell which of millions of objects have been written, at any depth, without a name for each.

    records = [{"id": index, "seen": 0} for index in range(1_000_000)]

`ObjectGraph` would need a path and a copy for each record. A `DeepWatch` only numbers them, in an
order that a restart repeats, and keeps one reference to each of their entries. Passes in C then
compare those references, so no code of the script runs. The numbered objects are the *members*. A
member without entries, such as a tensor, is compared by its *stamp*, which is usually a hash.
"""

from __future__ import annotations

import functools
import math
import operator
import random
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import chain, compress, islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import Sampler
from xxhash import xxh3_64_digest

from unbroken.core.interpreter.instances import has_dict
from unbroken.core.ports import COST_CLOCK
from unbroken.state import packing, tensors
from unbroken.state.discovery import entries, library_data, origins, python_containers
from unbroken.state.discovery.kinds import Kind, kind_of, kind_of_class
from unbroken.state.generators import KINDS

SCAN_SHARE = 0.002
"""The share of the elapsed time that may go to scans that are too slow for every snapshot."""

MAX_HASHED_BYTES = 1 << 30
"""A larger tensor is watched by its version counter alone, and a larger array not at all."""

_BLOCK_MEMBERS = 1024
_NUM_SAMPLED = 64
_STAMP_BYTES = 16 << 10
"""Even an empty tensor's stamp is counted like the hash of so many bytes."""

_LEAVES = (Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR, Kind.BUFFER)
_INSTANCES = (Kind.OBJECT, Kind.MODULE, Kind.OPTIMIZER)


class _Reader(NamedTuple):
    """How the contents of one sort of object are read, such as the keys and the values of a dict.

    Attributes:
        length: Returns the number of an object's entries.
        views: Each yields one value for each entry. The search goes on below the last view.
        is_same: Compares a value with the earlier one.
    """

    length: Callable[[Any], int]
    views: tuple[Callable[[Any], Iterable[Any]], ...]
    is_same: Callable[[Any, Any], bool] = operator.is_

    def read(self, members: Sequence[Any]) -> list[list[Any]]:
        return [list(chain.from_iterable(map(view, members))) for view in self.views]


class _Block:
    """Up to `_BLOCK_MEMBERS` members with the same reader, and their initial contents.

    `contents` has one flat list for each view, so that a single pass compares all members. Only
    after a difference are the lists split by `lengths`, to find the members that have changed.
    """

    def __init__(self, reader: _Reader, members: list[Any], numbers: Sequence[int]) -> None:
        self.reader = reader
        self.members = members
        self.numbers = numbers
        self.lengths = list(map(reader.length, members))
        self.contents = reader.read(members)

    def pop_written(self) -> list[int]:
        """Remove the members that have changed from the block, and return their numbers."""
        now = _Block(self.reader, self.members, self.numbers)
        if now.lengths == self.lengths and self._are_same(now.contents, self.contents):
            return []
        are_kept = list(map(self._are_same, now._by_member(), self._by_member()))
        self.members = list(compress(self.members, are_kept))
        self.numbers = list(compress(self.numbers, are_kept))
        self.lengths = list(compress(self.lengths, are_kept))
        self.contents = self.reader.read(self.members)
        return list(compress(now.numbers, map(operator.not_, are_kept)))

    def _by_member(self) -> Iterator[list[list[Any]]]:
        views = list(map(iter, self.contents))
        return ([list(islice(view, length)) for view in views] for length in self.lengths)

    def _are_same(self, views: list[list[Any]], others: list[list[Any]]) -> bool:
        return all(
            len(one) == len(other) and all(map(self.reader.is_same, one, other))
            for one, other in zip(views, others, strict=True)
        )


class DeepWatch:
    """Watches these values, and all containers, objects, tensors and generators below them.

    Args:
        seen: The ids of the objects to leave out. Those that this watch takes are added.
        skipped: The classes to leave out.
        max_hashed_bytes: If the tensors and arrays at one depth are larger in all, they get a
            `_quick_stamp`.

    Attributes:
        members: The objects that can change. An instance is a member, and so is its `__dict__`.
        written: The indices in `members` of the objects that have changed, as of the last `scan`.
        initial_settings: By index, what each configuration of OmegaConf or transformers first held.
    """

    def __init__(
        self,
        values: list[Any],
        seen: set[int],
        skipped: Container[type] = (),
        max_hashed_bytes: float = math.inf,
    ) -> None:
        self._max_hashed_bytes = max_hashed_bytes
        self._skipped = skipped
        self.members: list[Any] = []
        self.written: set[int] = set()
        self._blocks: list[_Block] = []
        began_s = COST_CLOCK.monotonic()
        while values:
            values = self._add_level(values, seen)
        self.initial_settings = {
            number: library_data.settings_of(member)
            for block in self._blocks
            if block.reader in (_STAMPED, _QUICKLY_STAMPED)
            for number, member in zip(block.numbers, block.members, strict=True)
            if library_data.is_settings_class(type(member))
        }
        # A cache's results are no members, so a write into one counts as a change of the cache.
        self._results = {
            number: DeepWatch(results, {*seen})
            for block in self._blocks
            if block.reader is _QUEUES_AND_CACHES
            for number, member in zip(block.numbers, block.members, strict=True)
            if (results := python_containers.results_of(member))
        }
        self._scanned_s = COST_CLOCK.monotonic()
        self._cost_s = (self._scanned_s - began_s) / 4  # a scan takes about that share of a walk

    def is_affordable(self, free_s: float) -> bool:
        """Return True if a scan takes at most `free_s`, or if the last one is long enough ago."""
        return self._cost_s <= max(free_s, SCAN_SHARE * (COST_CLOCK.monotonic() - self._scanned_s))

    def scan(self) -> None:
        """Bring `written` up to date."""
        began_s = COST_CLOCK.monotonic()
        for block in self._blocks:
            self.written.update(block.pop_written())
        for number in self._results.keys() - self.written:
            self._results[number].scan()
            if self._results[number].written:
                self.written.add(number)
        self._scanned_s = COST_CLOCK.monotonic()
        self._cost_s = self._scanned_s - began_s

    def _add_level(self, values: list[Any], seen: set[int]) -> list[Any]:
        """Make members of the values not yet `seen`, and return their contents: the next level."""
        classes = list(map(type, values))
        wanted = (cls for cls in set(classes) if cls not in self._skipped)
        readers = {cls: reader for cls in wanted if (reader := _reader_of(cls))}
        groups: dict[_Reader, list[Any]] = defaultdict(list)
        for value in compress(values, map(readers.__contains__, classes)):
            if id(value) not in seen:
                seen.add(id(value))
                groups[readers[type(value)]].append(value)

        below: list[Any] = []
        for reader, members in groups.items():
            if reader is _TUPLES:
                below += reader.read(members)[0]
                continue
            is_large = reader is _STAMPED and _hashed_bytes(members) > self._max_hashed_bytes
            first = len(self.members)
            self.members += members
            for start in range(0, len(members), _BLOCK_MEMBERS):
                some = members[start : start + _BLOCK_MEMBERS]
                numbers = range(first + start, first + start + len(some))
                block = _Block(_QUICKLY_STAMPED if is_large else reader, some, numbers)
                self._blocks.append(block)
                # A set has another order in each process, and a cache another number of entries.
                if reader not in (_SETS, _STAMPED, _QUEUES_AND_CACHES):
                    below += block.contents[-1]
        return below


def _stamp(value: Any) -> tuple[Any]:
    """Return what differs once a tensor, an array, a generator or the like has been written."""
    match kind_of(value):
        case Kind.GENERATOR:
            return (packing.encode(KINDS[type(value)].take(value)),)
        case Kind.BUFFER:
            return (xxh3_64_digest(memoryview(value).cast("B")),)
        case Kind.ARRAY:
            is_watched = value.flags.writeable and not isinstance(value, np.memmap)
            if not is_watched or value.nbytes > MAX_HASHED_BYTES:
                return (None,)
            is_flat = value.flags.c_contiguous and value.dtype.kind in "biufc"
            is_flat &= type(value) is np.ndarray
            return (xxh3_64_digest(value.data) if is_flat else library_data.stamp_of(value),)
        case Kind.OBJECT | Kind.FILE:
            return (library_data.stamp_of(value),)
    # Memory that torch has not allocated may be a mapped file, which hashing would read.
    is_hashed = (
        tensors.is_plain(value)
        and tensors.refusal(value) is None
        and not value.is_nested
        and value.untyped_storage().resizable()
        and 0 < value.nbytes <= min(MAX_HASHED_BYTES, value.untyped_storage().nbytes())
    )
    version = 0 if value.is_inference() else value._version
    return ((version, is_hashed and xxh3_64_digest(tensors.host_bytes(value))),)


def _quick_stamp(value: Any) -> tuple[Any]:
    """Like `_stamp`, but read only a tensor's version counter, and some items of an array."""
    if type(value) is torch.Tensor:
        return (0 if value.is_inference() else value._version,)
    if type(value) is np.ndarray and value.flags.writeable and not value.dtype.hasobject:
        return (xxh3_64_digest(value.flat[:: value.size // _NUM_SAMPLED + 1].tobytes()),)
    return _stamp(value)


def _hashed_bytes(members: list[Any]) -> float:
    """Estimate the cost of the members' stamps from some of them."""
    some = random.Random(0).sample(members, min(len(members), _NUM_SAMPLED))
    sizes = [one.nbytes for one in some if type(one) is np.ndarray]
    sizes += [one.numel() * one.itemsize for one in some if type(one) is torch.Tensor]
    return len(members) * (_STAMP_BYTES + float(sum(sizes)) / len(some))


_TUPLES = _Reader(tuple.__len__, (tuple.__iter__,))
_SETS = _Reader(set.__len__, (set.__iter__,))
_WEAK_DICTS = _Reader(lambda value: 2 * len(value), (python_containers.items_of,))
_QUEUES_AND_CACHES = _Reader(
    lambda _: 1, (lambda value: [python_containers.references_of(value)],), entries.are_identical
)
_STAMPED = _Reader(lambda _: 1, (_stamp,), operator.eq)
_QUICKLY_STAMPED = _Reader(lambda _: 1, (_quick_stamp,), operator.eq)
_WITH_DICT = _Reader(lambda _: 1, (lambda value: (object.__getattribute__(value, "__dict__"),),))
_WITH_SLOTS = _Reader(
    lambda value: len(entries.attributes_of(value) or ()),
    (
        lambda value: entries.attributes_of(value) or (),
        lambda value: (entries.attributes_of(value) or {}).values(),
    ),
)


@functools.lru_cache(maxsize=4096)
def _reader_of(cls: Any) -> _Reader | None:
    """Return None for what cannot change, and for what is not the script's data."""
    kind = kind_of_class(cls)
    base: Any = entries.base_of_class(cls)
    if kind in _LEAVES or library_data.is_stamped_class(cls):
        return _STAMPED
    if cls in python_containers.CLASSES:
        return _WEAK_DICTS if cls in python_containers.WEAK_DICTS else _QUEUES_AND_CACHES
    if kind is Kind.DICT:
        return _Reader(base.__len__, (base.keys, base.values))
    if kind is Kind.SEQUENCE:
        return _SETS if base is set else _Reader(base.__len__, (base.__iter__,))
    if base is tuple:
        return _TUPLES
    tests = origins.is_open_class, origins.is_algorithm_class, origins.is_container_class
    is_open = kind is not Kind.OBJECT or any(test(cls) for test in tests)
    if kind not in _INSTANCES or not is_open or issubclass(cls, Sampler):
        return None
    if origins.belongs_to_process(cls):
        return None
    if entries.slot_names(cls):
        return _WITH_SLOTS
    return _WITH_DICT if has_dict(cls) else None
