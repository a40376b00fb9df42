"""Save the plain attributes that change in a dataset, its stages and the collate function.

Examples are a counter in `__getitem__`, and a plan that a callback shuffles after each epoch.
Attributes that have never changed come from the script.

An attribute may describe another one, as the number of the open shard does. So if anything changes
that cannot be saved, such as an open file or a large cache, nothing is saved. A snapshot then has a
fingerprint of the changes that do not merely follow such a thing, and a restart names each
attribute that differs.
"""

from __future__ import annotations

import copy
import os
import re
import warnings
import weakref
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import EnvironmentChanged
from unbroken.core.inexact import INEXACT_RESUME
from unbroken.core.ports import SystemClock, unix_time
from unbroken.data.own_state import has_own_state
from unbroken.state.discovery.origins import is_library_class
from unbroken.state.generators import KINDS
from unbroken.state.packing import SCALARS, decode, encode, fill

MAX_BYTES = 1 << 20
"""Of one attribute, as estimated from a sample of its items."""

_WHOLE_ITEMS = 1024
_SAMPLES = (16, 4, 2)
"""A longer or nested container is compared by so many items at each depth."""

_OBJECT_BYTES = 100
_YEAR_S = 365 * 86400
STATISTICS = re.compile("cache|hits|miss|time|clock|pid", re.IGNORECASE)
"""The names of attributes that differ after a restart without an effect on the samples."""

_ABSENT = object()

Attributes = dict[str, dict[str, Any]]
"""By the key of their object, and by name."""


@dataclass
class _History:
    """What is known of one object's attributes since it was first seen.

    Attributes:
        initial: The summary of each.
        ids: Their first objects.
        changed: Those that have had another value, in this process or before the restart.
        replaced: Those of them that have been another object. The script may still use the first.
        too_large: Those of them that cannot be saved.
        counters: The integers that have changed while no other object was replaced.
        loaded: The objects that a fetch has replaced, such as shards.
        overwritten: What each was before the first restore, and its content.
    """

    initial: dict[str, Any]
    ids: dict[str, int]
    changed: set[str] = field(default_factory=set)
    replaced: set[str] = field(default_factory=set)
    too_large: set[str] = field(default_factory=set)
    counters: set[str] = field(default_factory=set)
    loaded: set[str] = field(default_factory=set)
    overwritten: dict[str, tuple[Any, bytes | None]] = field(default_factory=dict)


_histories: dict[int, _History] = {}
"""By the object's id. A dataset may serve a new loader in each epoch."""


class DatasetState:
    """The attributes of the objects below one loader, apart from their generators.

    An object with its own `state_dict` decides itself what is saved.

    Args:
        members: Those of a `LoaderGraph`.
        is_worker: This is a loader's worker, which has its own copies and reads them for each
            batch. It looks at fewer items of a container.

    Attributes:
        has_objects: False for a list or a tensor with a library's collate function.
        mismatch: Names the attributes that a restore has not reproduced, or is "".
    """

    def __init__(self, members: Mapping[str, Any], *, is_worker: bool = False) -> None:
        self.mismatch = ""
        self._depth = len(_SAMPLES) - 1 if is_worker else 0
        self._objects = {key: owner for key, owner in members.items() if _is_watched(owner)}
        self._histories = {
            key: self._new_history(owner) if is_worker else self._shared_history(owner)
            for key, owner in self._objects.items()
        }
        self.has_objects = bool(self._objects)
        self._before: Attributes = {}

    def before_fetch(self, *, begins_epoch: bool = False) -> Attributes:
        """Return a cheap copy of the attributes, for a later `read`."""
        now = {key: {**owner.__dict__} for key, owner in self._objects.items()}
        self._note_assignments(now, has_fetched=not begins_epoch)
        self._before = now
        return {key: self._with_copies(key, attributes) for key, attributes in now.items()}

    def read(self, earlier: Attributes | None = None) -> bytes:
        """Return the changed attributes or their fingerprints, or b"" if nothing has changed.

        `earlier` is a result of `before_fetch`, whose values are returned instead of today's.
        """
        if earlier is None:
            self._find_changes()
        if not any(history.changed for history in self._histories.values()):
            return b""
        sources = earlier or {key: vars(owner) for key, owner in self._objects.items()}
        if (values := self._encode_changed(sources)) is not None:
            return encode({"values": values}) or b""
        return encode({"fingerprints": dict(self._fingerprints())}) or b""

    def write(self, saved: bytes, *, only_scalars: bool = False) -> None:
        """Restore a result of `read`, and undo the other effects of earlier calls."""
        values = decode(saved).get("values", {}) if saved else {}
        for key, owner in self._objects.items():
            history = self._histories[key]
            live = vars(owner)
            own = values.get(key, {})
            for name in history.overwritten.keys() - own.keys():
                _put(live, name, *history.overwritten[name])
            for name, (is_replaced, data) in own.items():
                history.changed.add(name)
                if only_scalars and (data is None or type(decode(data)) not in SCALARS):
                    continue
                present = live.get(name, _ABSENT)
                if name not in history.overwritten:
                    history.overwritten[name] = present, None if is_replaced else encode(present)
                if is_replaced:
                    history.replaced.add(name)
                _put(live, name, _ABSENT if is_replaced else present, data)

    def compare(self, saved: bytes, *, has_gone_on: bool = False) -> None:
        """Warn of the attributes that differ from their fingerprints in a result of `read`.

        If the script `has_gone_on` to the next epoch, those that it has set since do not count.
        """
        lost = []
        for (key, name), fingerprint in _fingerprints_in(saved).items():
            if key not in self._objects:
                continue
            value = vars(self._objects[key]).get(name)
            is_set = _summary(value) != self._histories[key].initial.get(name)
            if _fingerprint(value) != fingerprint and not (has_gone_on and is_set):
                lost.append((key, name))
        self.mismatch = self.mismatch or warn_of_lost(lost)

    def _shared_history(self, owner: Any) -> _History:
        if id(owner) not in _histories:
            try:
                weakref.finalize(owner, _histories.pop, id(owner), None)
            except TypeError:  # such as a SimpleNamespace
                return self._new_history(owner)
            _histories[id(owner)] = self._new_history(owner)
        return _histories[id(owner)]

    def _new_history(self, owner: Any) -> _History:
        ids = {name: id(value) for name, value in vars(owner).items()}
        return _History(self._summaries(owner), ids)

    def _summaries(self, owner: Any) -> dict[str, Any]:
        return {
            name: _summary(value, self._depth)
            for name, value in list(vars(owner).items())
            if type(value) not in KINDS
        }

    def _with_copies(self, key: str, attributes: dict[str, Any]) -> dict[str, Any]:
        history = self._histories[key]
        names = (history.changed - history.too_large) & attributes.keys()
        return attributes | {name: _shallow_copy(attributes[name]) for name in names}

    def _note_assignments(self, now: Attributes, *, has_fetched: bool) -> None:
        assigned = [
            (key, name, value)
            for key, before in self._before.items()
            for name, value in now[key].items()
            if name not in before or value is not before[name]
        ]
        loaded = [(key, name) for key, name, value in assigned if type(value) not in SCALARS]
        if loaded and has_fetched:
            for key, name in loaded:
                self._histories[key].loaded.add(name)
            return
        for key, name, value in assigned:
            if type(value) is int and value != self._before[key].get(name):
                self._histories[key].counters.add(name)

    def _find_changes(self) -> None:
        for key, owner in self._objects.items():
            history = self._histories[key]
            now = self._summaries(owner)
            for name in now.keys() | history.initial.keys():
                value = vars(owner).get(name, _ABSENT)
                is_replaced = id(value) != history.ids.get(name) or name in history.loaded
                has_changed = now.get(name, _ABSENT) != history.initial.get(name, _ABSENT)
                # The summary of most objects is only their type.
                has_changed |= is_replaced and type(value) not in SCALARS
                if has_changed and type(value) not in KINDS and not _is_of_process(name, value):
                    history.changed.add(name)
                if has_changed and is_replaced:
                    history.replaced.add(name)

    def _encode_changed(self, sources: Attributes) -> Attributes | None:
        """Return None if anything cannot be saved. An absent attribute has the content None."""
        # A position in an open file changes unseen.
        if any(hasattr(type(one), "seek") for own in sources.values() for one in own.values()):
            return None
        found: Attributes = {}
        for key, history in self._histories.items():
            for name in sorted(history.changed):
                value = sources[key].get(name, _ABSENT)
                is_small = name not in history.too_large and size_bytes(value) <= MAX_BYTES
                data = encode(value) if is_small else None
                if data is None and value is not _ABSENT:
                    history.too_large.add(name)
                found.setdefault(key, {})[name] = name in history.replaced, data
        return None if any(one.too_large for one in self._histories.values()) else found

    def _fingerprints(self) -> Iterator[tuple[tuple[str, str], str]]:
        for key, owner in self._objects.items():
            history = self._histories[key]
            for name in sorted(history.changed - history.loaded):
                value = vars(owner).get(name)
                is_counter = name in history.counters and not _describes_table(owner, value)
                is_plan = _is_rearranged(history.initial.get(name), _summary(value, self._depth))
                if (is_counter or is_plan) and not STATISTICS.search(name):
                    yield (key, name), _fingerprint(value)


def left_out_of(saved: bytes) -> list[tuple[str, str]]:
    """Return the attributes of which a result of `DatasetState.read` has only a fingerprint."""
    return list(_fingerprints_in(saved))


def warn_of_lost(attributes: Sequence[tuple[str, str]]) -> str:
    """Warn that these attributes are not restored, and return the reason for the certificate."""
    if not attributes:
        return ""
    # A key is a class's name and a number.
    names = ", ".join(sorted({f"{key.partition(' ')[0]}.{name}" for key, name in attributes}))
    reason = f"the restart has not restored {names}"
    warnings.warn(
        f"{INEXACT_RESUME}: {reason}, so the samples may differ from now on. The dataset also "
        "changes an open file or more than 1 MiB, so its attributes are not saved. Give it "
        "state_dict() and load_state_dict().",
        EnvironmentChanged,
        stacklevel=4,
    )
    return reason


def _is_watched(owner: Any) -> bool:
    """Of the libraries' objects, only datasets count: a `Subset` may get other indices."""
    kind: Any = type(owner)
    return (issubclass(kind, Dataset) or not is_library_class(kind)) and not has_own_state(owner)


def _fingerprints_in(saved: bytes) -> dict[tuple[str, str], str]:
    return dict(decode(saved).get("fingerprints", {})) if saved else {}


def _put(live: dict[str, Any], name: str, target: Any, data: bytes | None) -> None:
    """Give an attribute the content `data`, in the object `target` if it has the right type."""
    if data is None:
        if target is _ABSENT:
            live.pop(name, None)
        else:
            live[name] = target
    elif encode(target) == data:
        live[name] = target
    else:
        value = decode(data)
        live[name] = fill(target, value) if type(target) is type(value) else value


def _is_of_process(name: str, value: Any) -> bool:
    """Return True for a time or a pid. Saving it would make two equal runs differ."""
    if type(value) is float:
        return bool(STATISTICS.search(name)) or abs(value - unix_time(SystemClock())) < _YEAR_S
    return type(value) is int and "pid" in name and value == os.getpid()


def _describes_table(owner: Any, value: Any) -> bool:
    """Return True for an integer that is the length or a key of a dict beside it, as of a cache."""
    tables = [one for one in vars(owner).values() if isinstance(one, dict) and one]
    return type(value) is int and any(value == len(one) or value in one for one in tables)


def _fingerprint(value: Any) -> str:
    return text_digest(repr(_summary(value)))


def _is_rearranged(initial: Any, now: Any) -> bool:
    """Return True for the summaries of a container that has kept its length, unless it began empty
    for a cache to fill.
    """
    if type(initial) is not tuple or type(now) is not tuple or initial[0] != now[0]:
        return False
    first_items = initial[1:]
    return None not in first_items and len(set(first_items)) > 1


def _shallow_copy(value: Any) -> Any:
    if type(value) is torch.Tensor:
        return value.clone()
    return copy.copy(value) if isinstance(value, list | dict | set | deque | np.ndarray) else value


def _is_collection(value: Any) -> bool:
    return isinstance(value, list | tuple | dict | set | deque)


def _sample(collection: Any, count: int) -> list[Any]:
    if isinstance(collection, list | tuple):
        return list(collection[:: max(1, len(collection) // count)])
    return list(islice(collection.values() if isinstance(collection, dict) else collection, count))


def _summary(value: Any, depth: int = 0) -> Any:
    """Return a small value that changes with this one, and is the same in another process.

    That of a container is a tuple of its length and of its items' summaries.
    """
    if type(value) in SCALARS:
        return repr(value) if type(value) is float else value  # NaN differs from itself
    if isinstance(value, PurePath | np.generic):
        return str(value)
    if _is_host_array(value):
        flat = value.flat if isinstance(value, np.ndarray) else value.detach().view(-1)
        most = _SAMPLES[0] if depth or len(flat) > _WHOLE_ITEMS else _WHOLE_ITEMS
        return tuple(value.shape), *map(repr, flat[:: len(flat) // most + 1].tolist())
    if not _is_collection(value):
        return type(value).__name__
    if depth == len(_SAMPLES):
        return (len(value),)
    items = _sample(value, _WHOLE_ITEMS) if len(value) <= _WHOLE_ITEMS and not depth else []
    if not items or not set(map(type, items)) <= SCALARS:
        items = [_summary(item, depth + 1) for item in _sample(value, _SAMPLES[depth])]
    return len(value), *items


def _is_host_array(value: Any) -> bool:
    """Return True for an array or a tensor whose items can be sampled without a copy."""
    if isinstance(value, np.ndarray):
        return value.dtype.kind in "biufUS"
    is_dense = type(value) is torch.Tensor and value.layout is torch.strided and not value.is_nested
    return is_dense and value.is_cpu and not value.is_quantized and value.is_contiguous()


def size_bytes(value: Any, depth: int = 0) -> float:
    """Estimate the size of plain data from a sample of its items."""
    if isinstance(value, np.ndarray | torch.Tensor):
        return _OBJECT_BYTES + value.nbytes
    if isinstance(value, str | bytes):
        return len(value)
    if not _is_collection(value) or not value:
        return 8
    items = _sample(value, _SAMPLES[depth]) if depth < len(_SAMPLES) else [None]
    item_bytes = sum(size_bytes(item, depth + 1) for item in items) / len(items)
    return _OBJECT_BYTES + len(value) * item_bytes
